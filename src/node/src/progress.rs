//! Notices volumes whose I/O makes no progress, for their condition and for the leader.
//!
//! The kernel adds a request's time to the counters when the request completes. So a device that has open requests at each look,
//! and gains hardly any time, has one that does not complete. That also shows while a few others pass through other queues.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use proto::node::v1;
use state_machine::{NodeId, VolumeId};

use crate::fabric::Fabric;
use crate::volume_io::{self, VolumeIo};

const INTERVAL: Duration = Duration::from_secs(10);
/// So many intervals in a row without progress are a stall.
const STALL_INTERVALS: u32 = 6;
/// A device that is busy for less of an interval is very unlikely to be busy at so many looks by chance.
const MIN_PROGRESS_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    volumes: BTreeMap<VolumeId, Watched>,
    sources: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Watched {
    is_live: bool,
    io: VolumeIo,
    intervals_waited: u32,
}

impl Watched {
    fn next(self, is_live: bool, io: VolumeIo) -> Self {
        let is_stuck = io.in_flight > 0 && io.total_ms.abs_diff(self.io.total_ms) < MIN_PROGRESS_MS;
        // The requests that wait for a reconnect are in no counter.
        let intervals_waited = if is_stuck || !is_live { self.intervals_waited.saturating_add(1) } else { 0 };
        Self { is_live, io, intervals_waited }
    }

    fn is_stalled(&self) -> bool {
        self.intervals_waited > STALL_INTERVALS
    }
}

impl Progress {
    /// Runs for ever.
    pub(crate) async fn watch(&self, fabric: &dyn Fabric, node: &NodeId) {
        loop {
            self.look(fabric, node).await;
            tasks::sleep(INTERVAL).await;
        }
    }

    async fn look(&self, fabric: &dyn Fabric, node: &NodeId) {
        let Ok(connections) = fabric.connections().await else { return };
        let Ok(sources) = fabric.source_addresses(node) else { return };
        let counters = volume_io::of_connections(fabric, &connections);
        let mut seen = self.0.lock();
        let mut volumes = BTreeMap::new();
        for connection in connections.volumes {
            let volume = connection.volume;
            let before = seen.volumes.get(&volume).copied().unwrap_or_default();
            let now = before.next(connection.live, counters.get(&volume).copied().unwrap_or_default());
            match (before.is_stalled(), now.is_stalled()) {
                (false, true) => tracing::warn!(%volume, state = connection.state, "I/O has stalled"),
                (true, false) => tracing::info!(%volume, "I/O has resumed"),
                _ => {}
            }
            volumes.insert(volume, now);
        }
        *seen = Seen { volumes, sources };
    }

    pub(crate) fn is_stalled(&self, volume: &VolumeId) -> bool {
        self.0.lock().volumes.get(volume).is_some_and(Watched::is_stalled)
    }

    pub(crate) fn to_message(&self) -> v1::Paths {
        let seen = self.0.lock();
        let select = |holds: fn(&Watched) -> bool| {
            seen.volumes.iter().filter(|(_, one)| holds(one)).map(|(volume, _)| volume.to_string()).collect()
        };
        v1::Paths {
            live_volume_ids: select(|one| one.is_live),
            lost_volume_ids: select(|one| !one.is_live),
            stalled_volume_ids: select(Watched::is_stalled),
            sources: seen.sources.iter().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_without_progress_is_a_stall_until_io_goes_on() {
        for (case, is_live, in_flight, completed_ms, stalls) in [
            ("idle", true, 0, 0, false),
            ("busy", true, 32, 320_000, false),
            ("a long trim", true, 1, 10_000, false),
            ("hung", true, 1, 0, true),
            ("one queue is lost, and another completes a little", true, 1, 50, true),
            ("reconnecting", false, 0, 0, true),
        ] {
            let mut watched = Watched::default();
            for look in 0..=6 {
                assert!(!watched.is_stalled(), "{case}: too early");
                let stat = format!("0 0 0 0 0 0 0 0 {in_flight} 0 {}", look * completed_ms);
                watched = watched.next(is_live, VolumeIo::parse(&stat).unwrap());
            }
            assert_eq!(watched.is_stalled(), stalls, "{case}");
            assert!(!watched.next(true, VolumeIo::default()).is_stalled(), "{case}");
        }
    }
}
