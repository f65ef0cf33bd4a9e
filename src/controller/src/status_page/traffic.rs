//! The I/O of the busiest volumes over the last minutes. Only the leader has it, in memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use proto::operator::v1;
use serde::Serialize;

use crate::operator::view::Named;

/// Time between two readings of the nodes' counters.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVALS: usize = 60;
/// Each interval keeps the rates of this many volumes, the busiest ones.
const MAX_KEPT_VOLUMES: usize = 100;
const MAX_SHOWN_VOLUMES: usize = 6;

#[derive(Default)]
pub(super) struct Traffic {
    last_reading: v1::ListIoReply,
    /// The rates by volume ID, oldest first.
    intervals: VecDeque<BTreeMap<String, Rate>>,
}

/// For each second.
#[derive(Debug, Clone, Copy, Default, Serialize)]
struct Rate {
    read_bytes: f64,
    written_bytes: f64,
    operations: f64,
}

#[derive(Serialize)]
pub(super) struct Busiest {
    interval_seconds: u64,
    max_intervals: usize,
    /// The volumes of these nodes are missing in the last interval.
    silent_node_count: usize,
    pub(super) volumes: Vec<Series>,
}

#[derive(Serialize)]
pub(super) struct Series {
    volume_id: String,
    names: Option<v1::Names>,
    /// Oldest first; `None` where the rate is unknown, or was not kept.
    per_second: Vec<Option<Rate>>,
}

impl Named for Series {
    fn parts(&mut self) -> (&str, &mut Option<v1::Names>) {
        (&self.volume_id, &mut self.names)
    }
}

impl Traffic {
    pub(super) fn add(&mut self, reading: v1::ListIoReply) {
        let mut rates = Vec::from_iter(rates_between(&self.last_reading, &reading));
        rates.sort_by_key(|(_, rate)| Reverse(rate.bytes()));
        if self.intervals.len() == MAX_INTERVALS {
            self.intervals.pop_front();
        }
        self.intervals.push_back(rates.into_iter().take(MAX_KEPT_VOLUMES).collect());
        self.last_reading = reading;
    }

    /// The volumes with the most bytes in all intervals.
    pub(super) fn busiest(&self) -> Busiest {
        let mut totals: BTreeMap<&str, u128> = BTreeMap::new();
        for (id, rate) in self.intervals.iter().flatten() {
            *totals.entry(id.as_str()).or_default() += u128::from(rate.bytes());
        }
        let mut totals = Vec::from_iter(totals.into_iter().filter(|(_, bytes)| *bytes > 0));
        totals.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let volumes = totals.into_iter().take(MAX_SHOWN_VOLUMES).map(|(id, _)| Series {
            volume_id: id.to_owned(),
            names: None,
            per_second: self.intervals.iter().map(|rates| rates.get(id).copied()).collect(),
        });
        Busiest {
            interval_seconds: INTERVAL.as_secs(),
            max_intervals: MAX_INTERVALS,
            silent_node_count: self.last_reading.silent_node_ids.len(),
            volumes: volumes.collect(),
        }
    }
}

/// A migrating volume has the sum of both nodes.
fn rates_between(before: &v1::ListIoReply, after: &v1::ListIoReply) -> BTreeMap<String, Rate> {
    let earlier: BTreeMap<_, _> =
        before.volumes.iter().map(|io| ((&io.volume_id, &io.node_id), io)).collect();
    let mut rates: BTreeMap<String, Rate> = BTreeMap::new();
    for now in &after.volumes {
        let then = earlier.get(&(&now.volume_id, &now.node_id));
        let Some(rate) = then.and_then(|then| Rate::between(then, now)) else { continue };
        let sum = rates.entry(now.volume_id.clone()).or_default();
        sum.read_bytes += rate.read_bytes;
        sum.written_bytes += rate.written_bytes;
        sum.operations += rate.operations;
    }
    rates
}

impl Rate {
    /// `None` if the counters have started again, as after a new connection.
    fn between(then: &v1::VolumeIo, now: &v1::VolumeIo) -> Option<Self> {
        let elapsed_ns = now.since_boot_ns.checked_sub(then.since_boot_ns).filter(|ns| *ns > 0)?;
        let seconds = Duration::from_nanos(elapsed_ns).as_secs_f64();
        let rate = |old: u64, new: u64| new.checked_sub(old).map(|count| (count as f64 / seconds).round());
        Some(Self {
            read_bytes: rate(then.read?.bytes, now.read?.bytes)?,
            written_bytes: rate(then.written?.bytes, now.written?.bytes)?,
            operations: rate(then.read?.operations, now.read?.operations)?
                + rate(then.written?.operations, now.written?.operations)?,
        })
    }

    fn bytes(self) -> u64 {
        (self.read_bytes + self.written_bytes) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn io(volume: &str, node: &str, at_seconds: u64, bytes: u64) -> v1::VolumeIo {
        v1::VolumeIo {
            volume_id: volume.to_owned(),
            names: None,
            node_id: node.to_owned(),
            since_boot_ns: at_seconds * 1_000_000_000,
            read: Some(v1::IoCounters { bytes, ..Default::default() }),
            written: Some(v1::IoCounters::default()),
            ..Default::default()
        }
    }

    #[test]
    fn nodes_are_added_up_and_a_reset_or_a_missing_answer_is_a_gap() {
        let mut traffic = Traffic::default();
        for volumes in [
            vec![io("disk", "a", 0, 0), io("disk", "b", 70, 0)],
            vec![io("disk", "a", 5, 50), io("disk", "b", 75, 100)],
            vec![io("disk", "b", 80, 7)],
            vec![io("disk", "b", 85, 7)],
            vec![],
        ] {
            traffic.add(v1::ListIoReply { volumes, ..Default::default() });
        }
        let busiest = traffic.busiest();
        let bytes = Vec::from_iter(busiest.volumes[0].per_second.iter().map(|rate| rate.map(Rate::bytes)));
        assert_eq!(bytes, [None, Some(30), None, Some(0), None]);
    }

    #[test]
    fn the_history_of_many_volumes_is_bounded_and_has_the_busiest() {
        let mut traffic = Traffic::default();
        for second in 0..70_u64 {
            let volumes =
                (0..3_000_u64).map(|rate| io(&rate.to_string(), "a", second, rate * second)).collect();
            traffic.add(v1::ListIoReply { volumes, ..Default::default() });
        }
        assert_eq!(traffic.intervals.iter().flatten().count(), MAX_INTERVALS * MAX_KEPT_VOLUMES);
        let shown = traffic.busiest().volumes;
        assert_eq!((shown.len(), shown[0].volume_id.as_str()), (MAX_SHOWN_VOLUMES, "2999"));
    }
}
