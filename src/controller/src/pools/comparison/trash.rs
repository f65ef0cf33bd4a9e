//! A restored pool may have a volume in its trash that was undeleted after the copy. It must not expire there.

use backend::{Claimant, Inventory};
use state_machine::{State, Volume, VolumePhase};

use crate::pools::executor::StepRunner;
use crate::pools::ownership::Member;

/// Undeletes such volumes again. One that stays missing becomes a finding of the comparison.
pub(super) async fn rescue(runner: &StepRunner, member: &Member, ledger: &State, inventory: &Inventory) {
    let is_missing = |volume: &Volume| {
        matches!(volume.phase, VolumePhase::Ready | VolumePhase::Expanding { .. })
            && volume.appliance == member.appliance
            && !inventory.volumes.contains_key(&volume.id)
    };
    let Some(trash) = runner.backend.trash.as_ref().filter(|_| ledger.volumes().values().any(is_missing))
    else {
        return;
    };
    for entry in trash.entries(None).await.unwrap_or_default() {
        let Some(volume) = ledger.volume(&entry.id).filter(|volume| is_missing(volume)) else { continue };
        let claimant =
            Claimant { cluster: member.cluster.clone(), pool: ledger.appliance(&member.appliance).pool };
        let undeleted = async { trash.undelete(claimant, &runner.disk_of_volume(volume)?).await };
        match undeleted.await {
            Ok(()) => tracing::warn!(volume = %entry.id, "took a volume of the ledger out of the trash"),
            Err(error) => {
                tracing::error!(volume = %entry.id, %error, "cannot take a volume of the ledger out of the trash")
            }
        }
    }
}
