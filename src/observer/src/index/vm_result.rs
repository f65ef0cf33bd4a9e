//! KubeVirt's result of a migration of the ledger. It is only reported, and decides on no attachment.
//!
//! While both nodes have the volume, KubeVirt can repeat a failed migration, or move the VM there and back, without a call
//! to the driver. It deletes migration objects that are cancelled or old, and the VMI reports only its last migration.

use std::time::Instant;

use types::{MigratingVm, NodeId, VmResult, VolumeId};

use super::Index;
use super::table::in_namespace;
use crate::facts::{Answer, MigrationPhase, UnknownReason, VmiPhase};

/// A migration of the ledger that has no result yet.
#[derive(Debug, Clone)]
pub struct AwaitedResult {
    pub volume: VolumeId,
    pub vm: MigratingVm,
    pub target: NodeId,
    /// One side is detached.
    pub has_ended: bool,
}

impl Index {
    /// The objects that prove a migration of the volume's VM from `source` to `target`.
    pub fn migrating_vm(&self, volume: &VolumeId, source: &NodeId, target: &NodeId) -> Option<MigratingVm> {
        let vmi = self.find_vmi_on(volume, Some(source), target).ok()??;
        let pod = self.target_pods(vmi).ok()?.into_iter().find(|pod| pod.node.as_ref() == Some(target))?;
        let arrival = vmi.migration.as_ref().filter(|state| state.target.as_ref() == Some(source));
        Some(MigratingVm {
            namespace: vmi.namespace.clone(),
            vmi_uid: vmi.uid.clone(),
            migration_uid: pod.migration.clone()?,
            arrival_uid: arrival.map(|state| state.uid.clone()),
        })
    }

    /// Absent: there is no final result yet. A result that a stale watch could falsify needs a listing at or after
    /// `newer_than`, which must be later than the migration's start, or its end if it has ended.
    pub fn vm_result(&self, awaited: &AwaitedResult, newer_than: Instant) -> Answer<VmResult> {
        Answer::of(self.find_vm_result(awaited, newer_than))
    }

    fn find_vm_result(
        &self,
        awaited: &AwaitedResult,
        newer_than: Instant,
    ) -> Result<Option<VmResult>, UnknownReason> {
        let AwaitedResult { vm, target, has_ended, .. } = awaited;
        let vmis = self.vmis.current_in(&vm.namespace)?;
        let vmims = self.vmims.current_in(&vm.namespace)?;
        let check_age = || self.vmis.newer_than(newer_than).and(self.vmims.newer_than(newer_than));
        let phase_of = |uid: &str| {
            in_namespace(vmims, &vm.namespace).find(|vmim| vmim.uid == uid).map(|vmim| vmim.phase)
        };

        let phase = phase_of(&vm.migration_uid);
        if phase == Some(MigrationPhase::Succeeded) {
            return Ok(Some(VmResult::Migrated));
        }
        let vmi = in_namespace(vmis, &vm.namespace).find(|vmi| vmi.uid == vm.vmi_uid);
        let Some(vmi) = vmi else {
            if phase.is_none() && !has_ended {
                return Ok(None);
            }
            check_age()?;
            // Without its VMI, a migration cannot succeed any more, and KubeVirt soon deletes it.
            return Ok(Some(if phase.is_some() { VmResult::Failed } else { VmResult::Unknown }));
        };
        let state = vmi.migration.as_ref().filter(|state| vm.arrival_uid.as_ref() != Some(&state.uid));
        let mut is_running = phase == Some(MigrationPhase::Unfinished);
        if let Some(state) = state {
            // KubeVirt also fails a migration whose attachment pod ends after the VM has arrived.
            let may_arrive = state.target.as_ref() == Some(target)
                && (phase_of(&state.uid) != Some(MigrationPhase::Failed)
                    || vmi.node.as_ref() == Some(target));
            // A later migration from the target proves that the VM was there.
            if (may_arrive && state.succeeded()) || state.source.as_ref() == Some(target) {
                if state.uid != vm.migration_uid {
                    check_age()?;
                }
                return Ok(Some(VmResult::Migrated));
            }
            is_running |= may_arrive && !state.has_ended();
        }
        if vmi.phase == VmiPhase::Final {
            return Ok(Some(VmResult::Stopped));
        }
        if !has_ended || is_running {
            return Ok(None);
        }
        check_age()?;
        // The VM may have moved on without this volume. An earlier, failed attempt at the same target is no sign of that.
        let is_forgotten = phase.is_none()
            && state.is_some_and(|state| {
                state.uid != vm.migration_uid && (state.succeeded() || state.target.as_ref() != Some(target))
            });
        Ok(Some(if is_forgotten { VmResult::Unknown } else { VmResult::Failed }))
    }
}
