//! What the index keeps of snapshots and schedules.

use std::time::{Duration, SystemTime};

use super::{DetailsJson, Fact, Key};

/// A VolumeSnapshotContent of this driver that has its handle.
#[derive(Debug, Clone)]
pub(crate) struct ContentFact {
    pub(crate) handle: String,
    pub(crate) name: String,
    pub(crate) class: Option<String>,
    /// These three are of its VolumeSnapshot.
    pub(crate) namespace: String,
    pub(crate) snapshot: String,
    pub(crate) snapshot_uid: Option<String>,
}

impl Fact for ContentFact {
    fn key(&self) -> Key {
        (self.handle.clone(), self.name.clone())
    }
}

/// A VolumeSnapshot. It does not name its driver.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) claim: Option<String>,
    pub(crate) schedule: Option<String>,
    /// A schedule has marked it, and deletes it.
    pub(crate) is_expired: bool,
    pub(crate) details: Option<DetailsJson>,
}

impl Fact for SnapshotFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }

    fn reduce(&mut self) {
        self.details = None;
    }
}

#[derive(Debug, Clone)]
pub(crate) struct VmSnapshotFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) schedule: Option<String>,
}

impl Fact for VmSnapshotFact {
    /// Its VolumeSnapshots have only its UID.
    fn key(&self) -> Key {
        (self.namespace.clone(), self.uid.clone())
    }
}

/// The CronJob of a schedule.
#[derive(Debug, Clone)]
pub(crate) struct ScheduleFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) schedule: String,
    /// The time between two runs.
    pub(crate) period: Duration,
    pub(crate) created: Option<SystemTime>,
    pub(crate) is_suspended: bool,
    pub(crate) is_running: bool,
    pub(crate) last_start: Option<SystemTime>,
    pub(crate) last_success: Option<SystemTime>,
    /// What the last run that has ended reports.
    pub(crate) failure: Option<String>,
}

impl Fact for ScheduleFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}
