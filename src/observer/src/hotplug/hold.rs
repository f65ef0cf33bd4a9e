//! How long the deletion of an attachment pod has been denied.
//!
//! The first denial is written to the pod, so that all replicas count from the same moment. The annotation
//! outlives its hold: KubeVirt gives up a deletion if the pod is needed again, and may retry it much later.
//! So an annotation counts only while it can belong to the current deletion:
//!
//! - It is ignored once it is [`FORMER_HOLD_AFTER`] older than the longest hold.
//! - KubeVirt creates a new attachment pod for each change of the VM's volumes. If a sibling was created
//!   after the annotation was written (with [`CLOCK_TOLERANCE`] for different clocks), this is another
//!   deletion, and a new hold starts.
//!
//! A user who keeps changing the VM's volumes could start new holds for ever. So the annotations also have
//! the start of the series: after [`MAX_HOLDS_IN_SERIES`] times the longest hold, the deletion is allowed and
//! no new hold starts.

use std::time::{Duration, SystemTime};

use super::verdict::Settings;
use crate::facts::hotplug::{Facts, HoldTimes};

/// How far a time that another machine wrote may lie in the future. Beyond that the time is invalid, and the
/// hold counts as expired.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// A hold that ended this long ago is a former one, and the next denial starts a new hold. KubeVirt retries a
/// deletion at least every 17 minutes, so it has given up that one.
pub const FORMER_HOLD_AFTER: Duration = Duration::from_secs(1_800);

/// The longest series of holds of one pod, as a multiple of the longest hold.
pub const MAX_HOLDS_IN_SERIES: u32 = 4;

/// The hold that a decision belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CurrentHold {
    pub(super) times: HoldTimes,
    /// The hold starts with this decision, if that is a denial.
    pub(super) is_new: bool,
}

impl CurrentHold {
    pub(super) fn of(facts: &Facts, now: SystemTime, settings: &Settings) -> Self {
        let former_after = settings.max_hold.saturating_add(FORMER_HOLD_AFTER);
        let is_former =
            |hold: &HoldTimes| now.duration_since(hold.since).is_ok_and(|age| age >= former_after);
        // The annotations come first, because all replicas see them.
        let known: Vec<_> = [facts.annotated_hold, facts.remembered_hold]
            .into_iter()
            .flatten()
            .filter(|hold| !is_former(hold))
            .collect();
        let newest_sibling = newest_sibling(facts, now);
        let is_current = |hold: &&HoldTimes| {
            newest_sibling.is_none_or(|created| !is_later(created, hold.since, CLOCK_TOLERANCE))
        };
        if let Some(hold) = known.iter().find(is_current) {
            return Self { times: *hold, is_new: false };
        }
        let series_since = match known.iter().min_by_key(|hold| hold.series_since) {
            Some(hold) if age(hold.series_since, now, settings.max_series()) >= settings.max_series() => {
                return Self { times: *hold, is_new: false };
            }
            Some(hold) => hold.series_since,
            None => now,
        };
        Self { times: HoldTimes { since: now, series_since }, is_new: true }
    }

    /// The age of this hold, or of the whole series if that has reached its limit.
    pub(super) fn duration(&self, now: SystemTime, settings: &Settings) -> Duration {
        let series = age(self.times.series_since, now, settings.max_series());
        if series >= settings.max_series() { series } else { age(self.times.since, now, settings.max_hold) }
    }
}

impl Settings {
    /// The longest series of holds.
    #[must_use]
    pub fn max_series(&self) -> Duration {
        self.max_hold.saturating_mul(MAX_HOLDS_IN_SERIES)
    }
}

/// The time since `moment`, or `if_invalid` if that is too far in the future.
fn age(moment: SystemTime, now: SystemTime, if_invalid: Duration) -> Duration {
    match now.duration_since(moment) {
        Ok(age) => age,
        Err(ahead) if ahead.duration() <= CLOCK_TOLERANCE => Duration::ZERO,
        Err(_) => if_invalid,
    }
}

fn is_later(moment: SystemTime, than: SystemTime, by_more_than: Duration) -> bool {
    moment.duration_since(than).is_ok_and(|difference| difference > by_more_than)
}

/// The creation time of the newest sibling. Times in the future are ignored: they would start a new hold with
/// every request.
fn newest_sibling(facts: &Facts, now: SystemTime) -> Option<SystemTime> {
    let siblings = facts.siblings().ok()?;
    let created = siblings.iter().filter_map(|sibling| sibling.created);
    created.filter(|created| !is_later(*created, now, CLOCK_TOLERANCE)).max()
}
