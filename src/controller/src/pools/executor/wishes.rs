//! What a step tells the trash: who asks for space, and what the data was called in Kubernetes. A log entry is too small for
//! that, so the leader looks it up when it runs the step. The PersistentVolume or VolumeSnapshotContent exists until then.

use std::sync::Arc;
use std::time::Duration;

use backend::{MAX_LABEL_BYTES, Requester};
use csi::parse::ClassParameters;
use observer::{Answer, ClaimDetails, DeletedSnapshot, UnknownReason};
use replica::Replica;
use state_machine::{
    FormerClaim, ReplacementAction, SnapshotStep, SnapshotStepKind, Step, StepKind, TrashLabel, VolumeId,
    VolumeParameters, VolumeStep,
};

use crate::csi_service::tenant::tenant_of;
use crate::kubernetes::observe::Observe;
use crate::pools::Appliance;

/// How long a deletion waits until a replica that has just started has listed Kubernetes' objects.
const LISTING_PATIENCE: Duration = Duration::from_secs(3);
const LISTING_POLL: Duration = Duration::from_millis(100);

/// The default knows nothing, and keeps the data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wishes {
    pub(crate) requester: Requester,
    /// See [`backend::Keeping`].
    pub(crate) label: String,
    pub(crate) details: String,
    /// A schedule has deleted the snapshot, so the trash does not keep it.
    pub(crate) is_expired: bool,
}

#[derive(Clone)]
pub(super) struct Sources {
    pub(super) replica: Replica,
    pub(super) observer: Arc<dyn Observe>,
}

impl Sources {
    pub(super) async fn wishes(&self, step: &Step, appliance: &Appliance) -> Wishes {
        match step {
            _ if appliance.backend().trash.is_none() => Wishes::default(),
            Step::Volume(step) if appliance.backend().trash_for(step.parameters.trash_seconds).is_none() => {
                Wishes::default()
            }
            Step::Volume(step) => self.of_volume(step).await,
            Step::Snapshot(step) => self.of_snapshot(step, appliance).await,
        }
    }

    async fn of_volume(&self, step: &VolumeStep) -> Wishes {
        let id = &step.volume;
        let requester = match step.kind {
            StepKind::Create | StepKind::Clone { .. } => self.creator(step),
            StepKind::Expand { .. }
            | StepKind::Delete
            | StepKind::Replace { action: ReplacementAction::Prepare | ReplacementAction::Finish, .. } => {
                self.user_of(id)
            }
            StepKind::Replace { .. }
            | StepKind::InspectSlot
            | StepKind::Adopt { .. }
            | StepKind::ConfirmExport { .. }
            | StepKind::Attach { .. }
            | StepKind::Cut { .. } => return Wishes::default(),
        };
        let Some(mut label) = step.label.as_deref().cloned() else {
            return Wishes { requester, ..Wishes::default() };
        };
        let seen = once_listed(|| self.observer.index_of(id).claim_details(id)).await;
        if label.claim.is_none() {
            label.claim = self.observer.index_of(id).former_claim(id).known();
        }
        Wishes::for_volume(requester, label, seen)
    }

    /// Below cluster version 9, the ledger has no tenant.
    fn creator(&self, step: &VolumeStep) -> Requester {
        let tenant = step.tenant.clone().or_else(|| {
            let claim = self.observer.index_of(&step.volume).claim_of_new_volume(&step.volume)?;
            tenant_of(&claim.namespace, &claim.name, step.size)
        });
        tenant.map(|it| Requester { tenant: it.namespace, is_urgent: it.is_urgent }).unwrap_or_default()
    }

    fn user_of(&self, id: &VolumeId) -> Requester {
        requester_of(&self.replica, &*self.observer, id)
    }

    async fn of_snapshot(&self, step: &SnapshotStep, appliance: &Appliance) -> Wishes {
        let Some(first) = step.volumes.first() else { return Wishes::default() };
        let requester = self.user_of(first);
        if step.kind != SnapshotStepKind::Delete || step.trash_seconds == Some(0) {
            return Wishes { requester, ..Wishes::default() };
        }
        let mut members = Vec::new();
        for (position, volume) in step.volumes.iter().enumerate() {
            let handle = step.id.member(position);
            let look = || self.observer.index_of(volume).deleted_snapshot(handle.as_str());
            // One wait is enough for the whole group.
            let seen = if position == 0 { once_listed(look).await } else { look().known() };
            members.push((volume.clone(), seen));
        }
        let own = self.replica.read_local(|ledger| Some(ledger.volume(first)?.parameters.clone()));
        let parameters = own.unwrap_or_else(|| ClassParameters::default().or_defaults(&appliance.defaults));
        Wishes::for_snapshot(requester, parameters, members)
    }
}

