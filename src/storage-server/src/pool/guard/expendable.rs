//! Expendable snapshots reserve only a share of their data. The [guard](super) gives one up with its read-only restores.
//!
//! The loss is recorded first. A file is only ever unlinked, after its exports were moved to a
//! [failing device](crate::system::failing_device). So a reader gets the right data or an error, and a copy that has begun is whole. An
//! interrupted attempt is completed by the next one.

use std::time::Duration;

use types::SnapshotId;

use super::Expendables;
use crate::error::Result;
use crate::pool::fence::warn_of;
use crate::pool::turns::Scope;
use crate::pool::usage::size;
use crate::records::{Origin, SnapshotRecord};
use crate::store::Usage;

/// How long the server's check warns after a snapshot was given up.
const WARNING_LASTS: Duration = Duration::from_secs(24 * 3_600);

/// An expendable snapshot, with the other members of its group. It may live on only in its restores. The oldest sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expendable {
    pub(super) taken_at_ms: u64,
    pub(super) snapshot: SnapshotId,
}

impl Expendable {
    pub(super) fn of(origin: &Origin) -> Option<Self> {
        origin
            .is_expendable
            .then(|| Self { taken_at_ms: origin.taken_at_ms, snapshot: origin.snapshot.clone() })
    }
}

impl Expendables {
    /// Asks `is_needed` in its turn, for which it may have waited behind a deletion. Returns the figures then, unless it was not.
    pub(super) fn give_up_if(
        &self,
        victim: &Expendable,
        is_needed: impl FnOnce(Usage) -> bool,
    ) -> Result<Option<Usage>> {
        let id = &victim.snapshot;
        let scope = self.index.scope_with_restores(id).and(Scope::EXPORTS);
        let _turn = self.turns.take(scope.clone())?;
        let usage = self.space.usage()?;
        if !is_needed(usage) {
            return Ok(None);
        }
        let _changing = self.index.changing(scope.keys);
        let is_same = |origin: &Origin| Expendable::of(origin).as_ref() == Some(victim);
        let snapshot = self
            .records
            .snapshot(id)
            .or_else(|error| if error.is_of_process() { Err(error) } else { Ok(None) })?;
        let members = Vec::from_iter(snapshot.iter().flat_map(SnapshotRecord::members).filter(is_same));
        let mut restores = self.index.restores_of(id)?;
        restores.retain(|restore| {
            restore.origin.as_ref().is_some_and(is_same) && !self.images.is_restore_given_up(restore)
        });
        if members.is_empty() && restores.is_empty() {
            // It was deleted meanwhile.
            return Ok(Some(usage));
        }
        if !members.is_empty()
            && let Err(error) = self.records.mark_lost(id)
        {
            tracing::warn!(snapshot = %id, %error, "cannot record the loss; the missing file shows it");
        }
        for member in &members {
            self.store.remove(&self.records.snapshot_file(id, &member.volume))?;
        }
        for restore in &restores {
            self.exports.fail_all(restore)?;
            self.store.remove(&self.images.file_of(restore))?;
        }
        let left = size(usage.writable_bytes);
        tracing::error!(snapshot = %id, left, "gave up a snapshot, because the pool is nearly full");
        warn_of(self.witness.note_given_up(id));
        Ok(Some(usage))
    }

    /// What the server's check says for a day after a snapshot was given up.
    pub(crate) fn recent_loss(&self) -> Option<String> {
        let (snapshot, _) = self.witness.last_given_up().filter(|(_, age)| *age < WARNING_LASTS)?;
        Some(format!(
            "in the last day, the pool ran short of space and gave up snapshot {snapshot}, so a backup has probably failed; \
             {}, or back up fewer volumes at once",
            self.config.how_to_enlarge()
        ))
    }
}
