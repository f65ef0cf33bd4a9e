//! The last values that were stored, for what is needed shortly after an object's deletion.

use std::collections::{BTreeMap, VecDeque};

/// With the largest details that is 34 MiB, and usually a twentieth of it.
const MAX_ENTRIES: usize = 2_048;

#[derive(Debug, Clone)]
pub(super) struct Recent<V> {
    values: BTreeMap<String, V>,
    /// The keys, the least recently stored first.
    order: VecDeque<String>,
}

impl<V> Recent<V> {
    pub(super) fn new() -> Self {
        Self { values: BTreeMap::new(), order: VecDeque::new() }
    }

    pub(super) fn get(&self, key: &str) -> Option<&V> {
        self.values.get(key)
    }

    pub(super) fn insert(&mut self, key: String, value: V) {
        if self.values.insert(key.clone(), value).is_some() {
            self.order.retain(|other| *other != key);
        }
        self.order.push_back(key);
        if self.order.len() > MAX_ENTRIES
            && let Some(oldest) = self.order.pop_front()
        {
            self.values.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_stored_value_makes_way() {
        let mut recent = Recent::new();
        for number in (0..MAX_ENTRIES).chain([0, MAX_ENTRIES]) {
            recent.insert(number.to_string(), number);
        }
        assert_eq!([recent.get("0"), recent.get("1"), recent.get("2")], [Some(&0), None, Some(&2)]);
        assert_eq!((recent.values.len(), recent.order.len()), (MAX_ENTRIES, MAX_ENTRIES));
    }
}
