//! What the seeds have covered.

use std::collections::BTreeMap;
use std::fmt;

use crate::faults::FAULTS;
use crate::world::SECOND;

/// What has to occur besides each fault: each change of the record, and what the faults lead to.
const EXPECTED: [&str; 19] = [
    "BeginAdoption",
    "Adopt",
    "GoAlone",
    "AdmitStandby",
    "Mirror",
    "ConfirmStandby",
    "BeginSwitchOver",
    "BeginTakeover",
    "Promote",
    "Force",
    "cached writes lost",
    "fault between two steps",
    "flush stuck",
    "full resynchronization",
    "late order",
    "partial resynchronization",
    "reconnection without a copy",
    "reset for a stuck flush",
    "stale proposal refused",
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Statistics {
    pub(crate) seeds: u64,
    pub(crate) ticks: u64,
    pub(crate) writes: u64,
    events: BTreeMap<&'static str, u64>,
}

impl Statistics {
    pub(crate) fn add(&mut self, event: &'static str, count: u64) {
        *self.events.entry(event).or_default() += count;
    }

    pub fn merge(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.ticks += other.ticks;
        self.writes += other.writes;
        other.events.iter().for_each(|(event, count)| self.add(event, *count));
    }

    /// Whole simulated hours.
    pub fn hours(&self) -> u64 {
        self.ticks / (3600 * SECOND)
    }

    /// The faults and events that never occurred.
    pub fn uncovered(&self) -> Vec<&'static str> {
        let all = FAULTS.iter().map(|(_, name, _)| *name).chain(EXPECTED);
        all.filter(|event| !self.events.contains_key(event)).collect()
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|(event, count)| writeln!(f, "{count:>10}  {event}"))?;
        let faults: u64 = FAULTS.iter().filter_map(|(_, name, _)| self.events.get(name)).sum();
        let (seeds, hours, writes) = (self.seeds, self.hours(), self.writes);
        write!(
            f,
            "{seeds} seeds, {hours} hours simulated, {faults} faults and requests, {writes} acknowledged writes"
        )
    }
}
