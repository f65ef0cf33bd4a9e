//! The storage address of a volume that is published, after the appliance's address has changed.
//!
//! Nodes get the address in the ledger. It cannot simply follow the setting: it may be that of a StorageClass.

use csi::parse;
use observer::{Answer, Event, EventReason};
use state_machine::{Command, HostAddress, VolumeId};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;

impl ControllerService {
    /// Gives the volume the address of its PersistentVolume, if the settings name that address.
    pub(super) async fn follow_address(
        &self,
        wanted: &parse::ControllerPublish,
        deadline: Instant,
    ) -> Result<(), Status> {
        let given = wanted.context.parameters.nvme_address.as_ref().zip(self.appliance_of(&wanted.volume)?);
        let Some((address, _)) = given.filter(|(address, on)| on.defaults.names_address(address)) else {
            return Ok(());
        };
        let volume = &wanted.volume;
        let outdated = self.replica.read_local(|state| {
            let known = state.volume(volume).filter(|known| known.parameters.nvme_address != *address);
            known.map(|known| known.generation)
        });
        let Some(generation) = outdated else { return Ok(()) };
        let command = Command::UpdateVolume {
            volume: volume.clone(),
            generation,
            size: None,
            nvme_address: Some(address.clone()),
        };
        match self.propose(command, deadline).await?.response.into_result() {
            Ok(()) => {
                tracing::info!(%volume, %address, "storage address changed to that of the PersistentVolume")
            }
            // The old address may still work, and the next publish tries again.
            Err(refusal) => tracing::warn!(%volume, %address, %refusal, "storage address not changed"),
        }
        Ok(())
    }

    /// Warns, also on the claim, if a node is sent to an address that the settings do not name.
    pub(super) fn report_unknown_address(&self, volume: &VolumeId, address: &HostAddress) {
        let Ok(Some(appliance)) = self.appliance_of(volume) else { return };
        let defaults = &appliance.defaults;
        if defaults.names_address(address) {
            return;
        }
        let message =
            format!("volume {volume}: {}", appliance.about(defaults.describe_unknown_address(address)));
        tracing::warn!("{message}");
        let Answer::Known(claim) = self.observer.index_of(volume).claim(volume) else { return };
        self.events.post(Event {
            about: claim.into(),
            reason: EventReason::StorageAddressDiffers,
            message,
            key: format!("{address} {}", defaults.nvme_address),
        });
    }
}
