//! A value that other tasks can wait for, on any platform.

use openraft::alias::{WatchOf, WatchReceiverOf, WatchSenderOf};
use openraft::async_runtime::{RecvError, Watch, WatchReceiver, WatchSender};
use openraft::type_config::TypeConfigExt;
use parking_lot::{Mutex, MutexGuard};

use crate::platform::Platform;

pub(crate) struct Watched<P: Platform, T: Clone + Send + Sync + 'static> {
    /// A sender may not be shared between threads.
    sender: Mutex<WatchSenderOf<P, T>>,
    receiver: WatchReceiverOf<P, T>,
}

impl<P: Platform, T: Clone + Send + Sync + 'static> Watched<P, T> {
    pub(crate) fn new(value: T) -> Self {
        let (sender, receiver) = P::watch_channel(value);
        Self { sender: Mutex::new(sender), receiver }
    }

    fn sender(&self) -> MutexGuard<'_, WatchSenderOf<P, T>> {
        self.sender.lock()
    }

    pub(crate) fn get(&self) -> T {
        self.receiver.borrow_watched().clone()
    }

    pub(crate) fn set(&self, value: T) {
        self.modify(|watched| {
            *watched = value;
            true
        });
    }

    /// Changes the value; wakes those who wait if `change` returns true.
    pub(crate) fn modify(&self, change: impl FnOnce(&mut T) -> bool) {
        self.sender().send_if_modified(change);
    }

    pub(crate) fn subscribe(&self) -> Watcher<P, T> {
        Watcher::new(self.sender().subscribe())
    }
}

/// Waits for changes of a value, with the methods of tokio's watch channels.
pub struct Watcher<P: Platform, T: Send + Sync + 'static> {
    receiver: WatchReceiverOf<P, T>,
    /// `changed` returns at once.
    marked: bool,
}

type Ref<'a, P, T> = <WatchOf<P> as Watch>::Ref<'a, T>;

impl<P: Platform, T: Send + Sync + 'static> Watcher<P, T> {
    pub(crate) fn new(receiver: WatchReceiverOf<P, T>) -> Self {
        Self { receiver, marked: false }
    }

    /// Waits for a value that was not seen yet. An error if there will be none.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        if std::mem::take(&mut self.marked) { Ok(()) } else { self.receiver.changed().await }
    }

    pub fn borrow(&self) -> Ref<'_, P, T> {
        self.receiver.borrow_watched()
    }

    pub fn borrow_and_update(&mut self) -> Ref<'_, P, T> {
        self.marked = false;
        self.receiver.borrow_and_update()
    }

    pub fn mark_changed(&mut self) {
        self.marked = true;
    }

    pub fn mark_unchanged(&mut self) {
        drop(self.borrow_and_update());
    }

    /// Waits until `condition` holds.
    pub async fn wait_for(&mut self, condition: impl Fn(&T) -> bool + Send) -> Result<T, RecvError>
    where
        T: Clone,
    {
        self.receiver.wait_until(condition).await
    }
}