/// For a change of an existing volume. Kubernetes knows better than the ledger: CDI binds a clone to a claim in another namespace.
pub(crate) fn requester_of(replica: &Replica, observer: &dyn Observe, id: &VolumeId) -> Requester {
    let seen = observer.index_of(id).claim(id).known().map(|claim| claim.namespace);
    let recorded =
        || replica.read_local(|ledger| Some(ledger.volume(id)?.tenant.as_ref()?.namespace.clone()));
    Requester { tenant: seen.or_else(recorded).unwrap_or_default(), is_urgent: false }
}

/// Waits a little for the first list of the objects.
pub(crate) async fn once_listed<T>(look: impl Fn() -> Answer<T>) -> Option<T> {
    let until = tasks::now() + LISTING_PATIENCE;
    loop {
        let answer = look();
        if !matches!(answer, Answer::Unknown(UnknownReason::NotListed(_))) || tasks::now() >= until {
            return answer.known();
        }
        tasks::sleep(LISTING_POLL).await;
    }
}

impl Wishes {
    fn for_volume(mut requester: Requester, mut label: TrashLabel, seen: Option<ClaimDetails>) -> Self {
        let mut details = String::new();
        if let Some(seen) = seen {
            label.vm = seen.vm.or(label.vm);
            label.is_superseded = seen.is_superseded;
            details = seen.json;
        }
        if let Some(claim) = &label.claim {
            requester.tenant.clone_from(&claim.namespace);
        }
        Self { requester, label: encoded(label), details, is_expired: false }
    }

    /// All members get one label, and the details of a single snapshot only.
    fn for_snapshot(
        mut requester: Requester,
        parameters: VolumeParameters,
        members: Vec<(VolumeId, Option<DeletedSnapshot>)>,
    ) -> Self {
        let is_expired = members.iter().all(|(_, seen)| seen.as_ref().is_some_and(|seen| seen.is_expired));
        let (mut claim, mut details) = (None, String::new());
        if let [(_, Some(only))] = &members[..] {
            let namespace = only.names.namespace.clone();
            claim = only.names.claim.clone().map(|name| FormerClaim {
                namespace,
                name,
                ..FormerClaim::default()
            });
            details.clone_from(&only.details);
        }
        let label = TrashLabel {
            parameters,
            claim,
            vm: None,
            former_ids: Vec::new(),
            is_superseded: false,
            snapshots: members.into_iter().filter_map(|(volume, seen)| Some((volume, seen?.names))).collect(),
            rollback: None,
        };
        if let Some(names) = label.snapshots.values().next() {
            requester.tenant.clone_from(&names.namespace);
        }
        Self { requester, label: encoded(label), details, is_expired }
    }
}

/// The server drops a label that is too long, so a large group loses the names of its last members instead.
fn encoded(mut label: TrashLabel) -> String {
    loop {
        let json = serde_json::to_string(&label).unwrap_or_default();
        if json.len() <= MAX_LABEL_BYTES || label.snapshots.pop_last().is_none() {
            return json;
        }
    }
}

#[cfg(test)]
mod tests {
    use state_machine::{AppliancePath, HostAddress, SnapshotNames};

    use super::*;

    fn of_group(expired: &[Option<bool>]) -> Wishes {
        let member = |(number, is_expired): (usize, &Option<bool>)| {
            let names =
                SnapshotNames { namespace: "shop".to_owned(), name: "n".repeat(200), ..Default::default() };
            let seen =
                is_expired.map(|is_expired| DeletedSnapshot { names, details: String::new(), is_expired });
            (VolumeId::parse(&format!("pvc-{number}")).unwrap(), seen)
        };
        let (path, address) = (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("rds").unwrap());
        let parameters = VolumeParameters::with_defaults(path, address, 4420);
        Wishes::for_snapshot(
            Requester::default(),
            parameters,
            expired.iter().enumerate().map(member).collect(),
        )
    }

    #[test]
    fn a_snapshot_is_kept_unless_a_schedule_is_known_to_have_expired_all_of_it() {
        for kept in [&[None][..], &[Some(false)], &[Some(true), None], &[Some(true), Some(false)]] {
            assert!(!of_group(kept).is_expired, "{kept:?}");
        }
        assert!(of_group(&[Some(true), Some(true)]).is_expired);
    }

    #[test]
    fn a_large_group_keeps_the_names_that_fit_and_their_namespace() {
        let wishes = of_group(&[Some(false); 32]);
        let label: TrashLabel = serde_json::from_str(&wishes.label).unwrap();
        assert!(wishes.label.len() <= MAX_LABEL_BYTES && label.snapshots.len() > 10, "{}", wishes.label);
        assert_eq!(wishes.requester.tenant, "shop");
    }
}
