//! Work that outlasts the change which causes it. One thread takes the volumes in turn, a piece at a time.
//!
//! The list is only in memory. The controllers repeat an unfinished change, and thinning begins again after the next cut.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use types::VolumeId;

use super::Volumes;
use crate::caller;
use crate::error::{PoolError, Result};

/// The shortest pause after a piece.
const MIN_PAUSE: Duration = Duration::from_millis(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chore {
    Preallocate,
    Thin { start: u64 },
}

#[derive(Debug)]
pub(in crate::pool) struct Chores {
    volumes: Arc<Volumes>,
    /// Ends the thread.
    closed: CancellationToken,
    list: Mutex<List>,
}

#[derive(Debug, Default)]
struct List {
    waiting: VecDeque<(VolumeId, Chore)>,
    has_thread: bool,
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
    pub(in crate::pool) fn new(volumes: Arc<Volumes>, closed: CancellationToken) -> Self {
        Self { volumes, closed, list: Mutex::default() }
    }

    pub(crate) fn begin(self: &Arc<Self>, volume: &VolumeId, chore: Chore) {
        let mut list = self.list.lock();
        list.add(volume.clone(), chore);
        if !list.has_thread {
            let chores = Arc::downgrade(self);
            let started = caller::start_thread("chores", self.closed.clone(), move || work(&chores));
            list.has_thread =
                started.inspect_err(|error| tracing::warn!(%error, "cannot start a thread")).is_ok();
        }
    }

    /// After `None`, the thread has to end.
    fn next(&self) -> Option<(VolumeId, Chore)> {
        let mut list = self.list.lock();
        list.has_thread = !list.waiting.is_empty();
        list.waiting.pop_front()
    }
}

impl Volumes {
    /// Returns what is left of the chore.
    fn do_piece(&self, volume: &VolumeId, chore: Chore) -> Result<Option<Chore>> {
        // An open file would keep the operator from unmounting the pool.
        if self.exports.is_stopped() {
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

fn work(chores: &Weak<Chores>) {
    while let Some(chores) = chores.upgrade()
        && let Some((volume, chore)) = chores.next()
    {
        match chores.volumes.do_piece(&volume, chore) {
            Ok(None) => {}
            Ok(Some(rest)) => chores.list.lock().add(volume, rest),
            // The volume was deleted meanwhile.
            Err(error) if error.is_system(ErrorKind::NotFound) => {}
            Err(PoolError::Abandoned) => {}
            Err(error) if chore == Chore::Preallocate => {
                chores.volumes.failures.lock().insert(volume, error);
            }
            Err(error) => tracing::warn!(%volume, %error, "cannot give back zeroed space"),
        }
    }
}
