//! Decides whether an attachment pod may be deleted.
//!
//! The first matching row decides. A "sibling" is another attachment pod of the VMI on the same node, except
//! trigger pods. It "covers" a volume if it runs, is not terminating, all its containers are ready, and one
//! of them exposes the volume with the same claim.
//!
//! | # | Condition | Verdict: reason |
//! |---|---|---|
//! | 1 | not a DELETE of an attachment pod, or not by KubeVirt's controller | allow: NotGuarded |
//! | 2 | the pod is terminating, or does not run | allow: NotRunning |
//! | 3 | it is a trigger pod | allow: TriggerPod |
//! | 4 | its namespace is terminating or missing | allow: NamespaceGone |
//! | 5 | its owner is not a Pod, or is missing, terminating or ended | allow: OwnerGone |
//! | 6 | the VMI is missing, replaced, being deleted or ended | allow: VMIFinal |
//! | 7 | the VMI is on another node, and no unfinished migration goes to this one | allow: MigratedAway |
//! | 8 | the node is missing, or tainted out-of-service | allow: NodeGone |
//! | 9 | no volume is protected | allow: NothingInUse |
//! | 10 | siblings cover every protected volume, and row 11 does not match | allow: Covered |
//! | 11 | strict, volumes not Ready for a sibling that lists them all, held < 120 s | deny: WaitingReady |
//! | 12 | not covered, no sibling at all, and all these volumes are leaving | allow, with an event: Leaving |
//! | 13 | not covered, held < max-hold | deny: LastHolder |
//! | 14 | held for max-hold | allow, with a Warning: HoldExpired |
//!
//! "Held" counts from the first denial of the hold that the decision belongs to ([`hold`](super::hold)).
//!
//! A volume is protected if the pod lists it, its claim is bound to a volume of this driver, and the VMI uses
//! it: its status is Ready or MountedToPod, or AttachedToNode through this pod (virt-handler may be mounting
//! it), or the guest has it. Memory-dump and utility volumes are never protected. A volume is leaving if its
//! claim is no longer bound, because no new pod can use it. Its removal from the VMI's spec is not enough:
//! the guest may still use the disk until the status says otherwise.
//!
//! A row reads only the facts that it needs. If one of them is unknown, the deletion is allowed: the guard
//! must not block KubeVirt, and the node's in-use check still protects the volume.

use std::time::{Duration, SystemTime};

use super::hold::CurrentHold;
use super::message::message;
use super::verdict::{Reason, Settings, Verdict};
use crate::facts::UnknownReason;
use crate::facts::hotplug::{
    AttachmentPod, Claim, Facts, PodPhase, SpecVolume, Vmi, VolumePhase, VolumeStatus,
};

/// The row that matched.
pub(super) struct Row<'a> {
    pub(super) reason: Reason,
    /// The volumes that decided.
    pub(super) volumes: Vec<&'a str>,
    /// The unknown fact, for [`Reason::Unknown`].
    pub(super) why: Option<UnknownReason>,
}

impl Row<'_> {
    fn of(reason: Reason) -> Self {
        Self { reason, volumes: Vec::new(), why: None }
    }
}

fn row(reason: Reason) -> Option<Row<'static>> {
    Some(Row::of(reason))
}

/// Decides on the deletion of `facts.pod` at the time `now`.
pub fn decide(facts: &Facts, now: SystemTime, settings: &Settings) -> Verdict {
    let hold = CurrentHold::of(facts, now, settings);
    let held = hold.duration(now, settings);
    let row = find_row(facts, held, settings)
        .unwrap_or_else(|why| Row { why: Some(why), ..Row::of(Reason::Unknown) });
    let is_denial = row.reason.is_denial();
    // Later denials of the same hold are not reported again.
    let is_reported = !facts.request.dry_run && (!is_denial || hold.is_new);
    Verdict {
        allowed: !is_denial,
        reason: row.reason,
        message: message(facts, &row, held, settings),
        volumes: row.volumes.iter().map(|volume| (*volume).to_owned()).collect(),
        hold: hold.times,
        is_new_hold: hold.is_new,
        event: row.reason.event().filter(|_| is_reported),
    }
}

