//! A value that tasks wait for. A change wakes them in the order in which they began to wait. tokio's `watch` has a random order,
//! which a seed of the simulator cannot reproduce among the futures of one task.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::Notify;

struct Shared<T> {
    value: RwLock<T>,
    /// Rises under the lock of the value.
    version: AtomicU64,
    is_closed: AtomicBool,
    changes: Notify,
}

/// The owner of the value.
pub struct Watched<T>(Arc<Shared<T>>);

impl<T> Watched<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Shared {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
            changes: Notify::new(),
        }))
    }

    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.0.value.read().clone()
    }

    pub fn set(&self, value: T) {
        self.modify(|watched| {
            *watched = value;
            true
        });
    }

    /// Wakes the watchers if `change` returns true.
    pub fn modify(&self, change: impl FnOnce(&mut T) -> bool) {
        let mut value = self.0.value.write();
        if change(&mut value) {
            self.0.version.fetch_add(1, Ordering::SeqCst);
            drop(value);
            self.0.changes.notify_waiters();
        }
    }

    /// The present value counts as seen.
    pub fn subscribe(&self) -> Watcher<T> {
        Watcher { shared: self.0.clone(), seen: Some(self.0.version.load(Ordering::SeqCst)) }
    }
}

impl<T> Drop for Watched<T> {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        self.0.changes.notify_waiters();
    }
}

/// The [`Watched`] was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Closed;

/// Has the methods of the receiver of tokio's `watch`.
pub struct Watcher<T> {
    shared: Arc<Shared<T>>,
    seen: Option<u64>,
}

impl<T> Watcher<T> {
    /// Waits for a value that was not seen yet, and marks it as seen.
    pub async fn changed(&mut self) -> Result<(), Closed> {
        loop {
            // In this order, no change is missed between the reads and the wait, or just before the end.
            let notified = self.shared.changes.notified();
            let is_closed = self.shared.is_closed.load(Ordering::SeqCst);
            let version = self.shared.version.load(Ordering::SeqCst);
            if self.seen.replace(version) != Some(version) {
                return Ok(());
            }
            if is_closed {
                return Err(Closed);
            }
            notified.await;
        }
    }

    pub fn borrow(&self) -> impl Deref<Target = T> {
        self.shared.value.read()
    }

    pub fn borrow_and_update(&mut self) -> impl Deref<Target = T> {
        let value = self.shared.value.read();
        self.seen = Some(self.shared.version.load(Ordering::SeqCst));
        value
    }

    pub fn mark_changed(&mut self) {
        self.seen = None;
    }

    pub fn mark_unchanged(&mut self) {
        self.seen = Some(self.shared.version.load(Ordering::SeqCst));
    }

    /// Returns the first value, the present one included, that is seen to meet `condition`.
    pub async fn wait_for(&mut self, condition: impl Fn(&T) -> bool) -> Result<T, Closed>
    where
        T: Clone,
    {
        loop {
            {
                let value = self.borrow_and_update();
                if condition(&value) {
                    return Ok(value.clone());
                }
            }
            self.changed().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll_change(watcher: &mut Watcher<u8>) -> Poll<Result<(), Closed>> {
        pin!(watcher.changed()).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn each_change_is_reported_once_also_after_the_end() {
        let watched = Watched::new(1);
        let mut watcher = watched.subscribe();
        watched.modify(|_| false);
        assert_eq!(poll_change(&mut watcher), Poll::Pending);

        watched.set(2);
        watcher.mark_unchanged();
        assert_eq!(poll_change(&mut watcher), Poll::Pending);
        watcher.mark_changed();
        assert_eq!(poll_change(&mut watcher), Poll::Ready(Ok(())));
        assert_eq!(poll_change(&mut watcher), Poll::Pending);

        watched.set(3);
        drop(watched);
        assert_eq!(poll_change(&mut watcher), Poll::Ready(Ok(())));
        assert_eq!(*watcher.borrow(), 3);
        assert_eq!(poll_change(&mut watcher), Poll::Ready(Err(Closed)));
    }

    #[tokio::test]
    async fn watchers_wake_in_the_order_in_which_they_began_to_wait() {
        const WATCHERS: usize = 50;
        let watched = Watched::new(false);
        let woken = Arc::new(RwLock::new(Vec::new()));
        let mut waiting = Vec::new();
        for number in 0..WATCHERS {
            let mut watcher = watched.subscribe();
            let woken = woken.clone();
            waiting.push(crate::spawn(async move {
                watcher.wait_for(|is_set| *is_set).await.unwrap();
                woken.write().push(number);
            }));
        }
        // The runtime has one thread, so this task runs after the others have begun to wait.
        crate::spawn(async move { watched.set(true) });
        for task in waiting {
            task.await.unwrap();
        }
        assert_eq!(*woken.read(), Vec::from_iter(0..WATCHERS));
    }
}
