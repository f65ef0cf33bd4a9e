//! An entry of the trash, and the time that it has left. There is no IO here.

use std::time::Duration;

use appliance::{DEFAULT_TRASH_SECONDS, EarlyRemoval, EntryKind, TrashEntry};
use tokio::time::Instant;
use types::VolumeId;

use crate::records::{Kind, Removal, TrashRecord};
use crate::store::Stored;

/// After a boot, the time of day may be wrong for this long.
const CLOCK_SETTLES: Duration = Duration::from_secs(600);
/// A rollback can be undone for this long, whatever the server's setting is.
const REPLACED_HOLD: Duration = Duration::from_secs(DEFAULT_TRASH_SECONDS as u64);

#[derive(Debug)]
pub(crate) struct Trashed {
    /// `None` if it is missing or damaged. The volume then counts as deleted when it was first seen.
    pub(crate) record: Option<TrashRecord>,
    pub(crate) place: Place,
    /// By this process.
    pub(crate) first_seen: Sighting,
}

/// Where an entry's image is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Place {
    Trash(Stored),
    /// A replacement is prepared: its volume still has the `present` image, and is to get the `copy`.
    Prepared {
        copy: Stored,
        present: Option<Stored>,
    },
    /// It was undeleted.
    Back(Stored),
    /// It was removed early, is about to arrive, or a change was interrupted.
    Nowhere,
    /// The file system fails to tell, with this error.
    Unknown(String),
}

/// One moment on both clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sighting {
    at: Instant,
    since_1970: Duration,
}

impl Sighting {
    pub(crate) fn now() -> Self {
        Self { at: tasks::now(), since_1970: tasks::since_1970() }
    }
}

impl Trashed {
    /// The image, while it is in the trash.
    pub(crate) fn kept(&self) -> Option<Stored> {
        if let Place::Trash(image) = self.place { Some(image) } else { None }
    }

    pub(crate) fn damage(&self) -> Option<&str> {
        if let Place::Unknown(error) = &self.place { Some(error) } else { None }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.kept().map_or(0, |image| image.allocated_bytes)
    }

    pub(crate) fn is_prepared(&self) -> bool {
        matches!(self.place, Place::Prepared { .. })
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.record.as_ref().is_some_and(|record| matches!(record.kind, Kind::Replaced { .. }))
    }

    pub(crate) fn removal(&self) -> Option<&Removal> {
        if self.place == Place::Nowhere { self.record.as_ref()?.removal.as_ref() } else { None }
    }

    /// Empty if it is unknown.
    pub(crate) fn tenant(&self) -> &str {
        self.record.as_ref().map_or("", |record| &record.tenant)
    }

    /// Whether it existed for less time than the trash holds it. Many of those are churn.
    pub(crate) fn was_short_lived(&self, hold: Duration) -> bool {
        let created_at =
            self.record.as_ref().and_then(|record| record.created_at_ms).map(Duration::from_millis);
        created_at.is_some_and(|at| self.deleted_at().saturating_sub(at) < hold)
    }

    /// For messages: its ID, with its claim if the label tells that.
    pub(crate) fn name(&self, id: &VolumeId) -> String {
        let claim = || {
            let label: serde_json::Value = serde_json::from_str(&self.record.as_ref()?.label).ok()?;
            Some(format!("{}/{}", label["claim"]["namespace"].as_str()?, label["claim"]["name"].as_str()?))
        };
        claim().map_or_else(|| id.to_string(), |claim| format!("{id} ({claim})"))
    }

    /// Since 1970.
    pub(crate) fn deleted_at(&self) -> Duration {
        self.record
            .as_ref()
            .map_or(self.first_seen.since_1970, |record| Duration::from_millis(record.deleted_at_ms))
    }

    /// `None` if it does not expire.
    pub(crate) fn left(&self, now: Sighting) -> Option<Duration> {
        let expires = !matches!(self.place, Place::Back(_) | Place::Prepared { .. });
        expires.then(|| self.left_of(self.whole_time(), now).max(self.second_chance(now)))
    }

    /// An entry that is overdue at the service's start gets its time again, up to a day: the server was off, or its clock has
    /// jumped. It holds no room meanwhile.
    fn second_chance(&self, now: Sighting) -> Duration {
        let was_overdue = self.deleted_at() + self.whole_time() <= self.first_seen.since_1970;
        let time = if was_overdue && self.removal().is_none() {
            self.whole_time().min(REPLACED_HOLD)
        } else {
            Duration::ZERO
        };
        time.saturating_sub(now.at - self.first_seen.at)
    }

