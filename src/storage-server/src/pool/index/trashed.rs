//! An entry of the trash, and the time that it has left. There is no IO here.

use std::time::Duration;

use appliance::{DEFAULT_TRASH_SECONDS, TrashEntry};
use tokio::time::Instant;
use types::VolumeId;

use crate::records::TrashRecord;
use crate::store::Stored;

/// After a boot, the time of day may be wrong for this long.
const CLOCK_SETTLES: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(crate) struct Trashed {
    /// `None` if it is missing or damaged. The volume then counts as deleted when it was first seen.
    pub(crate) record: Option<TrashRecord>,
    pub(crate) place: Place,
    /// By this process.
    pub(crate) first_seen: Sighting,
}

/// Where an entry's image is.
#[derive(Debug, Clone)]
pub(crate) enum Place {
    Trash(Stored),
    /// It was undeleted.
    Volume(Stored),
    /// It is about to arrive, or a change was interrupted.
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

    /// Since 1970.
    pub(crate) fn deleted_at(&self) -> Duration {
        self.record
            .as_ref()
            .map_or(self.first_seen.since_1970, |record| Duration::from_millis(record.deleted_at_ms))
    }

    /// A jump of the time of day ends no entry, and none stays for longer than its whole time since it was first seen.
    pub(crate) fn left(&self, now: Sighting) -> Option<Duration> {
        let seconds = self.record.as_ref().map_or(DEFAULT_TRASH_SECONDS, |record| record.keep_seconds);
        let seconds = if planted::is(planted::Bug::TrashEndsEarly) { seconds / 10 } else { seconds };
        let whole = Duration::from_secs(seconds.into());
        let seen_for = now.at - self.first_seen.at;
        let left_at = |moment: Sighting| (self.deleted_at() + whole).saturating_sub(moment.since_1970);
        let counted_down = left_at(self.first_seen).max(CLOCK_SETTLES).saturating_sub(seen_for);
        let left = left_at(now).max(counted_down).min(whole.saturating_sub(seen_for));
        (!matches!(self.place, Place::Volume(_))).then_some(left)
    }

    pub(crate) fn describe(&self, id: VolumeId) -> Option<TrashEntry> {
        let (size_bytes, data_bytes) = match self.place {
            Place::Trash(image) | Place::Volume(image) => (image.size_bytes, image.data_bytes()),
            Place::Unknown(_) => (0, 0),
            Place::Nowhere => return None,
        };
        let (former, label) =
            self.record.clone().map(|record| ((record.volume, record.directory), record.label)).unzip();
        Some(TrashEntry {
            id,
            former,
            size_bytes,
            data_bytes,
            deleted_at_ms: self.deleted_at().as_millis() as u64,
            left: self.left(Sighting::now()),
            label: label.unwrap_or_default(),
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
            ("a boot with a clock that is ahead", 9_000, 1, 9_001, 9),
            ("that clock is corrected", 9_000, 20, 1_040, 60),
            ("the server was off for long", 9_000, 10, 9_010, 0),
        ] {
            let record = Some(TrashRecord {
                volume: VolumeId::parse("pvc-1").unwrap(),
                directory: AppliancePath::parse("/csi").unwrap(),
                deleted_at_ms: 60_000_000,
                keep_seconds: 6_000,
                label: String::new(),
            });
            let entry = Trashed { record, place: Place::Nowhere, first_seen: moment(0, first_clock) };
            assert_eq!(entry.left(moment(passed, clock)), Some(minutes(left)), "{case}");
        }
    }
}
