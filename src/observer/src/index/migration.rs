//! Virtual machines and their migrations.
//!
//! KubeVirt reports a migration in two objects with separate watches: the migration object (VMIM) has a
//! phase, and the VMI has a node and a `migrationState`, which describes the PREVIOUS migration until the
//! hand-off. So a migration between two nodes is running while an unfinished VMIM of the VMI has its target
//! on one of them. It has ended only if both objects agree on the result, matched by UID. A VMIM that is
//! still queued does not count.
//!
//! No timestamp relates or orders these objects: the API server's clock may have been wrong.

use std::collections::BTreeMap;
use std::time::Instant;

use types::{NodeId, VolumeId};

use super::table::in_namespace;
use super::{Index, Users};
use crate::facts::{Answer, Key, MigrationPhase, PodFact, UnknownReason, VmiFact, VmiPhase, VmimFact};

/// KubeVirt's default for `completionTimeoutPerGiB` since v1.4.0, in seconds.
pub const DEFAULT_COMPLETION_SECONDS_PER_GIB: u64 = 150;

/// Used where KubeVirt sets no limit, in seconds: the longest `migrationTimeoutSeconds` of a StorageClass.
pub const UNLIMITED_COMPLETION_SECONDS: u64 = 86_400;

/// KubeVirt's "GiB" is this many bytes, rounded up.
const COMPLETION_UNIT_BYTES: u64 = 1_000_000_000;

/// A VMI that uses a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmSeen {
    pub namespace: String,
    pub name: String,
    /// A restarted VM gets another UID.
    pub uid: String,
    pub node: Option<NodeId>,
}

impl VmSeen {
    fn of(vmi: &VmiFact) -> Self {
        Self {
            namespace: vmi.namespace.clone(),
            name: vmi.name.clone(),
            uid: vmi.uid.clone(),
            node: vmi.node.clone(),
        }
    }
}

/// The state of a migration between two nodes, of the VM that uses a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationSeen {
    /// The VMI has an unfinished migration to one of the two nodes.
    Running {
        /// Of several, one that has left the queue.
        uid: String,
    },
    /// There is no such migration, and the VM runs on one of the two nodes.
    Ended {
        /// The VM runs on the target.
        completed: bool,
        /// The node on which the VM does not run.
        lost: NodeId,
        /// The UID of the migration between these two nodes, if the VMI still has it.
        uid: Option<String>,
    },
}

impl Index {
    /// The VMI that uses the volume's claim.
    pub fn vm(&self, volume: &VolumeId) -> Answer<VmSeen> {
        Answer::of(self.find_vmi(volume, None).map(|found| found.map(VmSeen::of)))
    }

    /// Like [`Index::vm`]; of several VMIs, the one whose pods are on the two nodes.
    pub fn vm_on(&self, volume: &VolumeId, holder: Option<&NodeId>, target: &NodeId) -> Answer<VmSeen> {
        Answer::of(self.find_vmi_on(volume, holder, target).map(|found| found.map(VmSeen::of)))
    }

    /// The migration of the volume's VM from `source` to `target`. Absent: no VMI uses the volume.
    ///
    /// That a migration has ended must come from a listing at or after `newer_than`: a dead watch connection
    /// is detected late, and a decision on this answer cannot be undone. See
    /// [`Observer::refresh`](crate::Observer::refresh).
    pub fn migration(
        &self,
        volume: &VolumeId,
        source: &NodeId,
        target: &NodeId,
        newer_than: Instant,
    ) -> Answer<MigrationSeen> {
        Answer::of(self.find_migration(volume, source, target, newer_than))
    }

