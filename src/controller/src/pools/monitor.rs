//! The health and the free space of an appliance. Each replica measures them in the background, so a request never waits for an
//! appliance that it does not choose. Between two measurements, the ledger says what was added or removed.
//!
//! A Linux server reports its space only while its disk completes writes, so the measurement is also the check of its health.
//!
//! There is one measurement at a time, which runs to its end. A server before 0.4.0 goes on with a request that its client has
//! dropped, and its cuts would wait for callers who ask faster than it answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backend::{BackendError, Capacity, TrashTotals};
use futures::channel::oneshot;
use parking_lot::Mutex;
use replica::Replica;
use state_machine::{ApplianceName, State, VolumePhase};
use tokio::sync::{Notify, watch};

use super::Appliance;

/// Time between two measurements of a Linux server that answers quickly.
const SHORTEST_INTERVAL: Duration = Duration::from_secs(3);
/// The same for RouterOS, and for a slow server.
const LONGEST_INTERVAL: Duration = Duration::from_secs(30);
/// The interval in multiples of a measurement's duration: a server before 0.4.0 reads its whole pool, and its changes wait.
const INTERVAL_PER_DURATION: u32 = 100;
/// A measurement that succeeds after this long also answers those who have asked meanwhile, and `GetCapacity` causes none of its own.
const SLOW: Duration = Duration::from_secs(1);
/// The shortest pause after a failure.
const RETRY: Duration = Duration::from_secs(2);

type Answer = Result<Capacity, BackendError>;

#[derive(Debug, Clone, Copy)]
struct Measurement {
    capacity: Capacity,
    /// The sizes of the ledger's volumes that this figure has taken into account.
    volume_bytes: u128,
    took: Duration,
    is_doubted: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// `None` while the appliance is not known to answer.
    last: Mutex<Option<Measurement>>,
    is_doubted: Notify,
    /// Who waits for the next measurement.
    waiting: Mutex<Vec<oneshot::Sender<Answer>>>,
    is_asked: Notify,
    has_measured: AtomicBool,
    has_stopped: AtomicBool,
    /// Whether the last measurement found the appliance unavailable.
    is_failing: watch::Sender<bool>,
}

/// Sends the callers away when it is dropped, so that they do not delay a shutdown.
struct Running<'a>(&'a Monitor);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.has_stopped.store(true, Ordering::Relaxed);
        self.0.waiting.lock().clear();
    }
}

impl Monitor {
    /// The result of the last measurement.
    pub(crate) fn capacity(&self) -> Option<Capacity> {
        self.last.lock().map(|last| last.capacity)
    }

    /// The result of a new one.
    pub(crate) async fn measure_now(&self) -> Answer {
        let (sender, answer) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            waiting.retain(|other| !other.is_canceled());
            if !self.has_stopped.load(Ordering::Relaxed) {
                waiting.push(sender);
            }
        }
        self.is_asked.notify_one();
        answer.await.unwrap_or_else(|_| Err(BackendError::unavailable("this controller is shutting down")))
    }

    /// A creation has failed there. The space is unknown until the next measurement, which begins now.
    pub(crate) fn doubt(&self) {
        self.last.lock().iter_mut().for_each(|last| last.is_doubted = true);
        self.is_doubted.notify_one();
    }

    fn trusted(&self) -> Option<Measurement> {
        self.last.lock().filter(|last| !last.is_doubted)
    }

    /// Whether the space is unknown only until the running measurement ends.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.has_measured.load(Ordering::Relaxed) || self.last.lock().is_some_and(|last| last.is_doubted)
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.trusted().is_some_and(|last| last.took >= SLOW)
    }

    /// Changes when the appliance becomes unavailable, and when it is available again.
    pub(crate) fn watch_health(&self) -> watch::Receiver<bool> {
        self.is_failing.subscribe()
    }

    /// Makes one measurement, and answers those who wait for it. Returns it with its duration.
    async fn measure(
        &self,
        counted_bytes: impl FnOnce(Capacity) -> u128,
        read: impl Future<Output = Answer>,
    ) -> (Answer, Duration) {
        let (mut waiting, began) = (std::mem::take(&mut *self.waiting.lock()), tasks::now());
        let answer = read.await;
        let took = tasks::since(began);
        let measurement = answer.as_ref().ok().map(|&capacity| Measurement {
            capacity,
            volume_bytes: counted_bytes(capacity),
            took,
            is_doubted: false,
        });
        *self.last.lock() = measurement;
        self.has_measured.store(true, Ordering::Relaxed);
        if took >= SLOW && answer.is_ok() {
            waiting.append(&mut self.waiting.lock());
        }
        // Fails for a caller that has left.
        waiting.into_iter().for_each(|caller| drop(caller.send(answer.clone())));
        (answer, took)
    }

    async fn until_asked(&self) {
        while self.waiting.lock().is_empty() {
            self.is_asked.notified().await;
        }
    }
}

