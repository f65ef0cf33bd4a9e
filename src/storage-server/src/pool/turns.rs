//! The order of the pool's changes and reads. Each takes a *turn*, which waits only for the earlier turns that it conflicts with.
//!
//! Changes of exports run one after the other, and so do changes of data, but neither kind waits for the other unless both are
//! about the same volume. So a cut does not wait for the deletion of another volume.
//!
//! A change compares and stores its fence number as it joins the queue. So conflicting changes run in the order of their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::Pool;
use super::index::Key;
use crate::caller;
use crate::error::Result;
use crate::platform::Hold;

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

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Held while one turn joins the queue.
    door: Mutex<()>,
    queue: Mutex<Queue>,
    shortened: Condvar,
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
    fn wait_until(&self, holds: impl Fn(&Queue) -> bool) -> Result<()> {
        let mut queue = self.queue.lock();
        while caller::check().map(|()| !holds(&queue))? {
            tasks::wait_for(&self.shortened, &mut queue, caller::POLL);
        }
        Ok(())
    }
}

impl Pool {
    /// Returns when it is this caller's turn.
    pub(crate) fn turn(&self, scope: Scope) -> Result<Turn<'_>> {
        let (turn, ()) = self.join_queue(scope, || Result::<()>::Ok(()))?;
        turn.wait().map(|()| turn)
    }

    /// Runs `on_arrival` before any other turn can join. The caller has yet to [`Turn::wait`].
    pub(super) fn join_queue<T, E: From<crate::PoolError>>(
        &self,
        scope: Scope,
        on_arrival: impl FnOnce() -> Result<T, E>,
    ) -> Result<(Turn<'_>, T), E> {
        let (turns, _door) = (&self.turns, caller::lock(&self.turns.door)?);
        let is_locked = turns.queue.lock().lock.is_some();
        if is_locked && self.records.is_lock_wanted() {
            turns.wait_until(|queue| queue.scopes.is_empty())?;
        }
        let (turn, is_locked) = {
            let mut queue = turns.queue.lock();
            let ticket = queue.last_ticket + 1;
            queue.last_ticket = ticket;
            queue.scopes.insert(ticket, scope);
            (Turn { turns, ticket }, queue.lock.is_some())
        };
        if !is_locked {
            let lock = self.records.lock();
            if self.records.has_foreign_change() {
                self.index().doubt();
            }
            turns.queue.lock().lock = Some(lock?);
        }
        Ok((turn, on_arrival()?))
    }

    /// Returns false if a turn still runs at the deadline.
    pub(crate) fn await_last_turn(&self, deadline: Instant) -> bool {
        let mut queue = self.turns.queue.lock();
        self.turns.shortened.wait_while_until(&mut queue, |queue| !queue.scopes.is_empty(), deadline);
        queue.scopes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{PoolError, ServerConfig};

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
        let (_running, gone) = (pool.turn(Scope::DATA).unwrap(), CancellationToken::new());
        let (waiting, ()) = pool.join_queue(Scope::EVERYTHING, || Result::<()>::Ok(())).unwrap();
        gone.cancel();
        assert!(matches!(caller::on_behalf_of(gone, || waiting.wait()), Err(PoolError::Abandoned)));
        drop(waiting);
        pool.turn(Scope::EXPORTS).unwrap();
    }
}