    /// KubeVirt's time limit for a migration of the volume's VM, in seconds. Absent: no VMI uses the volume.
    ///
    /// It grows with the guest's memory and with volumes that the migration copies to other claims. Without a
    /// limit in KubeVirt it is [`UNLIMITED_COMPLETION_SECONDS`]. Post-copy, which KubeVirt does not limit, is
    /// ignored.
    ///
    /// It only sizes a timeout, so the answer may come from old facts, and is the longest limit of several VMIs.
    pub fn completion_timeout_seconds(&self, volume: &VolumeId) -> Answer<u64> {
        Answer::of(self.find_completion_timeout(volume))
    }

    pub(super) fn find_vmi_on(
        &self,
        volume: &VolumeId,
        holder: Option<&NodeId>,
        target: &NodeId,
    ) -> Result<Option<&VmiFact>, UnknownReason> {
        let users = self.find_users_on(volume, holder, target).ok().flatten();
        self.find_vmi(volume, users.as_ref().and_then(Users::vm))
    }

    /// The VMI that uses the volume's claim; of several, the one with this name.
    pub(super) fn find_vmi(
        &self,
        volume: &VolumeId,
        name: Option<&str>,
    ) -> Result<Option<&VmiFact>, UnknownReason> {
        let vmis = match self.vmis.current() {
            Ok(vmis) => vmis,
            // Without KubeVirt there are no virtual machines.
            Err(UnknownReason::NotInstalled(_)) => return Ok(None),
            Err(why) => return Err(why),
        };
        let Some(claim) = self.existing_claim(volume)? else { return Ok(None) };
        self.vmis.current_in(&claim.namespace)?;
        let using = vmis_using(&claim.namespace, &claim.name, vmis);
        match using.as_slice() {
            [] => Ok(None),
            [vmi] => Ok(Some(*vmi)),
            [one, other, ..] => match using.iter().find(|vmi| name == Some(vmi.name.as_str())) {
                Some(vmi) => Ok(Some(*vmi)),
                None => Err(UnknownReason::Unclear(format!(
                    "several VMIs in {} use the claim, including {} and {}",
                    claim.namespace, one.name, other.name
                ))),
            },
        }
    }

    fn find_migration(
        &self,
        volume: &VolumeId,
        source: &NodeId,
        target: &NodeId,
        newer_than: Instant,
    ) -> Result<Option<MigrationSeen>, UnknownReason> {
        let is_between = |vmi: &VmiFact, vmim: &VmimFact| self.may_end_on(vmi, vmim, [source, target]);
        // An unfinished migration may come from old facts: the caller then only waits longer.
        if let Ok(Some(vmi)) = self.find_vmi_on(volume, Some(source), target)
            && let Ok(vmims) = self.vmims.current()
            && let Some(vmim) = migrations_of(vmi, vmims)
                .filter(|vmim| vmim.phase == MigrationPhase::Unfinished && is_between(vmi, vmim))
                .min_by_key(|vmim| vmim.is_pending)
        {
            return Ok(Some(MigrationSeen::Running { uid: vmim.uid.clone() }));
        }
        match self.vmis.newer_than(newer_than) {
            Ok(_) => {}
            Err(UnknownReason::NotInstalled(_)) => return Ok(None),
            Err(why) => return Err(why),
        }
        let Some(vmi) = self.find_vmi(volume, None)? else { return Ok(None) };
        let vmims = self.vmims.newer_than(newer_than)?;
        self.vmims.current_in(&vmi.namespace)?;
        self.check_agreement(vmi, vmims, [source, target])?;
        let node = match (&vmi.node, vmi.phase) {
            (Some(node), VmiPhase::Running) => node,
            (_, VmiPhase::Starting | VmiPhase::Final) | (None, VmiPhase::Running) => {
                return Err(UnknownReason::Unclear(format!(
                    "VMI {}/{} does not run",
                    vmi.namespace, vmi.name
                )));
            }
        };
        let (completed, lost) = match node {
            node if node == target => (true, source),
            node if node == source => (false, target),
            node => {
                let name = format!("{}/{}", vmi.namespace, vmi.name);
                return Err(UnknownReason::Unclear(format!(
                    "VMI {name} runs on {node}, neither {source} nor {target}"
                )));
            }
        };
        let between = vmi
            .migration
            .as_ref()
            .filter(|state| state.source.as_ref() == Some(source) && state.target.as_ref() == Some(target));
        if between.is_some_and(|state| state.succeeded() != completed) {
            return Err(UnknownReason::Unclear(format!(
                "VMI {}/{} runs on {node}, which contradicts its migration from {source} to {target}",
                vmi.namespace, vmi.name
            )));
        }
        let uid = between.map(|state| state.uid.clone());
        Ok(Some(MigrationSeen::Ended { completed, lost: lost.clone(), uid }))
    }

