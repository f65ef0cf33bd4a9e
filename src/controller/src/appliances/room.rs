//! The free space of an appliance. Each replica measures it in the background, so a request never waits for an appliance that it
//! does not choose. Between two measurements, the ledger says what was added or removed.
//!
//! A Linux server reports its space only while its disk completes writes, so the measurement is also the check of its health.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use backend::{BackendError, Capacity};
use replica::Replica;
use state_machine::{ApplianceName, State, VolumePhase};
use tokio::sync::{Notify, watch};

use super::Appliance;
use crate::platform::Platform;

/// Time between two measurements of a Linux server that answers quickly.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(3);
/// The same for RouterOS, and for a slow server.
const LONGEST_INTERVAL: Duration = Duration::from_secs(30);
/// The interval in multiples of a measurement's duration: a server before 0.4.0 reads its whole pool, and its changes wait.
const INTERVAL_PER_DURATION: u32 = 100;
/// From this duration of a measurement on, `GetCapacity` causes none of its own.
const SLOW: Duration = Duration::from_secs(1);
/// The shortest pause after a failure.
const RETRY: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Measurement {
    free_bytes: u64,
    /// The sizes of the ledger's volumes that the appliance had for certain when it was measured.
    volume_bytes: u128,
    took: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Room {
    /// `None` while the appliance is not known to answer.
    last: Mutex<Option<Measurement>>,
    is_doubted: Notify,
    /// Whether the last measurement found the appliance unavailable.
    is_failing: watch::Sender<bool>,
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

    pub(crate) fn is_slow(&self) -> bool {
        self.last().is_some_and(|last| last.took >= SLOW)
    }

    /// Changes when the appliance becomes unavailable, and when it is available again.
    pub(crate) fn watch_health(&self) -> watch::Receiver<bool> {
        self.is_failing.subscribe()
    }
}

impl Appliance {
    /// What new volumes can get, if that is known.
    pub(crate) fn free_bytes(&self, ledger: &State) -> Option<u64> {
        let last = (*self.room.last())?;
        let then = u128::from(last.free_bytes) + last.volume_bytes;
        Some(then.saturating_sub(ledger.volumes().totals(&self.name).bytes).try_into().unwrap_or(u64::MAX))
    }

    fn report_health(&self, capacity: &Result<Capacity, BackendError>) {
        let is_failing = matches!(capacity, Err(BackendError::Unavailable { .. }));
        self.metrics.measured(!is_failing);
        let is_news =
            self.room.is_failing.send_if_modified(|known| std::mem::replace(known, is_failing) != is_failing);
        match capacity {
            Err(error) if is_news => {
                tracing::warn!(appliance = %self.name, %error, "cannot measure the pool")
            }
            Err(error) => tracing::debug!(appliance = %self.name, %error, "cannot measure the pool"),
            Ok(_) => {}
        }
    }
}

/// Never returns.
pub(crate) async fn measure<P: Platform>(replica: Replica<P>, appliance: Arc<Appliance>) {
    let (mut leader, is_thin) = (appliance.leader_backend.subscribe(), appliance.backend().is_thin);
    loop {
        appliance.check_age::<P>().await;
        let volume_bytes = replica.read_local(|ledger| created_bytes(ledger, &appliance.name));
        let began = P::now();
        let capacity = appliance.backend().volumes.capacity(&appliance.defaults.volume_path).await;
        let took = P::since(began);
        appliance.report_health(&capacity);
        let capacity = capacity.ok();
        *appliance.room.last() =
            capacity.map(|it| Measurement { free_bytes: it.free_bytes, volume_bytes, took });
        let next = P::now() + if capacity.is_some() { interval(is_thin, took) } else { RETRY.max(took) };
        loop {
            let is_leader = leader.borrow_and_update().is_some();
            appliance.metrics.pool(capacity.filter(|_| is_thin && is_leader));
            tokio::select! {
                biased;
                () = P::sleep_until(next) => break,
                () = appliance.room.is_doubted.notified(), if capacity.is_some() => break,
                Ok(()) = leader.changed() => {}
            }
        }
    }
}

/// The pause after a measurement that has succeeded.
fn interval(is_thin: bool, took: Duration) -> Duration {
    if is_thin {
        (took * INTERVAL_PER_DURATION).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL)
    } else {
        LONGEST_INTERVAL
    }
}

fn created_bytes(ledger: &State, name: &ApplianceName) -> u128 {
    let pending = ledger
        .volumes()
        .unsettled()
        .filter(|volume| volume.appliance == *name && matches!(volume.phase, VolumePhase::Creating { .. }));
    ledger.volumes().totals(name).bytes
        - pending.map(|volume| u128::from(volume.assigned_bytes())).sum::<u128>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_answers_quickly_is_measured_often() {
        for (is_thin, took_ms, seconds) in [(true, 1, 3), (true, 100, 10), (true, 5_000, 30), (false, 1, 30)]
        {
            assert_eq!(interval(is_thin, Duration::from_millis(took_ms)), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn a_slow_measurement_stands_in_for_new_ones_until_it_is_doubted() {
        let room = Room::default();
        for (took, is_slow) in [(SLOW / 2, false), (SLOW, true)] {
            *room.last() = Some(Measurement { free_bytes: 1, volume_bytes: 0, took });
            assert_eq!(room.is_slow(), is_slow);
        }
        room.doubt();
        assert!(!room.is_slow());
    }
}