impl Appliance {
    /// The last measurement, with the volumes that the ledger has gained or lost since.
    pub(crate) fn capacity(&self, ledger: &State) -> Option<Capacity> {
        let Measurement { capacity, volume_bytes: then, .. } = self.monitor.trusted()?;
        let now = ledger.volumes().totals(&self.name).bytes;
        let change = u64::try_from(now.abs_diff(then)).unwrap_or(u64::MAX);
        Some(if now >= then {
            capacity.less(change)
        } else {
            // Their data may be in the trash now, so their room is not beside it.
            let trash = capacity
                .trash
                .map(|trash| TrashTotals { bytes: trash.bytes.saturating_add(change), ..trash });
            Capacity { free_bytes: capacity.free_bytes.saturating_add(change), trash, ..capacity }
        })
    }

    fn report_health(&self, answer: &Answer) {
        let is_failing = matches!(answer, Err(BackendError::Unavailable { .. }));
        self.metrics.measured(!is_failing);
        let is_news = self
            .monitor
            .is_failing
            .send_if_modified(|known| std::mem::replace(known, is_failing) != is_failing);
        match answer {
            Err(error) if is_news => {
                tracing::warn!(appliance = %self.name, %error, "cannot measure the pool")
            }
            Err(error) => tracing::debug!(appliance = %self.name, %error, "cannot measure the pool"),
            Ok(_) => {}
        }
    }
}

/// Never returns. Unless it `is_regular`, the appliance is measured only for a caller, and that says nothing about its health.
pub(crate) async fn run(replica: Replica, appliance: Arc<Appliance>, is_regular: bool) {
    let (monitor, backend) = (&appliance.monitor, appliance.backend());
    let _until_dropped = Running(monitor);
    let mut surplus = Surplus::default();
    loop {
        if !is_regular {
            monitor.until_asked().await;
        }
        let sizes = || replica.read_local(|ledger| Sizes::of(ledger, &appliance.name));
        let before = sizes();
        let counted = |found: Capacity| surplus.counted_bytes(before, found.volume_bytes, sizes());
        let read = async {
            let capacity = backend.volumes.capacity(&appliance.defaults.volume_path);
            futures::join!(appliance.check_age(), capacity).1
        };
        let (answer, took) = monitor.measure(counted, read).await;
        if !is_regular {
            continue;
        }
        appliance.report_health(&answer);
        if let Ok(capacity) = &answer {
            appliance.refresh_early_removals(capacity.trash.unwrap_or_default()).await;
        }
        tokio::select! {
            biased;
            () = tasks::sleep(pause(backend.is_thin, &answer, took)) => {}
            () = monitor.is_doubted.notified(), if answer.is_ok() => {}
            () = monitor.until_asked() => {}
        }
    }
}

fn pause(is_thin: bool, answer: &Answer, took: Duration) -> Duration {
    match answer {
        Ok(_) if is_thin => (took * INTERVAL_PER_DURATION).clamp(SHORTEST_INTERVAL, LONGEST_INTERVAL),
        Ok(_) => LONGEST_INTERVAL,
        Err(_) => RETRY.max(took),
    }
}

/// The sums of the sizes of an appliance's volumes in the ledger.
#[derive(Debug, Clone, Copy, Default)]
struct Sizes {
    all: u128,
    creating: u128,
    /// Of those, the preallocations that have had an attempt.
    preallocating: u128,
    deleting: u128,
}