    /// Fails unless the VMI reports the results of its migration objects between these nodes. They have separate
    /// watches, and one may be behind the other.
    fn check_agreement(
        &self,
        vmi: &VmiFact,
        vmims: &BTreeMap<Key, VmimFact>,
        nodes: [&NodeId; 2],
    ) -> Result<(), UnknownReason> {
        let unclear =
            |what| Err(UnknownReason::Unclear(format!("VMI {}/{} {what}", vmi.namespace, vmi.name)));
        if let Some(state) = vmi.migration.as_ref().filter(|state| !state.has_ended()) {
            return unclear(format!("reports that migration {} has not ended", state.uid));
        }
        for vmim in migrations_of(vmi, vmims) {
            let state = vmi.migration.as_ref().filter(|state| state.uid == vmim.uid);
            let agrees = match (vmim.phase, state) {
                (MigrationPhase::Succeeded, Some(state)) => state.succeeded(),
                (MigrationPhase::Succeeded, None) => !self.may_be_ahead(vmi, vmim, nodes)?,
                (MigrationPhase::Failed, Some(state)) => {
                    !state.succeeded() || state.source.as_ref().is_some_and(|node| !nodes.contains(&node))
                }
                // A migration that failed before the hand-off never appears in the VMI.
                (MigrationPhase::Failed, None) => true,
                (MigrationPhase::Unfinished, _) => !self.may_end_on(vmi, vmim, nodes),
            };
            if !agrees {
                return unclear(format!("does not report the result of migration {} yet", vmim.uid));
            }
        }
        Ok(())
    }

    /// Whether a successful migration may be later than the one that the VMI reports: its target pod runs on the other
    /// one of the nodes, and is not the pod that the VM has left.
    fn may_be_ahead(
        &self,
        vmi: &VmiFact,
        vmim: &VmimFact,
        nodes: [&NodeId; 2],
    ) -> Result<bool, UnknownReason> {
        let left = vmi.migration.as_ref().and_then(|state| state.source_pod.as_ref());
        Ok(in_namespace(self.pods.current()?, &vmi.namespace).any(|pod| {
            let is_target =
                pod.migration.as_ref() == Some(&vmim.uid) && pod.vmi_uid.as_ref() == Some(&vmi.uid);
            let is_elsewhere =
                pod.node != vmi.node && pod.node.as_ref().is_some_and(|node| nodes.contains(&node));
            is_target && is_elsewhere && !pod.phase.has_ended() && left != Some(&pod.name)
        }))
    }

    /// Whether the target of an unfinished migration is, or may be, one of these nodes.
    fn may_end_on(&self, vmi: &VmiFact, vmim: &VmimFact, nodes: [&NodeId; 2]) -> bool {
        let Ok(pods) = self.pods.current_in(&vmi.namespace) else { return true };
        let is_target_pod = |pod: &&PodFact| pod.migration.as_ref() == Some(&vmim.uid);
        let target_pods: Vec<_> = in_namespace(pods, &vmi.namespace).filter(is_target_pod).collect();
        let owners: Vec<_> = target_pods.iter().filter_map(|pod| pod.vmi_uid.as_ref()).collect();
        if !owners.is_empty() && !owners.contains(&&vmi.uid) {
            // It was started for a deleted VMI with the same name.
            return false;
        }
        let state = vmi.migration.as_ref().filter(|state| state.uid == vmim.uid);
        let reported = state.and_then(|state| state.target.as_ref()).or(vmim.target.as_ref());
        if target_pods.is_empty() && reported.is_none() {
            // After `Pending` a target pod exists, but the watch does not show it yet.
            return !vmim.is_pending;
        }
        let mut targets = target_pods.iter().filter_map(|pod| pod.node.as_ref()).chain(reported);
        targets.any(|target| nodes.contains(&target))
    }

