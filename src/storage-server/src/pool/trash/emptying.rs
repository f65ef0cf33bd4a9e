//! How entries leave the trash for good, and in which order. [Space](crate::pool::space) decides when one has to go before its time.
//! The record of such an entry stays, so that the loss is listed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use appliance::{BackendError, DEFAULT_TRASH_SECONDS, MAX_TRASH_ENTRIES};
use types::VolumeId;

use super::{Loss, Trash, now_ms};
use crate::caller;
use crate::error::Result;
use crate::pool::index::{Place, Sighting, Trashed};
use crate::pool::turns::Key;
use crate::records::{Removal, TrashRecord};
use crate::store::{Store, Usage};

/// Beyond so many early removals, those with the least data are no longer listed.
const MAX_LISTED_REMOVALS: usize = 1_000;
/// A tenant with so many short-lived entries has churn, and those go before any other entry.
const CHURN_ENTRIES: usize = 8;
/// In a refusal.
const NAMED_ENTRIES: usize = 3;

/// Which entries may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach<'a> {
    /// Those of one tenant whose hold has ended.
    OwnYielding(&'a str),
    /// All whose hold has ended, first those of this tenant.
    Yielding(Option<&'a str>),
    /// For what may be written later: all but replaced data that is held, without which a rollback could not be undone.
    AllButReplaced,
    /// Of those that are held, first the ones of this tenant, and last the replaced data.
    All(Option<&'a str>),
}

/// When a removed image's blocks have to be free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Freeing {
    Now,
    /// A promise need not wait for them: XFS frees them before it fails a write.
    Soon,
}

type Listed = (VolumeId, Arc<Trashed>);

fn keys_of(entries: &[Listed]) -> Vec<Key> {
    entries.iter().map(|(id, _)| Key::Trash(id.clone())).collect()
}

fn is_over(entry: &Trashed) -> bool {
    entry.left(Sighting::now()) == Some(Duration::ZERO)
}

impl Trash {
    fn lets_entries_expire(&self) -> bool {
        self.attendance.lock().lets_entries_expire(tasks::now())
    }

    /// The caller holds [`Trash::leaving`].
    fn remove_expired(&self, id: &VolumeId, freeing: Freeing) -> Result<()> {
        self.remove_entry(id, freeing)?;
        tracing::info!(entry = %id, "an entry of the trash has expired");
        Ok(())
    }

    /// Removes what has expired. Calls `before_each` first, as a removal can take long.
    pub(crate) fn expire(&self, before_each: impl Fn() -> Result<()>) -> Result<()> {
        if !self.lets_entries_expire() {
            return Ok(());
        }
        let expire = |id: &VolumeId| {
            let _leaving = caller::lock(&self.leaving)?;
            if self.index.read_trashed(id)?.is_none_or(|entry| is_over(&entry)) {
                self.remove_expired(id, Freeing::Now)?;
            }
            Ok(())
        };
        let entries = self.index.entries().trash();
        // One that cannot be removed must not keep the others.
        let mut result = Ok(());
        for (id, _) in entries.iter().filter(|(_, entry)| is_over(entry)) {
            result = result.and(before_each()).and(expire(id));
        }
        result
    }

    /// The smallest entries of the tenant with the most go first, so that many scratch volumes cannot push out a VM's disk.
    pub(crate) fn keep_numbers_in_bounds(&self) -> Result<()> {
        let excess =
            || (self.index.entries().sums().trash_volumes as usize).saturating_sub(MAX_TRASH_ENTRIES);
        let mut result = Ok(());
        if excess() > 0 {
            let mut entries = self.index.entries().trash();
            entries.retain(|(_, entry)| entry.kept().is_some());
            let numbers = count_by_tenant(entries.iter());
            entries.sort_by_key(|(_, entry)| {
                (Reverse(numbers[entry.tenant()]), entry.bytes(), entry.deleted_at())
            });
            let reason = format!("the trash had more than {MAX_TRASH_ENTRIES} entries");
            result = self.remove_while(&entries, &reason, || Ok(excess() > 0));
        }
        if self.index.entries().sums().trash_removals as usize > MAX_LISTED_REMOVALS {
            let _leaving = caller::lock(&self.leaving)?;
            let mut removed = self.index.entries().trash();
            removed.retain(|(_, entry)| entry.removal().is_some());
            removed.sort_by_key(|(_, entry)| Reverse(entry.removal().map(|it| (it.data_bytes, it.at_ms))));
            removed
                .iter()
                .skip(MAX_LISTED_REMOVALS)
                .try_for_each(|(id, _)| self.remove_entry(id, Freeing::Now))?;
        }
        result
    }

    /// The entries with data that may go, the first to go first.
    fn candidates(&self, reach: Reach<'_>) -> Vec<Listed> {
        let (hold, now) = (self.config.trash_hold(), Sighting::now());
        let is_held = |entry: &Trashed| !entry.held_for(hold, now).is_zero();
        let is_undo = |entry: &Trashed| entry.is_replaced() && is_held(entry);
        let mut entries = self.index.entries().trash();
        let short_lived =
            count_by_tenant(entries.iter().filter(|(_, it)| it.kept().is_some() && it.was_short_lived(hold)));
        entries.retain(|(_, entry)| {
            let is_in_reach = match reach {
                Reach::OwnYielding(tenant) => !is_held(entry) && entry.tenant() == tenant,
                Reach::Yielding(_) => !is_held(entry),
                Reach::AllButReplaced => !is_undo(entry),
                Reach::All(_) => true,
            };
            is_in_reach && entry.bytes() > 0
        });
        entries.sort_by_cached_key(|(_, entry)| {
            let is_own = reach == Reach::Yielding(Some(entry.tenant()));
            let was_short_lived = entry.was_short_lived(hold);
            let is_churn = was_short_lived && short_lived.get(entry.tenant()) >= Some(&CHURN_ENTRIES);
            let is_of_requester = reach == Reach::All(Some(entry.tenant()));
            let firmness = (is_held(entry), is_undo(entry), !is_of_requester, !was_short_lived);
            (!is_own, !is_churn, firmness, entry.deleted_at())
        });
        entries
    }

    fn held(&self) -> Vec<Listed> {
        let (hold, now) = (self.config.trash_hold(), Sighting::now());
        let mut entries = self.index.entries().trash();
        entries.retain(|(_, entry)| !entry.held_for(hold, now).is_zero());
        entries
    }

    /// What the tenant's short-lived entries hold.
    pub(crate) fn churn_bytes(&self, tenant: &str) -> u64 {
        if tenant.is_empty() {
            return 0;
        }
        let mut entries = self.held();
        entries
            .retain(|(_, entry)| entry.tenant() == tenant && entry.was_short_lived(self.config.trash_hold()));
        self.census.freed_by(&keys_of(&entries))
    }

    /// For a refusal: the entries that would free the most.
    pub(crate) fn name_largest(&self) -> String {
        let mut entries = self.index.entries().trash();
        entries.retain(|(_, entry)| entry.kept().is_some() || entry.is_prepared());
        entries.sort_by_cached_key(|(_, entry)| {
            Reverse((entry.kept().map(|image| self.census.alone_bytes(image)), entry.bytes()))
        });
        let names =
            Vec::from_iter(entries.iter().take(NAMED_ENTRIES).map(|(id, entry)| entry.name(id))).join(", ");
        match entries.len().saturating_sub(NAMED_ENTRIES) {
            0 => names,
            more => format!("{names} and {more} more"),
        }
    }

    /// Lowers what the trash counts for, until `missing_bytes` is 0. Returns false if the entries in reach have too little.
    pub(crate) fn give_way(
        &self,
        reach: Reach<'_>,
        reason: &str,
        missing_bytes: impl Fn() -> Result<u64>,
    ) -> Result<bool> {
        if planted::is(planted::Bug::TrashMakesNoRoom) {
            return Ok(true);
        }
        // First, as a purge or an expiry may be making the room.
        let _leaving = caller::lock(&self.leaving)?;
        let mut candidates = self.candidates(reach);
        // In an overcommitted pool, the attachment that follows removes entries by the file system's free space.
        let freeing = if self.config.overcommit_percent > 100 { Freeing::Now } else { Freeing::Soon };
        let mut failure = None;
        while let bytes @ 1.. = missing_bytes()? {
            let Some(chosen) = self.census.choose(&keys_of(&candidates), bytes) else {
                return failure.map_or(Ok(false), Err);
            };
            for (id, _) in candidates.extract_if(.., |(id, _)| chosen.contains(&Key::Trash(id.clone()))) {
                // One that cannot be removed must not protect the others.
                failure = self.remove_early(&id, reason, freeing).err().or(failure);
            }
        }
        Ok(true)
    }

    /// Removes entries until the file system has what `missing_bytes` asks for, or none in reach is left.
    pub(crate) fn make_room(
        &self,
        reach: Reach<'_>,
        reason: &str,
        missing_bytes: &dyn Fn(Usage) -> u64,
    ) -> Result<()> {
        let missing =
            || Result::<_>::Ok(missing_bytes(self.store.steady_usage(&|usage| missing_bytes(usage) == 0)?));
        let count = self.census.count();
        let bytes_in_reach = match reach {
            Reach::OwnYielding(_) | Reach::Yielding(_) => count.yielding_bytes,
            Reach::AllButReplaced | Reach::All(_) => count.trash_bytes(),
        };
        if planted::is(planted::Bug::TrashMakesNoRoom) || bytes_in_reach == 0 || missing()? == 0 {
            return Ok(());
        }
        let mut candidates = self.candidates(reach);
        // An entry whose blocks all belong to snapshots would be lost for nothing.
        candidates
            .retain(|(_, entry)| entry.kept().is_some_and(|image| !self.census.is_within_snapshots(image)));
        // The census does not know what an entry shares with a volume, so its choice may not be enough.
        let chosen = self.census.choose(&keys_of(&candidates), missing()?).unwrap_or_default();
        candidates.sort_by_cached_key(|(id, _)| !chosen.contains(&Key::Trash(id.clone())));
        self.remove_while(&candidates, reason, || Ok(missing()? > 0))
    }

    /// Fails only if the need remains because an entry cannot be removed.
    fn remove_while(
        &self,
        entries: &[Listed],
        reason: &str,
        is_needed: impl Fn() -> Result<bool>,
    ) -> Result<()> {
        let mut result = Ok(());
        for (id, _) in entries {
            // Asked under the lock, so that the blocks of another thread's removal are free by then.
            let _leaving = caller::lock(&self.leaving)?;
            if !is_needed()? {
                return Ok(());
            }
            result = self.remove_early(id, reason, Freeing::Now).and(result);
        }
        result.or_else(|error| if is_needed()? { Err(error) } else { Ok(()) })
    }

    /// The caller holds [`Trash::leaving`].
    fn remove_early(&self, id: &VolumeId, reason: &str, freeing: Freeing) -> Result<()> {
        // It may have been undeleted or purged since it was chosen.
        let Some(entry) = self.index.read_trashed(id)? else { return Ok(()) };
        let Some(image) = entry.kept() else { return Ok(()) };
        // A hold can end together with the entry's time, and then nothing is lost that the operator has to be told about.
        if is_over(&entry) && self.lets_entries_expire() {
            return self.remove_expired(id, freeing);
        }
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        let at_ms = now_ms();
        let removal = Removal {
            at_ms,
            reason: reason.to_owned(),
            size_bytes: image.size_bytes,
            data_bytes: image.data_bytes(),
        };
        let note = |record: &TrashRecord| {
            let age_seconds =
                u32::try_from(at_ms.saturating_sub(record.deleted_at_ms) / 1_000).unwrap_or(u32::MAX);
            // It stays listed for a day at least.
            let keep_seconds = record.keep_seconds.max(age_seconds.saturating_add(DEFAULT_TRASH_SECONDS));
            let record = TrashRecord { keep_seconds, removal: Some(removal.clone()), ..record.clone() };
            self.records.with_room(|| self.records.store_trashed(id, &record))
        };
        let is_noted = entry.record.as_ref().is_none_or(|record| note(record).is_ok());
        self.remove_image(id, freeing)?;
        self.count_early_removal();
        tracing::warn!(entry = entry.name(id), reason, "removed an entry from the trash before its time");
        match &entry.record {
            // A full file system has room for it now.
            Some(record) if !is_noted => note(record),
            Some(_) | None => Ok(()),
        }
    }

    /// Lists what could not be kept, once its removal has made room for the record. A failure must not fail that removal.
    pub(crate) fn list_loss(&self, Loss { id, record }: Loss) {
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        if let Err(error) = self.records.with_room(|| self.records.store_trashed(&id, &record)) {
            tracing::warn!(%error, "cannot list what the trash could not keep");
        }
    }

    /// Removes an entry, if it exists. What it may have become stays.
    pub(crate) fn purge(&self, id: &VolumeId, only_if_undeleted: bool) -> Result<(), BackendError> {
        let _leaving = caller::lock(&self.leaving)?;
        match (self.index.read_trashed(id)?.map(|entry| entry.place), only_if_undeleted) {
            (Some(Place::Trash(_) | Place::Prepared { .. }), true) => {
                return Err(BackendError::conflict(format!("{id} is still in the trash")));
            }
            (Some(Place::Unknown(error)), true) => return Err(BackendError::unavailable(error)),
            (Some(Place::Back(_)), false) => {
                return Err(BackendError::conflict(format!("{id} was undeleted meanwhile")));
            }
            (Some(Place::Prepared { .. }), false) => return Ok(self.remove_prepared(id)?),
            _ => {}
        }
        self.remove_entry(id, Freeing::Now)?;
        tracing::info!(entry = %id, was_undeleted = only_if_undeleted, "purged an entry of the trash");
        Ok(())
    }

    /// The caller holds [`Trash::leaving`].
    fn remove_entry(&self, id: &VolumeId, freeing: Freeing) -> Result<()> {
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        self.remove_image(id, freeing)?;
        self.records.remove_trashed(id)
    }

    fn remove_image(&self, id: &VolumeId, freeing: Freeing) -> Result<()> {
        let remove = if freeing == Freeing::Now { <dyn Store>::erase } else { <dyn Store>::remove };
        self.records.with_room(|| remove(&*self.store, &self.records.trash_file(id)))
    }
}

fn count_by_tenant<'a>(entries: impl Iterator<Item = &'a Listed>) -> BTreeMap<String, usize> {
    let mut numbers = BTreeMap::new();
    for (_, entry) in entries {
        *numbers.entry(entry.tenant().to_owned()).or_default() += 1;
    }
    numbers
}
