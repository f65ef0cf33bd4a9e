//! One pass over the appliance: lists what is there, finds the orphans, and removes what is removable.

use std::collections::BTreeSet;
use std::time::Duration;

use backend::{Backend, BackendError, Disk};
use state_machine::{ApplianceName, AppliancePath, VolumeId};

use super::decide::{FOREIGN_FILE_NAME, Facts, NodeConnections, PersistentVolume, Verdict, decide};
use super::first_seen::{FirstSeen, Key};
use crate::config::OrphansConfig;

/// Directories whose files are listed. Each `volumePath` of a StorageClass is one.
pub(crate) const MAX_DIRECTORIES: usize = 64;
/// The reason to keep a volume that is in the ledger only.
const NO_PERSISTENT_VOLUME: &str = "the ledger has this volume, and no PersistentVolume names it; if it is \
     not needed, see docs/storage-class.md, \"Volumes without a PersistentVolume\"";

/// Who uses a volume, and where volumes are.
pub(crate) trait Lookup: Send + Sync {
    fn references(&self, volume: &VolumeId) -> References;
    fn connections(&self, volume: &VolumeId) -> NodeConnections;
    /// The directories of the ledger's volumes, and the default one.
    fn directories(&self) -> BTreeSet<AppliancePath>;
    /// The number of the ledger's volumes on this appliance.
    fn volume_count(&self) -> usize;
}

/// Records of a volume in the ledger and in Kubernetes.
#[derive(Debug, Clone)]
pub(crate) struct References {
    pub(crate) in_ledger: bool,
    /// The other appliance on which the ledger has it.
    pub(crate) elsewhere: Option<ApplianceName>,
    /// The ledger has a record of creating it, and no longer has the volume.
    pub(crate) created_here: bool,
    pub(crate) persistent_volume: PersistentVolume,
}

/// A disk or file on the appliance that has a volume's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApplianceObject {
    pub(crate) volume: VolumeId,
    pub(crate) file_path: String,
    /// The directory of its file, if the file name has this driver's format.
    pub(crate) directory: Option<AppliancePath>,
    /// `None` if there is only a file.
    pub(crate) disk: Option<Disk>,
}

impl ApplianceObject {
    fn of_disk(disk: Disk) -> Self {
        Self {
            volume: disk.volume.clone(),
            file_path: disk.file_path.clone(),
            directory: disk.directory(),
            disk: Some(disk),
        }
    }

    fn of_file(volume: VolumeId, directory: AppliancePath) -> Self {
        Self {
            file_path: backend::file_path(&directory, &volume),
            volume,
            directory: Some(directory),
            disk: None,
        }
    }

    fn key(&self) -> Key {
        (self.volume.clone(), self.file_path.clone())
    }

    fn is_exported(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.exported)
    }
}

/// An orphan, or a possible one.
#[derive(Debug, Clone)]
pub(crate) struct Orphan {
    pub(crate) object: ApplianceObject,
    pub(crate) seen_for: Duration,
    pub(crate) verdict: Verdict,
}

/// The result of a removal.
#[derive(Debug)]
pub(crate) enum Removal {
    Removed,
    /// Not removed, because of the setting `dry_run`.
    DryRun,
    Failed(BackendError),
}

pub(crate) struct Reconciler<L> {
    pub(crate) settings: OrphansConfig,
    lookup: L,
    orphans: FirstSeen,
    /// Volumes in the ledger without a PersistentVolume. Kept apart, so that their time as an orphan starts
    /// at zero if the ledger loses them.
    unbound: FirstSeen,
}

impl<L: Lookup> Reconciler<L> {
    pub(crate) fn new(settings: OrphansConfig, lookup: L) -> Self {
        Self { settings, lookup, orphans: FirstSeen::default(), unbound: FirstSeen::default() }
    }

    /// Lists all orphans, oldest first. If any part fails, it returns none and changes nothing.
    pub(crate) async fn find_orphans(
        &mut self,
        backend: &Backend,
        now: Duration,
    ) -> Result<Vec<Orphan>, BackendError> {
        let objects = self.list(backend).await?;
        // Look up references after listing the appliance, so that volumes that were created meanwhile are
        // found.
        let objects = objects.into_iter().map(|object| (self.lookup.references(&object.volume), object));
        let (used, unused): (Vec<_>, Vec<_>) = objects.partition(|(references, _)| references.is_needed());
        self.orphans.record(unused.iter().map(|(_, object)| object.key()), now);
        let by_path = unused
            .iter()
            .filter(|(references, object)| !references.created_here && self.is_exclusive(object));
        let is_ledger_complete = by_path.count() <= self.lookup.volume_count();
        let mut orphans: Vec<Orphan> = unused
            .into_iter()
            .map(|(references, object)| {
                let seen_for = self.orphans.seen_for(&object.key(), now);
                let verdict = self.decide(&object, references, seen_for, is_ledger_complete);
                Orphan { object, seen_for, verdict }
            })
            .filter(|orphan| orphan.verdict != Verdict::Needed)
            .collect();
        orphans.extend(self.without_persistent_volume(used, now));
        orphans.sort_by(|one, other| {
            other.seen_for.cmp(&one.seen_for).then_with(|| one.object.key().cmp(&other.object.key()))
        });
        Ok(orphans)
    }