impl Sizes {
    fn of(ledger: &State, name: &ApplianceName) -> Self {
        let mut sizes = Self { all: ledger.volumes().totals(name).bytes, ..Self::default() };
        for volume in ledger.volumes().unsettled().filter(|volume| volume.appliance == *name) {
            let bytes = u128::from(volume.assigned_bytes());
            match volume.phase {
                VolumePhase::Creating { slot_was_free } => {
                    sizes.creating += bytes;
                    if slot_was_free && volume.parameters.is_preallocated && volume.problem.is_some() {
                        sizes.preallocating += bytes;
                    }
                }
                VolumePhase::Deleting => sizes.deleting += bytes,
                VolumePhase::Ready | VolumePhase::Expanding { .. } | VolumePhase::Replacing { .. } => {}
            }
        }
        sizes
    }

    fn settled(self) -> u128 {
        self.all - self.creating - self.deleting
    }
}

/// By how much the server's sum exceeded the ledger's when no creation or deletion last ran: orphans and growths, less lost files.
#[derive(Debug, Default)]
struct Surplus(i128);

impl Surplus {
    /// How much of the ledger's volumes a measurement has seen. The server's sum tells how far the running operations had come.
    fn counted_bytes(&mut self, before: Sizes, on_server: Option<u64>, after: Sizes) -> u128 {
        let Some(bytes) = on_server else { return before.all - before.creating + before.preallocating };
        let (least, most) = (before.settled().min(after.settled()), before.all.max(after.all));
        if least == most {
            self.0 = i128::from(bytes).saturating_sub_unsigned(most);
        }
        u128::from(bytes).saturating_sub_signed(self.0).clamp(least, most)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::ready;

    use super::*;

    fn with_free(free_bytes: u64) -> Capacity {
        Capacity::allocated(9, free_bytes)
    }

    #[test]
    fn a_volume_that_is_being_created_counts_once_and_orphans_and_lost_files_change_nothing() {
        let sizes = Sizes { all: 100, creating: 40, preallocating: 30, deleting: 10 };
        for (on_server, counted) in
            [(Some(60), 60), (Some(100), 100), (Some(500), 100), (Some(0), 50), (None, 90)]
        {
            assert_eq!(Surplus::default().counted_bytes(sizes, on_server, sizes), counted, "{on_server:?}");
        }
        let (mut surplus, quiet) = (Surplus::default(), Sizes { all: 60, ..Sizes::default() });
        assert_eq!(surplus.counted_bytes(quiet, Some(560), quiet), 60);
        assert_eq!(surplus.counted_bytes(sizes, Some(570), sizes), 70);
    }

    #[test]
    fn only_a_server_that_answers_quickly_is_measured_often() {
        for (is_thin, took_ms, seconds) in [(true, 1, 3), (true, 100, 10), (true, 5_000, 30), (false, 1, 30)]
        {
            let found = pause(is_thin, &Ok(with_free(1)), Duration::from_millis(took_ms));
            assert_eq!(found, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn a_slow_measurement_stands_in_for_new_ones_until_it_is_doubted() {
        let monitor = Monitor::default();
        for (took, is_slow) in [(SLOW / 2, false), (SLOW, true)] {
            *monitor.last.lock() =
                Some(Measurement { capacity: with_free(1), volume_bytes: 0, took, is_doubted: false });
            assert_eq!(monitor.is_slow(), is_slow);
        }
        monitor.doubt();
        assert!(!monitor.is_slow());
    }

    #[test]
    fn callers_share_a_measurement_that_has_begun_after_their_questions() {
        let monitor = Monitor::default();
        let [mut first, mut second, mut late] = [(); 3].map(|()| monitor.measure_now().boxed());
        assert_eq!([(&mut first).now_or_never(), (&mut second).now_or_never()], [None, None]);
        let read = async {
            assert_eq!((&mut late).now_or_never(), None);
            Ok(with_free(1))
        };
        let (_, took) = monitor.measure(|_| 0, read).now_or_never().unwrap();
        assert_eq!(
            [first, second].map(FutureExt::now_or_never),
            [Some(Ok(with_free(1))), Some(Ok(with_free(1)))]
        );
        drop(monitor.measure(|_| 0, ready(Ok(with_free(2)))).now_or_never());
        assert_eq!(late.now_or_never(), Some(Ok(with_free(if took < SLOW { 2 } else { 1 }))));
    }
}
