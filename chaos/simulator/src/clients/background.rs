//! Clients without VMs: one creates and deletes volumes all the time, another one reads the volumes of all
//! clients.

use std::time::Duration;

use crate::clients::vms::Client;
use crate::runtime::sleep_ms;

/// Pause between two short-lived volumes, in ms.
const CREATE_PAUSE_MS: (u64, u64) = (500, 6_000);
/// Pause between two reads, in ms.
const READ_PAUSE_MS: (u64, u64) = (200, 2_000);
/// Deadline of a read: short, because a replica without an answer delays the next read.
const READ_DEADLINE: Duration = Duration::from_secs(2);

impl Client {
    /// Creates and deletes volumes, which covers operations that the appliance's faults interrupt.
    pub(crate) async fn create_volumes(mut self) {
        while self.faults_active() {
            sleep_ms(self.rng.between(CREATE_PAUSE_MS.0, CREATE_PAUSE_MS.1)).await;
            let Some(volume) = self.next_volume() else { return };
            self.create_and_delete(&volume).await;
        }
    }

    /// Reads volumes that other clients use, through any replica: only this shows that one returns stale
    /// data.
    pub(crate) async fn read_volumes(mut self) {
        while self.faults_active() {
            sleep_ms(self.rng.between(READ_PAUSE_MS.0, READ_PAUSE_MS.1)).await;
            let volumes = self.world.client_volumes();
            if let Some(volume) = self.rng.pick(&volumes) {
                let volume = volume.clone();
                self.read_volume(&volume, READ_DEADLINE).await;
            }
        }
    }
}
