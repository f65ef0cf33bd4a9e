//! Work that outlasts the change which causes it. One thread takes the volumes in turn, a piece at a time.
//!
//! The list is only in memory. The controllers repeat an unfinished change, and thinning begins again after the next cut.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use state_machine::VolumeId;

use super::Pool;
use crate::caller;
use crate::error::{PoolError, Result};

/// The shortest pause after a piece.
const MIN_PAUSE: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chore {
    Preallocate,
    Thin { start: u64 },
}

#[derive(Debug, Default)]
pub(super) struct Chores(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    waiting: VecDeque<(VolumeId, Chore)>,
    has_thread: bool,
    /// Of preallocations, until a change has reported them.
    failures: BTreeMap<VolumeId, PoolError>,
}

impl List {
    fn add(&mut self, volume: VolumeId, chore: Chore) {
        let entry = (volume, chore);
        if !self.waiting.contains(&entry) {
            self.waiting.push_back(entry);
        }
    }
}

impl Chores {
    fn list(&self) -> MutexGuard<'_, List> {
        self.0.lock()
    }

    /// After `None`, the thread has to end.
    fn next(&self) -> Option<(VolumeId, Chore)> {
        let mut list = self.list();
        list.has_thread = !list.waiting.is_empty();
        list.waiting.pop_front()
    }

    pub(super) fn take_failure(&self, volume: &VolumeId) -> Option<PoolError> {
        self.list().failures.remove(volume)
    }
}

impl Pool {
    pub(super) fn begin_chore(self: &Arc<Self>, volume: &VolumeId, chore: Chore) {
        let mut list = self.chores.list();
        list.add(volume.clone(), chore);
        if !list.has_thread {
            let pool = Arc::downgrade(self);
            let started = self.spawn("chores", move || work(&pool));
            list.has_thread =
                started.inspect_err(|error| tracing::warn!(%error, "cannot start a thread")).is_ok();
        }
    }

    /// Returns what is left of the chore.
    fn do_piece(&self, volume: &VolumeId, chore: Chore) -> Result<Option<Chore>> {
        // An open file would keep the operator from unmounting the pool.
        if self.is_stopped() {
            return Ok(None);
        }
        caller::check()?;
        // The login of an earlier release would work during the pauses of this one.
        let _turn = self.records.lock_for_chore()?;
        let begun = tasks::now();
        let rest = match chore {
            Chore::Preallocate => self.preallocate_piece(volume)?.then_some(chore),
            Chore::Thin { start } => self.thin_piece(volume, start)?.map(|start| Chore::Thin { start }),
        };
        if rest.is_some() {
            // Guests get the disk for at least half of the time.
            tasks::block_for((tasks::now() - begun).max(MIN_PAUSE));
        }
        Ok(rest)
    }
}

fn work(pool: &Weak<Pool>) {
    while let Some(pool) = pool.upgrade()
        && let Some((volume, chore)) = pool.chores.next()
    {
        match pool.do_piece(&volume, chore) {
            Ok(None) => {}
            Ok(Some(rest)) => pool.chores.list().add(volume, rest),
            // The volume was deleted meanwhile.
            Err(error) if error.is_system(ErrorKind::NotFound) => {}
            Err(PoolError::Abandoned) => {}
            Err(error) if chore == Chore::Preallocate => {
                drop(pool.chores.list().failures.insert(volume, error))
            }
            Err(error) => tracing::warn!(%volume, %error, "cannot give back zeroed space"),
        }
    }
}