fn find_row<'a>(facts: &'a Facts, held: Duration, settings: &Settings) -> Result<Row<'a>, UnknownReason> {
    if let Some(row) = by_request(facts) {
        return Ok(row);
    }
    if let Some(row) = by_namespace_and_owner(facts)? {
        return Ok(row);
    }
    let Some(vmi) = running_vmi(facts)? else { return Ok(Row::of(Reason::VmiFinal)) };
    if let Some(row) = by_node(facts, vmi)? {
        return Ok(row);
    }
    by_volumes(facts, vmi, held, settings)
}

/// Rows 1 to 3.
fn by_request(facts: &Facts) -> Option<Row<'static>> {
    let pod = &facts.pod;
    if !facts.request.deletes_attachment_pod || !facts.request.by_kubevirt {
        return row(Reason::NotGuarded);
    }
    if pod.terminating || pod.phase != PodPhase::Running {
        return row(Reason::NotRunning);
    }
    if pod.is_trigger { row(Reason::TriggerPod) } else { None }
}

/// Rows 4 and 5.
fn by_namespace_and_owner(facts: &Facts) -> Result<Option<Row<'static>>, UnknownReason> {
    if facts.namespace_terminating.as_known()?.is_none_or(|terminating| *terminating) {
        return Ok(row(Reason::NamespaceGone));
    }
    let owner = facts.owner.as_known()?;
    let is_gone = owner.is_none_or(|owner| owner.terminating || owner.phase.has_ended());
    Ok(if is_gone { row(Reason::OwnerGone) } else { None })
}

/// The VMI, unless row 6 matches.
fn running_vmi(facts: &Facts) -> Result<Option<&Vmi>, UnknownReason> {
    let owner = facts.owner.as_known()?;
    let vmi_uid = owner.and_then(|owner| owner.vmi_uid.as_deref());
    let vmi = facts.vmi.as_known()?;
    Ok(vmi.filter(|vmi| Some(vmi.uid.as_str()) == vmi_uid && !vmi.deleting && !vmi.finished))
}

/// Rows 7 and 8.
fn by_node(facts: &Facts, vmi: &Vmi) -> Result<Option<Row<'static>>, UnknownReason> {
    let Some(node) = &facts.pod.node else {
        return Err(UnknownReason::Unclear("the pod runs but has no node".to_owned()));
    };
    if vmi.node.as_ref() != Some(node)
        && facts.migration_targets.as_known()?.is_none_or(|targets| !targets.contains(node))
    {
        return Ok(row(Reason::MigratedAway));
    }
    Ok(match facts.node.as_known()? {
        Some(node) if !node.out_of_service => None,
        Some(_) | None => row(Reason::NodeGone),
    })
}

/// Rows 9 to 14.
fn by_volumes<'a>(
    facts: &'a Facts,
    vmi: &'a Vmi,
    held: Duration,
    settings: &Settings,
) -> Result<Row<'a>, UnknownReason> {
    let protected = protected(facts, vmi)?;
    if protected.is_empty() {
        return Ok(Row { reason: Reason::NothingInUse, volumes: protected, why: None });
    }
    let siblings = facts.siblings()?;
    if let Some(not_ready) = not_ready(vmi, &siblings, held, settings) {
        return Ok(Row { reason: Reason::WaitingReady, volumes: not_ready, why: None });
    }
    let is_covered = |volume: &&str| siblings.iter().any(|sibling| covers(sibling, &facts.pod, volume));
    let (covered, uncovered): (Vec<_>, Vec<_>) = protected.into_iter().partition(is_covered);
    if uncovered.is_empty() {
        return Ok(Row { reason: Reason::Covered, volumes: covered, why: None });
    }
    let reason = if siblings.is_empty() && all_leave(facts, &uncovered)? {
        Reason::Leaving
    } else if held < settings.max_hold {
        Reason::LastHolder
    } else {
        Reason::HoldExpired
    };
    Ok(Row { reason, volumes: uncovered, why: None })
}

