//! Disconnects a volume: deletes all of its NVMe controllers and waits until they are gone.
//!
//! The kernel accepts `delete_controller` once and returns when the NVMe controller is gone, which may be
//! never, so the write has its own thread. An NVMe controller whose first connect is not finished returns
//! `EBUSY`; the deletion is retried. One that is still being deleted after the timeout stays visible in
//! sysfs, so the volume does not count as absent.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::time::Duration;

use linux::own_thread;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep};
use types::{Generation, VolumeId};

use super::connect::CONNECT_PENDING;
use super::tree::NvmeController;
use super::{NvmeFabric, POLL_MS};
use crate::fabric::FabricError;

/// Deletions in progress, by the name of the NVMe controller.
type Deletions = BTreeMap<String, oneshot::Receiver<io::Result<()>>>;

impl NvmeFabric {
    /// With `only`, deletes just the NVMe controllers of that attachment.
    pub(super) async fn delete_controllers(
        &self,
        volume: &VolumeId,
        only: Option<Generation>,
    ) -> Result<(), FabricError> {
        let begun = Instant::now();
        let mut deletions = Deletions::new();
        let mut deleted = Vec::new();
        let mut cause: Option<String> = None;
        loop {
            let mut seen = self.connection_of(volume).await;
            if let (Ok(seen), Some(_)) = (&mut seen, only) {
                seen.controllers.retain(|controller| controller.attachment() == only);
            }
            let failure = match seen {
                Ok(seen) if seen.connecting => {
                    cause = Some(CONNECT_PENDING.to_owned());
                    None
                }
                Ok(seen) if seen.controllers.is_empty() => {
                    if !deleted.is_empty() {
                        let (controllers, duration_ms) = (deleted.join(", "), begun.elapsed().as_millis());
                        tracing::info!(%volume, controllers, duration_ms, "NVMe connection deleted");
                    }
                    return Ok(());
                }
                Ok(seen) => {
                    for controller in seen.controllers {
                        let (name, state) = (controller.name.clone(), controller.state.clone());
                        match self.delete(&mut deletions, controller).await {
                            Ok(true) => deleted.push(name),
                            Ok(false) if cause.is_none() => cause = Some(format!("{name} is {state}")),
                            Ok(false) => {}
                            Err(error) => cause = Some(format!("{name} is {state}: {error}")),
                        }
                    }
                    None
                }
                // Reads can fail while an NVMe controller is being removed.
                Err(error) => Some(error),
            };
            if begun.elapsed() >= self.timeouts.disconnect {
                return Err(match failure {
                    Some(error) => Self::unknown(volume)(error),
                    None => {
                        let reason = cause.unwrap_or_default();
                        FabricError::StillConnected { volume: volume.clone(), reason }
                    }
                });
            }
            sleep(Duration::from_millis(POLL_MS)).await;
        }
    }

    /// Starts the deletion of the NVMe controller; `false` if it is occupied. After a failure the next
    /// call starts a new one.
    async fn delete(&self, deletions: &mut Deletions, controller: NvmeController) -> io::Result<bool> {
        match deletions.entry(controller.name.clone()) {
            Entry::Occupied(mut begun) => match begun.get_mut().try_recv() {
                Ok(Err(error)) => {
                    begun.remove();
                    Err(error)
                }
                // A second write would have no effect.
                Ok(Ok(())) | Err(TryRecvError::Empty | TryRecvError::Closed) => Ok(false),
            },
            Entry::Vacant(place) => {
                let Some(occupied) = self.machine.occupied.begin(controller.name.clone()) else {
                    return Ok(false);
                };
                // Otherwise the kernel has cancelled its commands.
                if controller.is_live() {
                    self.prepare_deletion(&controller).await?;
                }
                let machine = self.machine.clone();
                let work = move || {
                    let _occupied = occupied;
                    machine.trigger(&controller, "delete_controller")
                };
                place.insert(own_thread::start("nvme-delete", work, drop).map_err(io::Error::other)?);
                Ok(true)
            }
        }
    }
}
