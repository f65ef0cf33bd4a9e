//! Pods whose deletion was allowed recently.
//!
//! A watch may still show such a pod as running. Then two pods with the same volume could both be deleted,
//! each because the other one still seems to hold it. So every later decision treats a recorded pod as
//! terminating ([`Facts::other_pods`](super::Facts::other_pods)).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long a pod counts as terminating. After that its deletion must have been stopped elsewhere.
pub const ALLOWED_DELETION_TTL: Duration = Duration::from_secs(30);

/// Beyond this number the oldest entries are dropped.
pub const MAX_ALLOWED_DELETIONS: usize = 4_096;

/// The UIDs of the pods, oldest first.
#[derive(Debug, Default)]
pub struct AllowedDeletions {
    pods: VecDeque<(Instant, String)>,
}

impl AllowedDeletions {
    pub fn record(&mut self, uid: &str, now: Instant) {
        while self
            .pods
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) >= ALLOWED_DELETION_TTL)
            || self.pods.len() >= MAX_ALLOWED_DELETIONS
        {
            self.pods.pop_front();
        }
        self.pods.push_back((now, uid.to_owned()));
    }

    pub fn contains(&self, uid: &str, now: Instant) -> bool {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < ALLOWED_DELETION_TTL;
        self.pods.iter().any(|(at, recorded)| recorded == uid && is_recent(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_expires() {
        let start = Instant::now();
        let mut allowed = AllowedDeletions::default();
        allowed.record("old", start);
        assert!(allowed.contains("old", start + ALLOWED_DELETION_TTL - Duration::from_millis(1)));
        assert!(!allowed.contains("new", start));
        assert!(!allowed.contains("old", start + ALLOWED_DELETION_TTL));
    }

    #[test]
    fn the_number_of_entries_is_bounded() {
        let start = Instant::now();
        let mut allowed = AllowedDeletions::default();
        for n in 0..=MAX_ALLOWED_DELETIONS {
            allowed.record(&n.to_string(), start);
        }
        assert_eq!(allowed.pods.len(), MAX_ALLOWED_DELETIONS);
        assert!(!allowed.contains("0", start) && allowed.contains("1", start));
        allowed.record("late", start + ALLOWED_DELETION_TTL);
        assert_eq!(allowed.pods.len(), 1, "expired entries are removed");
    }
}