/// The pod's volumes that must not lose their last pod.
fn protected<'a>(facts: &'a Facts, vmi: &Vmi) -> Result<Vec<&'a str>, UnknownReason> {
    let mut protected = Vec::new();
    for (volume, claim) in &facts.pod.volumes {
        let in_use = vmi.volume_status.get(volume).is_some_and(|status| is_used(status, &facts.pod));
        let never_ready = vmi.spec_volumes.get(volume).is_some_and(|volume| volume.never_ready);
        if in_use && !never_ready && find_claim(facts, claim)?.is_some_and(|claim| claim.ours) {
            protected.push(volume.as_str());
        }
    }
    Ok(protected)
}

fn is_used(status: &VolumeStatus, pod: &AttachmentPod) -> bool {
    let mounted = match status.phase {
        VolumePhase::Ready | VolumePhase::MountedToPod => true,
        VolumePhase::AttachedToNode => status.attach_pod_uid.as_deref() == Some(pod.uid.as_str()),
        VolumePhase::Other => false,
    };
    (mounted || !status.target.is_empty()) && !status.never_ready
}

fn runs(sibling: &AttachmentPod) -> bool {
    !sibling.terminating && sibling.phase == PodPhase::Running && sibling.containers_ready
}

/// Whether `sibling` keeps `volume` of `pod` staged on the node. The claims must match: a volume that was
/// removed and added again can have another claim under the same name.
fn covers(sibling: &AttachmentPod, pod: &AttachmentPod, volume: &str) -> bool {
    runs(sibling)
        && sibling.exposes.contains(volume)
        && sibling.volumes.get(volume) == pod.volumes.get(volume)
}

/// Row 11: the volumes for which strict mode waits, if any. It does not wait for a single hotplug volume.
///
/// A volume's status refers to the pod in `attach_pod_uid`, so Ready may still refer to the pod that is being
/// deleted. KubeVirt writes a pod's UID there only if that pod lists every hotplug volume of the spec. While
/// one of them cannot be attached, no such pod exists, the status keeps the old UID, and waiting would not
/// help.
fn not_ready<'a>(
    vmi: &'a Vmi,
    siblings: &[&AttachmentPod],
    held: Duration,
    settings: &Settings,
) -> Option<Vec<&'a str>> {
    let limit = settings.waiting_ready_limit.min(settings.max_hold);
    if !settings.strict || held >= limit {
        return None;
    }
    let is_ready = |volume: &str| {
        vmi.volume_status.get(volume).is_some_and(|status| {
            let is_attached_by =
                |sibling: &AttachmentPod| Some(sibling.uid.as_str()) == status.attach_pod_uid.as_deref();
            status.phase == VolumePhase::Ready
                && siblings.iter().any(|sibling| runs(sibling) && is_attached_by(sibling))
        })
    };
    let waits_for = |(_, volume): &(&String, &SpecVolume)| volume.hotplug && !volume.never_ready;
    let hotplugged: Vec<_> =
        vmi.spec_volumes.iter().filter(waits_for).map(|(name, _)| name.as_str()).collect();
    let lists_all =
        |sibling: &&AttachmentPod| hotplugged.iter().all(|name| sibling.volumes.contains_key(*name));
    if !siblings.iter().any(lists_all) {
        return None;
    }
    let missing: Vec<_> = hotplugged.iter().copied().filter(|volume| !is_ready(volume)).collect();
    (hotplugged.len() > 1 && !missing.is_empty()).then_some(missing)
}

/// Row 12: whether all of these volumes are leaving the VM.
fn all_leave(facts: &Facts, volumes: &[&str]) -> Result<bool, UnknownReason> {
    for volume in volumes {
        let claim = match facts.pod.volumes.get(*volume) {
            Some(claim) => find_claim(facts, claim)?,
            None => None,
        };
        if claim.is_some_and(|claim| claim.bound) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn find_claim<'a>(facts: &'a Facts, claim: &str) -> Result<Option<&'a Claim>, UnknownReason> {
    match facts.claims.get(claim) {
        Some(answer) => answer.as_known(),
        None => Err(UnknownReason::Unclear(format!("claim {claim} was not looked up"))),
    }
}
