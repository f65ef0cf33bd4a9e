//! Notices volumes whose I/O makes no progress, for their condition and for the leader.
//!
//! The kernel adds a request's time to the counters when the request completes. While all requests complete, that time divided by
//! the elapsed time is the mean number of open requests: the load. A request that does not complete is open at each look, but is
//! missing in the load. So it also shows while others pass through other queues, and the fewer those are, the sooner.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use proto::node::v1;
use types::{NodeId, VolumeId};

use crate::fabric::Fabric;
use crate::monitoring::volume_io::{self, VolumeIo};

/// The pauses vary, so that a guest's periodic bursts do not meet each look.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
const SHORTEST_STALL: Duration = Duration::from_secs(60);
/// About an hour. That shows one stuck request beside 20 that complete.
const MAX_LOOKS: usize = 480;
/// Without a stuck request, a look finds `n` open ones with a chance of at most `load / n`. Below this, a series is no coincidence.
const CHANCE: f64 = 1e-9;

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    volumes: BTreeMap<VolumeId, Watched>,
    sources: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct Watched {
    is_live: bool,
    total_ms: u64,
    /// Since the last look that found the volume idle, the newest first.
    looks: VecDeque<Look>,
    is_stalled: bool,
}

#[derive(Debug)]
struct Look {
    at: Duration,
    open: u64,
    /// The time of the requests that have completed since the look before.
    completed: Duration,
}

impl Watched {
    fn note(&mut self, at: Duration, is_live: bool, io: VolumeIo) {
        let look = if is_live {
            let completed = Duration::from_millis(io.total_ms.abs_diff(self.total_ms));
            Look { at, open: io.in_flight, completed }
        } else {
            // The requests that wait for a reconnect are in no counter.
            Look { at, open: 1, completed: Duration::ZERO }
        };
        if look.open == 0 {
            self.looks = VecDeque::new();
        } else {
            self.looks.truncate(MAX_LOOKS - 1);
            self.looks.push_front(look);
        }
        self.is_live = is_live;
        self.total_ms = io.total_ms;
        self.is_stalled = self.has_stuck_request(at);
    }

    /// Whether, from any earlier look on, too many requests were open for the load.
    fn has_stuck_request(&self, now: Duration) -> bool {
        let is_old = |look: &Look| now.saturating_sub(look.at) >= SHORTEST_STALL;
        let Some(minute_ago) = self.looks.iter().find(|look| is_old(look)) else { return false };
        let mut count = 0.0;
        let mut log_open = 0.0;
        let mut completed = Duration::ZERO;
        for (look, earlier) in self.looks.iter().zip(self.looks.iter().skip(1)) {
            count += 1.0;
            // Requests that have piled up in the last minute are no stall yet.
            let open = if is_old(look) { look.open } else { look.open.min(minute_ago.open) };
            log_open += (open as f64).ln();
            completed = completed.saturating_add(look.completed);
            let elapsed = now.saturating_sub(earlier.at);
            let log_chance = count * completed.div_duration_f64(elapsed).ln() - log_open;
            if is_old(earlier) && log_chance < CHANCE.ln() {
                return true;
            }
        }
        false
    }
}

impl Progress {
    /// Runs for ever.
    pub(crate) async fn watch(&self, fabric: &dyn Fabric, node: &NodeId) {
        loop {
            self.look(fabric, node).await;
            tasks::sleep(tasks::randomly_shortened(LONGEST_PAUSE)).await;
        }
    }

    async fn look(&self, fabric: &dyn Fabric, node: &NodeId) {
        let Ok(connections) = fabric.connections().await else { return };
        let Ok(sources) = fabric.source_addresses(node) else { return };
        let counters = volume_io::of_connections(fabric, &connections);
        let now = tasks::since_boot();
        let mut seen = self.0.lock();
        let mut volumes = BTreeMap::new();
        for connection in connections.volumes {
            let volume = connection.volume;
            let mut watched = seen.volumes.remove(&volume).unwrap_or_default();
            let was_stalled = watched.is_stalled;
            watched.note(now, connection.live, counters.get(&volume).copied().unwrap_or_default());
            match (was_stalled, watched.is_stalled) {
                (false, true) => tracing::warn!(%volume, state = connection.state, "I/O has stalled"),
                (true, false) => tracing::info!(%volume, "I/O has resumed"),
                _ => {}
            }
            volumes.insert(volume, watched);
        }
        *seen = Seen { volumes, sources };
    }

    pub(crate) fn is_stalled(&self, volume: &VolumeId) -> bool {
        self.0.lock().volumes.get(volume).is_some_and(|watched| watched.is_stalled)
    }

    pub(crate) fn to_message(&self) -> v1::Paths {
        let seen = self.0.lock();
        let select = |holds: fn(&Watched) -> bool| {
            seen.volumes.iter().filter(|(_, one)| holds(one)).map(|(volume, _)| volume.to_string()).collect()
        };
        v1::Paths {
            live_volume_ids: select(|one| one.is_live),
            lost_volume_ids: select(|one| !one.is_live),
            stalled_volume_ids: select(|one| one.is_stalled),
            sources: seen.sources.iter().cloned().collect(),
            open_port: String::new(),
            lacks: String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The open requests at the look with this number, and the milliseconds of those that have completed since the last one.
    type Load = fn(u64) -> (u64, u64);

    /// Looks every 10 s for a day. Returns the second of the first stall, which has to end with the request.
    fn first_stall(is_live: bool, load: Load) -> Option<u64> {
        let mut watched = Watched::default();
        let mut io = VolumeIo::default();
        for look in 0..8_640 {
            let (open, completed_ms) = load(look);
            let second = look * 10;
            io.in_flight = open;
            io.total_ms += completed_ms;
            watched.note(Duration::from_secs(second), is_live, io);
            if watched.is_stalled {
                io.total_ms += completed_ms + (second + 10) * 1_000;
                watched.note(Duration::from_secs(second + 10), true, io);
                assert!(!watched.is_stalled);
                return Some(second);
            }
        }
        None
    }

    #[test]
    fn a_request_that_does_not_complete_is_a_stall_also_beside_others() {
        let cases: [(&str, Load, u64); 4] = [
            ("hung", |_| (1, 0), 60),
            ("another queue completes a little", |_| (1, 50), 60),
            ("another queue has a steady writer", |_| (2, 10_000), 300),
            ("another queue has eight", |_| (9, 80_000), 1_760),
        ];
        for (case, load, second) in cases {
            assert_eq!(first_stall(true, load), Some(second), "{case}");
        }
        assert_eq!(first_stall(false, |_| (0, 0)), Some(60), "reconnecting");
    }

    #[test]
    fn a_busy_or_slow_volume_has_no_stall() {
        let cases: [(&str, Load); 6] = [
            ("idle", |_| (0, 0)),
            ("busy", |_| (32, 320_000)),
            ("a steady writer, and takeovers of 40 s", |look| match look % 100 {
                95..99 => (128, 0),
                99 => (1, 128 * 40_000),
                _ => (1, 10_000),
            }),
            ("one long trim after the other", |look| (1, if look % 5 == 0 { 50_000 } else { 0 })),
            ("deep for nine tenths of the time", |look| (if look % 10 == 0 { 1 } else { 32 }, 289_000)),
            ("short bursts, of which five looks in a row meet one", |look| (32 * (look % 6).min(1), 3_200)),
        ];
        for (case, load) in cases {
            assert_eq!(first_stall(true, load), None, "{case}");
        }
    }
}
