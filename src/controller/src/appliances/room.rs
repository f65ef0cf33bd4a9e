//! The free space of an appliance. Each replica measures it in the background, so a request never waits for an appliance that it
//! does not choose. Between two measurements, the ledger says what was added or removed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use replica::Replica;
use state_machine::{ApplianceName, State, VolumePhase};
use tokio::sync::Notify;

use super::Appliance;
use crate::platform::{Platform, before};

/// Time between two measurements. Changes on a server wait while it measures.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same after a failure.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Measurement {
    free_bytes: u64,
    /// The sizes of the ledger's volumes that the appliance had for certain when it was measured.
    volume_bytes: u128,
}

#[derive(Debug, Default)]
pub(crate) struct Room {
    /// `None` while the appliance is not known to answer.
    last: Mutex<Option<Measurement>>,
    is_doubted: Notify,
}

impl Room {
    fn last(&self) -> MutexGuard<'_, Option<Measurement>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A creation has failed there. The space is unknown until the next measurement, which begins now.
    pub(crate) fn doubt(&self) {
        *self.last() = None;
        self.is_doubted.notify_one();
    }
}

impl Appliance {
    /// What new volumes can get, if that is known.
    pub(crate) fn free_bytes(&self, ledger: &State) -> Option<u64> {
        let last = (*self.room.last())?;
        let then = u128::from(last.free_bytes) + last.volume_bytes;
        Some(then.saturating_sub(ledger.volumes().totals(&self.name).bytes).try_into().unwrap_or(u64::MAX))
    }
}

/// Never returns.
pub(crate) async fn measure<P: Platform>(replica: Replica<P>, appliance: Arc<Appliance>) {
    loop {
        let volume_bytes = replica.read_local(|ledger| created_bytes(ledger, &appliance.name));
        let capacity = appliance.backend().volumes.capacity(&appliance.defaults.volume_path).await;
        let measured = capacity.map(|capacity| Measurement { free_bytes: capacity.free_bytes, volume_bytes });
        *appliance.room.last() = measured.as_ref().ok().copied();
        match measured {
            Ok(_) => _ = before::<P, _>(P::now() + INTERVAL, appliance.room.is_doubted.notified()).await,
            Err(error) => {
                tracing::debug!(appliance = %appliance.name, %error, "cannot measure the free space");
                P::sleep(RETRY).await;
            }
        }
    }
}

fn created_bytes(ledger: &State, name: &ApplianceName) -> u128 {
    let pending = ledger
        .volumes()
        .unsettled()
        .filter(|volume| volume.appliance == *name && matches!(volume.phase, VolumePhase::Creating { .. }));
    ledger.volumes().totals(name).bytes - pending.map(|volume| u128::from(volume.size.bytes())).sum::<u128>()
}
