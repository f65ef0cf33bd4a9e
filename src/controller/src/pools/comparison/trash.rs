//! A restored pool may have a volume or a snapshot in its trash that was undeleted after the copy. It must not expire there.

use backend::{Claimant, EntryKind, Inventory, snapshot_of_entry};
use state_machine::{Snapshot, SnapshotPhase, State, Volume, VolumePhase};

use crate::pools::executor::StepRunner;
use crate::pools::ownership::Member;

/// Undeletes them again. One that stays missing becomes a finding of the comparison.
pub(super) async fn rescue(runner: &StepRunner, member: &Member, ledger: &State, inventory: &Inventory) {
    let is_missing = |volume: &Volume| {
        matches!(volume.phase, VolumePhase::Ready | VolumePhase::Expanding { .. })
            && volume.appliance == member.appliance
            && !inventory.volumes.contains_key(&volume.id)
    };
    let is_missing_snapshot = |snapshot: &Snapshot| {
        snapshot.phase == SnapshotPhase::Ready
            && snapshot.appliance == member.appliance
            && !inventory.snapshots.contains_key(&snapshot.id)
    };
    let Some(trash) = &runner.backend.trash else { return };
    if !ledger.volumes().values().any(is_missing) && !ledger.snapshots().values().any(is_missing_snapshot) {
        return;
    }
    for entry in trash.entries(None).await.unwrap_or_default() {
        let claimant =
            Claimant { cluster: member.cluster.clone(), pool: ledger.appliance(&member.appliance).pool };
        let undeleted = if let EntryKind::Snapshot { .. } = entry.kind {
            if !ledger.snapshots().get(&snapshot_of_entry(&entry.id)).is_some_and(is_missing_snapshot) {
                continue;
            }
            trash.undelete_snapshot(claimant, &entry.id).await.map(drop)
        } else {
            let Some(volume) = ledger.volume(&entry.id).filter(|volume| is_missing(volume)) else { continue };
            async { trash.undelete(claimant, &runner.disk_of_volume(volume)?).await }.await
        };
        match undeleted {
            Ok(()) => {
                tracing::warn!(volume = %entry.id, "took a volume or snapshot of the ledger out of the trash")
            }
            Err(error) => {
                tracing::error!(volume = %entry.id, %error, "cannot take a volume or snapshot of the ledger out of the trash")
            }
        }
    }
}
