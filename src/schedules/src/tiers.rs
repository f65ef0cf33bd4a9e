//! Hours, days and weeks, and the snapshots that they keep. All times are in seconds since 1970.
//!
//! A run takes one snapshot, however many periods begin with it. A tier keeps the first snapshot of each of its last periods that
//! have one. So a missed run is made up for by the next one, and time alone expires nothing.

use std::collections::{BTreeMap, BTreeSet};

const PERIODS_SECONDS: [i64; 3] = [3_600, 86_400, 7 * 86_400];
/// Periods begin this much before their runs, because the node's clock may be behind the one that starts the Job.
const EARLY_SECONDS: i64 = 300;

#[derive(Debug, Clone)]
pub(crate) struct Tiers {
    /// The length of a period, and how many are kept; the shortest first.
    kept: Vec<(i64, usize)>,
    /// A time at which an hour, a day and a week begin.
    origin: i64,
}

impl Tiers {
    /// `kept` has the numbers of hours, days and weeks.
    pub(crate) fn new(kept: [Option<u16>; 3], first_run: i64) -> Self {
        let tier = |(period, count): (i64, Option<u16>)| Some((period, usize::from(count?)));
        let kept = PERIODS_SECONDS.into_iter().zip(kept).filter_map(tier).collect();
        Self { kept, origin: first_run - EARLY_SECONDS }
    }

    fn number(&self, period: i64, time: i64) -> i64 {
        (time - self.origin).div_euclid(period)
    }

    /// Whether a snapshot from this time makes one at `now` unnecessary.
    pub(crate) fn is_current(&self, taken: i64, now: i64) -> bool {
        self.kept.iter().all(|(period, _)| self.number(*period, taken) == self.number(*period, now))
    }

    /// The number of the run's period at this time.
    pub(crate) fn run_number(&self, time: i64) -> i64 {
        self.kept.first().map_or(0, |(period, _)| self.number(*period, time))
    }

    /// How far back the longest tier reaches.
    pub(crate) fn span_seconds(&self) -> i64 {
        self.kept.iter().map(|(period, count)| period * *count as i64).max().unwrap_or_default()
    }

    /// Which of these snapshots stay. The newest always does.
    pub(crate) fn keep(&self, taken: &BTreeSet<i64>) -> BTreeSet<i64> {
        let mut keep = BTreeSet::from_iter(taken.last().copied());
        for (period, count) in &self.kept {
            let mut firsts = BTreeMap::new();
            for time in taken {
                firsts.entry(self.number(*period, *time)).or_insert(*time);
            }
            keep.extend(firsts.into_values().rev().take(*count));
        }
        keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600;
    const DAY: i64 = 24 * HOUR;

    /// Expires after each run, as a schedule does.
    fn after(tiers: &Tiers, runs: impl IntoIterator<Item = i64>) -> Vec<i64> {
        let add = |mut taken: BTreeSet<i64>, run| {
            taken.insert(run);
            tiers.keep(&taken)
        };
        runs.into_iter().fold(BTreeSet::new(), add).into_iter().collect()
    }

    #[test]
    fn a_year_of_hourly_runs_leaves_the_last_hours_days_and_weeks() {
        let tiers = Tiers::new([Some(3), Some(2), Some(2)], 0);
        let kept = after(&tiers, (0..=366 * 24 + 5).map(|hour| hour * HOUR));
        let hours = [3, 4, 5].map(|hour| 366 * DAY + hour * HOUR);
        assert_eq!(kept, [&[357 * DAY, 364 * DAY, 365 * DAY, 366 * DAY][..], &hours].concat());
    }

    #[test]
    fn a_late_run_stands_for_its_day_and_a_pause_expires_nothing() {
        let tiers = Tiers::new([Some(1), Some(3), None], 0);
        let runs = [0, HOUR, DAY + 7 * HOUR, DAY + 8 * HOUR, 90 * DAY];
        assert_eq!(after(&tiers, runs), [0, DAY + 7 * HOUR, 90 * DAY]);
    }

    #[test]
    fn the_newest_stays_also_if_it_is_not_the_first_of_its_period() {
        assert_eq!(after(&Tiers::new([None, Some(1), None], 0), [0, HOUR, 2 * HOUR]), [0, 2 * HOUR]);
    }

    #[test]
    fn a_run_on_a_node_whose_clock_is_behind_is_in_the_new_period() {
        let tiers = Tiers::new([None, Some(7), Some(1)], 2 * HOUR);
        assert!(tiers.is_current(2 * HOUR, DAY + HOUR));
        assert!(!tiers.is_current(2 * HOUR, DAY + 2 * HOUR - 60));
    }
}
