//! The order of the pool's changes and reads. Each takes a *turn*, which waits only for the earlier turns that it conflicts with.
//!
//! Changes of exports run one after the other, and so do changes of data, but neither kind waits for the other unless both are
//! about the same volume. So a cut does not wait for the deletion of another volume.
//!
//! A change compares and stores its fence number as it joins the queue. So conflicting changes run in the order of their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use types::{SnapshotId, VolumeId};

use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::Records;
use crate::system::Hold;

/// An object of the pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Volume(VolumeId),
    Snapshot(SnapshotId),
    Trash(VolumeId),
}

impl From<&VolumeId> for Key {
    fn from(volume: &VolumeId) -> Self {
        Self::Volume(volume.clone())
    }
}

impl From<&SnapshotId> for Key {
    /// The members of a group have one record.
    fn from(snapshot: &SnapshotId) -> Self {
        Self::Snapshot(snapshot.whole())
    }
}

/// What a turn needs for itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    /// The exports and hosts, in the records and in the kernel.
    pub(super) exports: bool,
    /// The pool's space, and the directories of volumes and snapshots.
    pub(super) data: bool,
    pub(super) keys: BTreeSet<Key>,
    is_everything: bool,
}

impl Scope {
    /// Waits only for a turn for everything, and for other processes.
    pub(crate) const NOTHING: Self =
        Self { exports: false, data: false, keys: BTreeSet::new(), is_everything: false };
    pub(super) const EXPORTS: Self =
        Self { exports: true, data: false, keys: BTreeSet::new(), is_everything: false };
    pub(super) const DATA: Self =
        Self { exports: false, data: true, keys: BTreeSet::new(), is_everything: false };
    pub(crate) const EVERYTHING: Self =
        Self { exports: true, data: true, keys: BTreeSet::new(), is_everything: true };

    pub(crate) fn of(key: impl Into<Key>) -> Self {
        Self::NOTHING.with(key)
    }

    pub(super) fn with(mut self, key: impl Into<Key>) -> Self {
        self.keys.insert(key.into());
        self
    }

    pub(super) fn and(mut self, other: Self) -> Self {
        self.exports |= other.exports;
        self.data |= other.data;
        self.is_everything |= other.is_everything;
        self.keys.extend(other.keys);
        self
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.is_everything
            || other.is_everything
            || (self.exports && other.exports)
            || (self.data && other.data)
            || !self.keys.is_disjoint(&other.keys)
    }
}

#[derive(Debug)]
pub(crate) struct Turns {
    records: Arc<Records>,
    /// Held while one turn joins the queue.
    door: Mutex<()>,
    queue: Mutex<Queue>,
    shortened: Condvar,
    foreign_changes: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    /// The running and the waiting turns, by their tickets.
    scopes: BTreeMap<u64, Scope>,
    last_ticket: u64,
    /// Keeps other processes out while there is a turn.
    lock: Option<Hold>,
}

/// A place in the queue, until it is dropped. A thread must not take a second one.
#[derive(Debug)]
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    pub(super) ticket: u64,
}

impl Turn<'_> {
    pub(super) fn wait(&self) -> Result<()> {
        self.turns.wait_until(|queue| {
            let own = queue.scopes.get(&self.ticket);
            !own.is_some_and(|own| {
                queue.scopes.range(..self.ticket).any(|(_, earlier)| earlier.conflicts_with(own))
            })
        })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queue = self.turns.queue.lock();
        queue.scopes.remove(&self.ticket);
        if queue.scopes.is_empty() {
            queue.lock = None;
        }
        self.turns.shortened.notify_all();
    }
}

impl Turns {
    pub(super) fn new(records: Arc<Records>) -> Self {
        Self {
            records,
            door: Mutex::default(),
            queue: Mutex::default(),
            shortened: Condvar::new(),
            foreign_changes: AtomicU64::default(),
        }
    }

    /// Returns when it is this caller's turn.
    pub(super) fn take(&self, scope: Scope) -> Result<Turn<'_>> {
        let (turn, ()) = self.join(scope, || Result::<()>::Ok(()))?;
        turn.wait().map(|()| turn)
    }

    /// Runs `on_arrival` before any other turn can join. The caller has yet to [`Turn::wait`].
    pub(super) fn join<T, E: From<PoolError>>(
        &self,
        scope: Scope,
        on_arrival: impl FnOnce() -> Result<T, E>,
    ) -> Result<(Turn<'_>, T), E> {
        let _door = caller::lock(&self.door)?;
        let is_locked = self.queue.lock().lock.is_some();
        if is_locked && self.records.is_lock_wanted() {
            self.wait_until(|queue| queue.scopes.is_empty())?;
        }
        let mut queue = self.queue.lock();
        let ticket = queue.last_ticket + 1;
        queue.last_ticket = ticket;
        queue.scopes.insert(ticket, scope);
        let is_locked = queue.lock.is_some();
        drop(queue);
        let turn = Turn { turns: self, ticket };
        if !is_locked {
            let lock = self.records.lock();
            if self.records.has_foreign_change() {
                self.foreign_changes.fetch_add(1, Ordering::SeqCst);
            }
            self.queue.lock().lock = Some(lock?);
        }
        Ok((turn, on_arrival()?))
    }

    /// How often a turn has found that another process had changed the pool.
    pub(super) fn foreign_changes(&self) -> u64 {
        self.foreign_changes.load(Ordering::SeqCst)
    }

    /// Returns false if a turn still runs at the deadline.
    pub(crate) fn await_last(&self, deadline: Instant) -> bool {
        let mut queue = self.queue.lock();
        self.shortened.wait_while_until(&mut queue, |queue| !queue.scopes.is_empty(), deadline);
        queue.scopes.is_empty()
    }

    fn wait_until(&self, holds: impl Fn(&Queue) -> bool) -> Result<()> {
        let mut queue = self.queue.lock();
        while caller::check().map(|()| !holds(&queue))? {
            tasks::wait_for(&self.shortened, &mut queue, caller::POLL);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{Pool, ServerConfig};

    #[test]
    fn a_turn_whose_caller_is_gone_leaves_the_queue() {
        let directory = tempfile::tempdir().unwrap();
        let simulated_nvmet = Some(directory.path().join("nvmet"));
        let config = ServerConfig {
            directory: directory.path().to_owned(),
            simulated_nvmet,
            ..ServerConfig::default()
        };
        let pool = Pool::init(&config).and_then(|_| Pool::open(config)).unwrap();
        let _running = pool.turns.take(Scope::DATA).unwrap();
        let gone = CancellationToken::new();
        let (waiting, ()) = pool.turns.join(Scope::EVERYTHING, || Result::<()>::Ok(())).unwrap();
        gone.cancel();
        std::assert_matches!(caller::on_behalf_of(gone, || waiting.wait()), Err(PoolError::Abandoned));
        drop(waiting);
        pool.turns.take(Scope::EXPORTS).unwrap();
    }
}
