//! Since when each object on the appliance has been seen in every pass, by the leader's monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use state_machine::VolumeId;

/// The name of a volume, and the path of its file.
pub(crate) type Key = (VolumeId, String);

/// A pass that failed is not recorded: it does not restart the time of any object.
#[derive(Debug)]
pub(crate) struct FirstSeen<K = Key> {
    times: BTreeMap<K, Duration>,
}

impl<K> Default for FirstSeen<K> {
    fn default() -> Self {
        Self { times: BTreeMap::new() }
    }
}

impl<K: Ord> FirstSeen<K> {
    /// Records all objects of a pass. The time of an object that is missing restarts when it is seen again.
    pub(crate) fn record(&mut self, keys: impl IntoIterator<Item = K>, now: Duration) {
        let before = std::mem::take(&mut self.times);
        let first = |key: K| {
            let at = before.get(&key).copied().unwrap_or(now);
            (key, at)
        };
        self.times = keys.into_iter().map(first).collect();
    }

    pub(crate) fn seen_for(&self, key: &K, now: Duration) -> Duration {
        self.times.get(key).map_or(Duration::ZERO, |first| now.saturating_sub(*first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        (VolumeId::parse(name).unwrap(), format!("/pool/{name}.img"))
    }

    #[test]
    fn the_time_restarts_after_a_pass_without_the_object() {
        let (mut first_seen, at) = (FirstSeen::default(), Duration::from_secs);
        first_seen.record([key("pvc-1"), key("pvc-2")], at(10));
        assert_eq!(first_seen.seen_for(&key("pvc-1"), at(10)), Duration::ZERO);
        first_seen.record([key("pvc-1")], at(70));
        first_seen.record([key("pvc-1"), key("pvc-2")], at(130));
        assert_eq!(first_seen.seen_for(&key("pvc-1"), at(130)), at(120));
        assert_eq!(first_seen.seen_for(&key("pvc-2"), at(130)), Duration::ZERO, "it was missing in between");
        assert_eq!(first_seen.seen_for(&key("pvc-3"), at(130)), Duration::ZERO);
    }
}
