//! When entries leave the trash for good. Before its time an entry goes, oldest first, by one of two rules:
//!
//! - The trash has only space that is not promised. So without overcommitment it fails no write, even while the service is down.
//! - Where more can be written than is promised, it leaves twice the pool's margin unwritten. So it is empty before anything else
//!   is given up.

use std::time::Duration;

use appliance::{BackendError, MAX_TRASH_ENTRIES};
use types::VolumeId;

use super::Trash;
use crate::caller;
use crate::error::Result;
use crate::pool::index::{Place, Sighting, Trashed};
use crate::pool::turns::Key;
use crate::pool::usage::WATCHFUL_PAUSE;
use crate::store::{Store, Usage};

/// Why entries go before their time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    RoomToPromise,
    RoomToWrite,
    /// The smallest go first, so that many scratch volumes cannot push out a VM's disk.
    FewerEntries,
}

impl Trash {
    /// Removes what has expired or is in the way. Returns the pause until the next look.
    pub(crate) fn tend(&self, has_waiting_copies: impl Fn() -> bool) -> Result<Duration> {
        let entries = self.index.entries().trash();
        // Otherwise the oldest entry may be unknown.
        self.index.complete()?;
        let is_over = |entry: &Trashed| entry.left(Sighting::now()) == Some(Duration::ZERO);
        let expire = |id: &VolumeId| {
            let _leaving = caller::lock(&self.leaving)?;
            let entry = self.index.read_trashed(id)?;
            if entry.is_none_or(|entry| is_over(&entry)) {
                self.remove_entry(id, None)?;
                tracing::info!(entry = %id, "an entry of the trash has expired");
            }
            Ok(())
        };
        // One that cannot be removed must not keep the others.
        let mut result = Ok(());
        for (id, _) in entries.iter().filter(|(_, entry)| is_over(entry)) {
            result = result.and(self.keep_room_for_writes(has_waiting_copies())).and(expire(id));
        }
        let is_too_long = || Ok(self.totals().volumes > MAX_TRASH_ENTRIES as u64);
        result
            .and(self.keep_room_for_writes(has_waiting_copies()))
            .and(self.empty_while(Need::FewerEntries, is_too_long))?;
        Ok(self.store.usage()?.pause().max(WATCHFUL_PAUSE))
    }

    /// Makes room for a promise.
    pub(crate) fn shrink_to(&self, bytes: u64) -> Result<()> {
        self.empty_while(Need::RoomToPromise, || Ok(self.index.trash_bytes() > bytes))
    }

    fn keep_room_for_writes(&self, has_waiting_copies: bool) -> Result<()> {
        let has_expendables = self.index.entries().may_have_expendables();
        let is_overcommitted = self.config.overcommit_percent > 0 || self.config.capacity_bytes.is_some();
        if has_expendables || is_overcommitted || has_waiting_copies {
            return self.clear_margins();
        }
        // Only other files can take this.
        self.make_room_until(&|usage| usage.writable_bytes >= usage.reserve_bytes())
    }

    pub(crate) fn clear_margins(&self) -> Result<()> {
        self.make_room_until(&|usage| usage.writable_bytes >= 2 * usage.margin_bytes())
    }

    pub(crate) fn make_room_until(&self, is_enough: &dyn Fn(Usage) -> bool) -> Result<()> {
        let is_short = || Ok(self.index.trash_bytes() > 0 && !is_enough(self.store.steady_usage(is_enough)?));
        self.empty_while(Need::RoomToWrite, is_short)
    }

    /// Fails only if the need remains because an entry cannot be removed.
    fn empty_while(&self, need: Need, is_needed: impl Fn() -> Result<bool>) -> Result<()> {
        if !is_needed()? || planted::is(planted::Bug::TrashMakesNoRoom) {
            return Ok(());
        }
        let _leaving = caller::lock(&self.leaving)?;
        let mut entries = self.index.entries().trash();
        let mut result = Ok(());
        entries
            .retain(|(_, entry)| entry.kept().is_some() && (entry.bytes() > 0 || need == Need::FewerEntries));
        entries.sort_by_key(|(_, entry)| {
            ((need == Need::FewerEntries).then(|| entry.bytes()), entry.deleted_at())
        });
        for (id, entry) in entries {
            if !is_needed()? {
                return Ok(());
            }
            if let Err(error) = self.remove_entry(&id, Some(need)) {
                result = Err(error);
                continue;
            }
            self.count_early_removal();
            let volume = entry.record.as_ref().map(|record| record.volume.as_str());
            tracing::warn!(entry = %id, volume, ?need, "removed a volume from the trash before its time");
        }
        result.or_else(|error| if is_needed()? { Err(error) } else { Ok(()) })
    }

    /// Removes an entry, if it exists. The volume that it may have become stays.
    pub(crate) fn purge(&self, id: &VolumeId, only_if_undeleted: bool) -> Result<(), BackendError> {
        let _leaving = caller::lock(&self.leaving)?;
        match (self.index.read_trashed(id)?.map(|entry| entry.place), only_if_undeleted) {
            (Some(Place::Trash(_)), true) => {
                return Err(BackendError::conflict(format!("{id} is still in the trash")));
            }
            (Some(Place::Unknown(error)), true) => return Err(BackendError::unavailable(error)),
            (Some(Place::Volume(_)), false) => {
                return Err(BackendError::conflict(format!("{id} was undeleted meanwhile")));
            }
            _ => {}
        }
        self.remove_entry(id, None)?;
        tracing::info!(entry = %id, was_undeleted = only_if_undeleted, "purged an entry of the trash");
        Ok(())
    }

    /// The caller holds [`Trash::leaving`].
    fn remove_entry(&self, id: &VolumeId, need: Option<Need>) -> Result<()> {
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        let file = self.records.trash_file(id);
        // A promise need not wait for the blocks: XFS frees them before it fails a write.
        let remove = if need == Some(Need::RoomToPromise) { <dyn Store>::remove } else { <dyn Store>::erase };
        self.records.with_room(|| remove(&*self.store, &file))?;
        self.records.remove_trashed(id)
    }
}