    /// The ledger's volumes that have had no PersistentVolume for the grace period. They remain if a claim is
    /// deleted before the response to CreateVolume arrives: then no DeleteVolume follows.
    fn without_persistent_volume(
        &mut self,
        used: Vec<(References, ApplianceObject)>,
        now: Duration,
    ) -> Vec<Orphan> {
        let is_unbound = |references: &References| {
            references.in_ledger && references.persistent_volume == PersistentVolume::Absent
        };
        let unbound = used.into_iter().filter(|(references, _)| is_unbound(references));
        let unbound: Vec<ApplianceObject> = unbound.map(|(_, object)| object).collect();
        self.unbound.record(unbound.iter().map(ApplianceObject::key), now);
        let grace = Duration::from_secs(self.settings.grace_seconds.into());
        let orphans = unbound.into_iter().map(|object| Orphan {
            seen_for: self.unbound.seen_for(&object.key(), now),
            verdict: Verdict::Kept { why: NO_PERSISTENT_VOLUME.to_owned() },
            object,
        });
        orphans.filter(|orphan| orphan.seen_for >= grace && !orphan.seen_for.is_zero()).collect()
    }

    /// Removes the removable orphans, oldest first, within the limits of the settings. Stops if the appliance
    /// is unreachable or there is a newer leader.
    pub(crate) async fn remove_orphans(
        &self,
        backend: &Backend,
        orphans: &[Orphan],
    ) -> Vec<(ApplianceObject, &'static str, Removal)> {
        let mut removals = Vec::new();
        if !self.settings.enabled {
            return removals;
        }
        let removable = orphans.iter().filter_map(|orphan| match &orphan.verdict {
            Verdict::Removable { because } => Some((orphan, *because)),
            Verdict::Needed | Verdict::Kept { .. } => None,
        });
        let bound = usize::try_from(self.settings.max_per_pass).unwrap_or(usize::MAX);
        for (orphan, because) in removable.take(bound) {
            let removal =
                if self.settings.dry_run { Removal::DryRun } else { self.remove(backend, orphan).await };
            let must_stop = matches!(
                removal,
                Removal::Failed(BackendError::Unavailable { .. } | BackendError::StaleTerm { .. })
            );
            removals.push((orphan.object.clone(), because, removal));
            if must_stop {
                break;
            }
        }
        removals
    }

    async fn remove(&self, backend: &Backend, orphan: &Orphan) -> Removal {
        let Orphan { object, seen_for, .. } = orphan;
        let Some(directory) = &object.directory else {
            let message = FOREIGN_FILE_NAME.to_owned();
            return Removal::Failed(BackendError::Rejected { message });
        };
        // Checks everything again, except whether the ledger is complete: that needs all objects of the pass.
        let is_unneeded =
            || self.decide(object, self.lookup.references(&object.volume), *seen_for, true).is_removable();
        match backend.volumes.remove_unneeded(&object.volume, directory, &is_unneeded).await {
            Ok(()) => Removal::Removed,
            Err(error) => Removal::Failed(error),
        }
    }

    fn decide(
        &self,
        object: &ApplianceObject,
        references: References,
        seen_for: Duration,
        is_ledger_complete: bool,
    ) -> Verdict {
        // Two names may lead to one pool, and then this is the volume itself.
        if let Some(other) = references.elsewhere {
            return Verdict::Kept { why: format!("the ledger has a volume of this name in pool {other}") };
        }
        let is_exclusive = self.is_exclusive(object);
        let may_be_removable = references.created_here || is_exclusive;
        let connections = if object.is_exported() && may_be_removable {
            self.lookup.connections(&object.volume)
        } else {
            NodeConnections::None
        };
        let facts = Facts {
            in_ledger: references.in_ledger,
            persistent_volume: references.persistent_volume,
            created_here: references.created_here,
            is_exclusive,
            has_driver_file_name: object.directory.is_some(),
            is_ledger_complete,
            connections,
            seen_for,
        };
        decide(&facts, Duration::from_secs(self.settings.grace_seconds.into()))
    }

    fn is_exclusive(&self, object: &ApplianceObject) -> bool {
        let below = |path: &AppliancePath| {
            object.file_path.strip_prefix(path.as_str()).is_some_and(|rest| rest.starts_with('/'))
        };
        self.settings.exclusive_volume_paths.iter().any(below)
    }

    /// All disks and files on the appliance that have a volume's name.
    async fn list(&self, backend: &Backend) -> Result<Vec<ApplianceObject>, BackendError> {
        let disks = backend.volumes.list().await?;
        let mut objects: Vec<ApplianceObject> = disks.into_iter().map(ApplianceObject::of_disk).collect();
        let mut directories = self.lookup.directories();
        directories.extend(self.settings.exclusive_volume_paths.iter().cloned());
        for directory in directories.into_iter().take(MAX_DIRECTORIES) {
            let files = backend.volumes.files_without_disk(&directory).await?;
            let files = files.into_iter();
            objects.extend(files.map(|volume| ApplianceObject::of_file(volume, directory.clone())));
        }
        Ok(objects)
    }
}

impl References {
    fn is_needed(&self) -> bool {
        self.elsewhere.is_none() && (self.in_ledger || self.persistent_volume == PersistentVolume::Present)
    }
}
