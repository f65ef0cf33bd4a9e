//! Work in progress, by what it is done to, so that it is not started a second time.
//!
//! A call into the kernel can outlive the operation that made it. Its thread keeps a [`Mark`] until the call
//! returns.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug)]
pub struct UnderWay<K> {
    shared: Arc<Shared<K>>,
}

#[derive(Debug)]
struct Shared<K> {
    keys: Mutex<BTreeSet<K>>,
    /// Stores one wake-up until [`UnderWay::ended`] is called.
    ended: Notify,
}

impl<K> Default for UnderWay<K> {
    fn default() -> Self {
        Self { shared: Arc::new(Shared { keys: Mutex::default(), ended: Notify::new() }) }
    }
}

impl<K: Ord + Clone> UnderWay<K> {
    /// Marks `key` as in progress; `None` if it already is.
    pub fn begin(&self, key: K) -> Option<Mark<K>> {
        let mut keys = self.shared.keys.lock();
        keys.insert(key.clone()).then(|| Mark { shared: self.shared.clone(), key })
    }

    pub fn all(&self) -> BTreeSet<K> {
        self.shared.keys.lock().clone()
    }

    /// Returns when any work has ended since the last call. For one waiter only.
    pub async fn ended(&self) {
        self.shared.ended.notified().await;
    }
}

/// Keeps its key in progress until it is dropped.
#[derive(Debug)]
pub struct Mark<K: Ord> {
    shared: Arc<Shared<K>>,
    key: K,
}

impl<K: Ord> Drop for Mark<K> {
    fn drop(&mut self) {
        self.shared.keys.lock().remove(&self.key);
        self.shared.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_in_progress_cannot_begin_again() {
        let under_way = UnderWay::default();
        let mark = under_way.begin("a").unwrap();
        assert!(under_way.begin("a").is_none());
        let other = under_way.begin("b").unwrap();
        assert_eq!(under_way.all(), BTreeSet::from(["a", "b"]));
        drop(mark);
        assert_eq!(under_way.all(), BTreeSet::from(["b"]));
        assert!(under_way.begin("a").is_some());
        drop(other);
    }
}