    fn find_completion_timeout(&self, volume: &VolumeId) -> Result<Option<u64>, UnknownReason> {
        let vmis = match self.vmis.last_known() {
            Ok(vmis) => vmis,
            Err(UnknownReason::NotInstalled(_)) => return Ok(None),
            Err(why) => return Err(why),
        };
        let Some(claim) = self.find_claim(volume)? else { return Ok(None) };
        let using = vmis_using(&claim.namespace, &claim.name, vmis);
        if using.is_empty() {
            self.vmis.current_in(&claim.namespace)?;
        }
        let limits: Vec<_> = using.into_iter().map(|vmi| self.completion_timeout_of(vmi)).collect();
        match limits.iter().flatten().max() {
            Some(seconds) => Ok(Some(*seconds)),
            None => limits.into_iter().next().transpose(),
        }
    }

    fn completion_timeout_of(&self, vmi: &VmiFact) -> Result<u64, UnknownReason> {
        let Some(memory_bytes) = vmi.memory_bytes else {
            return Err(UnknownReason::Unclear(format!(
                "VMI {}/{} has no memory size",
                vmi.namespace, vmi.name
            )));
        };
        let state = vmi.migration.as_ref();
        // A cluster has one KubeVirt object. If there were two, the longer time does no harm.
        let cluster = self.settings.last_known().ok().into_iter().flat_map(|facts| facts.values());
        let seconds_per_gib = state
            .and_then(|state| state.completion_seconds_per_gib)
            .or_else(|| cluster.clone().filter_map(|settings| settings.completion_seconds_per_gib).max())
            .unwrap_or(DEFAULT_COMPLETION_SECONDS_PER_GIB);
        if seconds_per_gib == 0 {
            return Ok(UNLIMITED_COMPLETION_SECONDS);
        }
        let may_disrupt = state.and_then(|state| state.allow_workload_disruption).unwrap_or_else(|| {
            cluster.clone().any(|settings| settings.allow_workload_disruption == Some(true))
        });
        let units = memory_bytes.saturating_add(vmi.migrated_bytes).div_ceil(COMPLETION_UNIT_BYTES);
        let seconds = units.saturating_mul(seconds_per_gib);
        Ok(if may_disrupt { seconds.saturating_mul(2) } else { seconds })
    }
}

/// The VMIs in `namespace` that use `claim`. Those that have ended count only if all have.
fn vmis_using<'a>(namespace: &str, claim: &str, vmis: &'a BTreeMap<Key, VmiFact>) -> Vec<&'a VmiFact> {
    let uses_claim = |vmi: &&VmiFact| vmi.claims.iter().any(|used| used == claim);
    let mut using: Vec<_> = in_namespace(vmis, namespace).filter(uses_claim).collect();
    if using.iter().any(|vmi| vmi.phase != VmiPhase::Final) {
        using.retain(|vmi| vmi.phase != VmiPhase::Final);
    }
    using
}

/// The migrations that name the VMI. Only their target pods tell whether they were started for an earlier VMI.
pub(super) fn migrations_of<'a>(
    vmi: &'a VmiFact,
    vmims: &'a BTreeMap<Key, VmimFact>,
) -> impl Iterator<Item = &'a VmimFact> {
    in_namespace(vmims, &vmi.namespace).filter(|vmim| vmim.vmi == vmi.name)
}
