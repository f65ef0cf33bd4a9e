//! When the leader counts the floating address as lost.

use std::time::Duration;

use state_machine::Side;
use tasks::Instant;

/// Longer than the standby needs to notice that the address answers again.
pub(super) const LOST_AFTER: Duration = Duration::from_secs(10);
/// If the next primary is not reached either, the network itself is probably down, and the roles change only this often.
const CHANGE_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Silence {
    /// The primary that is missed, and since when.
    missed: Option<(Side, Instant)>,
    /// The last one that has counted as lost, and when.
    lost: Option<(Side, Instant)>,
}

impl Silence {
    /// `missed` is the primary, if neither the standby nor this leader has just reached it.
    pub(super) fn is_lost(&mut self, missed: Option<Side>, now: Instant) -> bool {
        self.missed.take_if(|(side, _)| Some(*side) != missed);
        let Some(primary) = missed else { return false };
        let is_lost = now - self.missed.get_or_insert((primary, now)).1 >= LOST_AFTER
            && self.lost.is_none_or(|(side, at)| side == primary || now - at >= CHANGE_INTERVAL);
        if is_lost {
            self.lost = Some((primary, now));
        }
        is_lost
    }
}

#[cfg(test)]
mod tests {
    use Side::{First, Second};

    use super::*;

    #[test]
    fn only_an_unbroken_silence_counts_and_a_dead_network_seldom_changes_the_roles() {
        let (start, mut silence) = (tasks::now(), Silence::default());
        for (seconds, missed, expected) in [
            (0, Some(First), false),
            (9, None, false),
            (10, Some(First), false),
            (20, Some(First), true),
            (25, Some(Second), false),
            (319, Some(Second), false),
            (320, Some(Second), true),
        ] {
            assert_eq!(silence.is_lost(missed, start + Duration::from_secs(seconds)), expected, "{seconds}");
        }
    }
}