    /// How long it still holds its room. `hold` is the server's setting.
    pub(crate) fn held_for(&self, hold: Duration, now: Sighting) -> Duration {
        match self.place {
            Place::Trash(_) if self.is_replaced() => {
                self.left_of(hold.max(REPLACED_HOLD).min(self.whole_time()), now)
            }
            Place::Trash(_) => self.left_of(hold.min(self.whole_time()), now),
            Place::Prepared { .. } => self.whole_time(),
            Place::Back(_) | Place::Nowhere | Place::Unknown(_) => Duration::ZERO,
        }
    }

    fn whole_time(&self) -> Duration {
        let seconds = self.record.as_ref().map_or(DEFAULT_TRASH_SECONDS, |record| record.keep_seconds);
        let seconds = if planted::is(planted::Bug::TrashEndsEarly) { seconds / 10 } else { seconds };
        Duration::from_secs(seconds.into())
    }

    /// Of a time that began with the deletion. A jump of the time of day does not end it, and it never lasts longer than `whole`
    /// since the entry was first seen.
    fn left_of(&self, whole: Duration, now: Sighting) -> Duration {
        let seen_for = now.at - self.first_seen.at;
        let left_at = |moment: Sighting| (self.deleted_at() + whole).saturating_sub(moment.since_1970);
        let counted_down = left_at(self.first_seen).max(CLOCK_SETTLES).saturating_sub(seen_for);
        left_at(now).max(counted_down).min(whole.saturating_sub(seen_for))
    }

    /// Without what only the census and the files know.
    pub(crate) fn describe(&self, id: VolumeId, hold: Duration) -> Option<TrashEntry> {
        let (size_bytes, data_bytes) = match self.place {
            Place::Trash(image) | Place::Back(image) | Place::Prepared { present: Some(image), .. } => {
                (image.size_bytes, image.data_bytes())
            }
            Place::Prepared { present: None, .. } | Place::Unknown(_) => (0, 0),
            Place::Nowhere => self.removal().map(|removal| (removal.size_bytes, removal.data_bytes))?,
        };
        let record = self.record.as_ref();
        let kind = match record.map(|record| record.kind.clone()).unwrap_or_default() {
            _ if self.is_prepared() => EntryKind::Replacing,
            Kind::Volume => EntryKind::Volume,
            Kind::Snapshot { id, taken_at_ms } => EntryKind::Snapshot { id, taken_at_ms },
            Kind::Replaced { .. } => EntryKind::Replaced,
        };
        let now = Sighting::now();
        Some(TrashEntry {
            id,
            kind,
            former: record.map(|record| (record.volume.clone(), record.directory.clone())),
            size_bytes,
            data_bytes,
            frees_bytes: None,
            deleted_at_ms: self.deleted_at().as_millis() as u64,
            left: if self.is_prepared() { Some(self.whole_time()) } else { self.left(now) },
            held_for: self.held_for(hold, now),
            early_removal: self
                .removal()
                .map(|it| EarlyRemoval { at_ms: it.at_ms, reason: it.reason.clone() }),
            label: record.map(|record| record.label.clone()).unwrap_or_default(),
            details: String::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use types::AppliancePath;

    use super::*;

    #[test]
    fn an_entry_ends_on_time_and_a_wrong_clock_ends_none() {
        let start = Instant::now();
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let moment = |passed, clock| Sighting { at: start + minutes(passed), since_1970: minutes(clock) };
        // Deleted at minute 1,000, to be kept for 100.
        for (case, first_clock, passed, clock, left) in [
            ("running", 1_000, 30, 1_030, 70),
            ("due", 1_000, 100, 1_100, 0),
            ("due after a restart", 1_050, 50, 1_100, 0),
            ("the clock jumps ahead", 1_000, 30, 9_000, 70),
            ("the clock jumps back", 1_000, 100, 5, 0),
            ("a boot with a clock that is ahead", 9_000, 1, 9_001, 99),
            ("that clock is corrected", 9_000, 20, 1_040, 80),
            ("the server was off for long", 9_000, 10, 9_010, 90),
            ("its second time is over", 9_000, 100, 9_100, 0),
        ] {
            let record = Some(TrashRecord {
                volume: VolumeId::parse("pvc-1").unwrap(),
                directory: AppliancePath::parse("/csi").unwrap(),
                deleted_at_ms: 60_000_000,
                keep_seconds: 6_000,
                label: String::new(),
                kind: Kind::Volume,
                details: String::new(),
                tenant: String::new(),
                created_at_ms: None,
                removal: None,
            });
            let entry = Trashed { record, place: Place::Nowhere, first_seen: moment(0, first_clock) };
            assert_eq!(entry.left(moment(passed, clock)), Some(minutes(left)), "{case}");
        }
    }
}
