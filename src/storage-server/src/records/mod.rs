//! The files of a pool:
//!
//! ```text
//! csi/pvc-1.img                   a volume's data, with the path that its StorageClass gives
//! .rds-csi/volumes/pvc-1.json     its record
//! .rds-csi/descriptions/pvc-1     its claim, class and VM, for a new cluster
//! .rds-csi/exports/pvc-1/7.json   the export of its attachment with generation 7
//! .rds-csi/exports/pvc-1/5.cut    an export that was cut
//! .rds-csi/snapshots/snapshot-1/  a snapshot: snapshot.json and pvc-1.img, or `lost` once it is given up
//! .rds-csi/bases/pvc-2.img        the data with which a read-only restore began, if its snapshot may be gone
//! .rds-csi/trash/pvc-3.img        deleted or replaced data, under the ID with which it would come back; and pvc-3.json
//! .rds-csi/trash/pvc-4.new        the data that a prepared replacement will give a volume
//! .rds-csi/hosts/NQN.json         a host with exports, its key and the secret part of its NQN
//! .rds-csi/nodes.json             the addresses that the storage port admits, while it is closed to others
//! .rds-csi/ledger/000007.backup   a backup of the ledger; `latest` links to the newest
//! .rds-csi/settings.json          a copy of the server's settings, for a new system
//! .rds-csi/fence                  the highest fence number that was accepted; also the lock
//! .rds-csi/probe                  overwritten every few seconds, to see that the disk works
//! .rds-csi/ballast                space that is given up when the file system is full
//! .rds-csi/moving                 the old blocks of the piece of a volume that is getting new ones
//! .rds-csi/identity.json          the pool's ID, and the cluster that owns it
//! .rds-csi/takeover.json          the fence's term when the pool was last taken from another owner
//! .rds-csi/makers/pvc-1           a link whose target is the owner that made this volume or snapshot
//! .rds-csi/format                 the version of all this
//! ```
//!
//! Cuts and deletions need no new file, so that they work on a full file system.
//!
//! A damaged record affects only its own object: reading it fails with [`PoolError::Damaged`], and listings leave it out.

mod ballast;
mod bases;
mod descriptions;
mod fence;
mod identity;
mod ledger_backups;
mod locks;
mod provenance;
mod snapshots;
mod syncs;
mod trash;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use appliance::{DiskSpec, ExportId, FenceNumber, PoolIdentity};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::{AppliancePath, Generation, HostKey, HostSecret, NodeId, Nqn, PoolId, VolumeId};

use crate::config::ServerConfig;
use crate::durable::{at, if_there};
use crate::error::{PoolError, Result};
use crate::store::Store;
use crate::system::{Disk, Hold, Naming, System};
pub(crate) use ballast::BALLAST_BYTES;
pub(crate) use snapshots::{Origin, SnapshotRecord, reserved_bytes, snapshot_path};
pub(crate) use trash::{Kind, Removal, TrashRecord};

/// [`AppliancePath`] has no hidden components, so no volume is in it.
pub(crate) const STATE_DIRECTORY: &str = ".rds-csi";
const ADMITTED_NODES: &str = "nodes.json";
/// From the first secret host NQN on. Release 0.4.0 would export under the public ones, which fails the nodes' I/O. It refuses
/// this format instead, so their I/O waits.
const FORMAT_WITH_SECRETS: &str = "rds-csi pool format 2\n";
const FORMAT: &str = "rds-csi pool format 1\n";
const RECORD_SUFFIX: &str = ".json";
/// After the name of a record: it was written again.
const REPAIRED_SUFFIX: &str = ".repaired";
const CUT_SUFFIX: &str = ".cut";
/// Number of a volume's last cuts that are kept.
const CUTS_KEPT: usize = 32;
const MAX_RECORD_BYTES: u64 = 1 << 20;
const PROBE_BYTES: usize = 4096;

/// The damaged records of one kind: whose each is, and an error that names its file.
pub(crate) type Damaged<K> = Vec<(K, PoolError)>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) volume: VolumeId,
    pub(crate) directory: AppliancePath,
    /// The file is larger after an interrupted expansion, and never smaller.
    pub(crate) size_bytes: u64,
    /// As in the PersistentVolume, for imports. No subsystem has this name.
    pub(crate) nqn: Nqn,
    pub(crate) nvme_port: u16,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_preallocated: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unfinished: Option<Preallocation>,
    /// Release 0.4.0 ignores it, and leaves the rest of the volume thin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) filling: Option<Filling>,
    /// Present if the volume is a read-only restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
    /// Since 1970. Absent if a release before 0.5.0 made the volume, or it was undeleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) created_at_ms: Option<u64>,
    /// It is known to be no clone, and its data was never replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) began_empty: bool,
    /// The last replacement that was begun. It is prepared for as long as its copy exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replacement: Option<VolumeId>,
}

impl VolumeRecord {
    pub(crate) fn of(spec: &DiskSpec) -> Self {
        Self {
            volume: spec.volume.clone(),
            directory: spec.directory.clone(),
            size_bytes: spec.size.bytes(),
            nqn: spec.nqn.clone(),
            nvme_port: spec.nvme_port,
            is_preallocated: spec.is_preallocated,
            unfinished: None,
            filling: None,
            origin: None,
            created_at_ms: None,
            began_empty: false,
            replacement: None,
        }
    }

    /// The record by `spec`, with what only this one knows.
    pub(crate) fn renewed(self, spec: &DiskSpec) -> Self {
        let Self { unfinished, filling, origin, created_at_ms, began_empty, replacement, .. } = self;
        Self { unfinished, filling, origin, created_at_ms, began_empty, replacement, ..Self::of(spec) }
    }

    /// `None` unless the volume is a read-only restore that is not expendable.
    pub(crate) fn kept_origin(&self) -> Option<&Origin> {
        self.origin.as_ref().filter(|origin| !origin.is_expendable)
    }

    /// 0 unless a growth is being preallocated.
    pub(crate) fn growing_to_bytes(&self) -> u64 {
        match self.unfinished {
            Some(Preallocation::Growth { to_bytes }) => to_bytes,
            Some(Preallocation::Creation { .. }) | None => 0,
        }
    }
}

/// What is left to write of a preallocated volume that can be used meanwhile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Filling {
    pub(crate) from_bytes: u64,
    /// The volume is a clone, and gets blocks of its own.
    pub(crate) unshares: bool,
}

/// What is left to write of a preallocated volume before it can be used, or has its new size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Preallocation {
    /// The volume has never been exported.
    Creation { written_bytes: u64 },
    /// The size of the file is the progress.
    Growth { to_bytes: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportRecord {
    pub(crate) volume: VolumeId,
    pub(crate) generation: Generation,
    pub(crate) nqn: Nqn,
    pub(crate) node: NodeId,
    pub(crate) host: Nqn,
    /// The file that the kernel has open. If it is replaced, a second export would serve other data.
    pub(crate) inode: u64,
    /// The only I/O queues that it offers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) io_queues: Option<u32>,
}

impl ExportRecord {
    pub(crate) fn id(&self) -> ExportId {
        ExportId { volume: self.volume.clone(), generation: self.generation }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostRecord {
    pub(crate) node: NodeId,
    pub(crate) key: Option<HostKey>,
    /// When the key was made, in seconds since 1970.
    pub(crate) issued_at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<HostSecret>,
}

#[derive(Debug)]
pub(crate) struct Records {
    disk: Arc<dyn Disk>,
    store: Arc<dyn Store>,
    root: PathBuf,
    state: PathBuf,
    /// During [`Records::syncing_once`].
    group: Mutex<Option<syncs::Group>>,
    /// See [`Records::has_foreign_change`].
    last_fence: Mutex<Option<FenceNumber>>,
    /// See [`Records::durable_identity`].
    synced_identity: Mutex<Option<PoolIdentity>>,
    /// See [`Records::take_last_cut`].
    last_cut: Mutex<Option<ExportId>>,
    /// See [`Records::keep`].
    kept: Mutex<Option<Hold>>,
}

impl Records {
    /// Keeps `held` until the records are dropped. Whatever has a file of the pool open has them too.
    pub(crate) fn keep(&self, held: Option<Hold>) {
        *self.kept.lock() = held;
    }

    fn of(config: &ServerConfig, system: &System) -> Self {
        Self {
            disk: system.disk.clone(),
            store: system.store.clone(),
            kept: Mutex::default(),
            root: config.directory.clone(),
            state: config.directory.join(STATE_DIRECTORY),
            group: Mutex::default(),
            last_fence: Mutex::default(),
            synced_identity: Mutex::default(),
            last_cut: Mutex::default(),
        }
    }

    pub(crate) fn exist(config: &ServerConfig, system: &System) -> Result<bool> {
        Ok(system.disk.try_exists(&Self::of(config, system).state.join("format"))?)
    }

    /// Makes the directory a pool. Returns false if it is one already.
    pub(crate) fn create(config: &ServerConfig, system: &System) -> Result<bool> {
        let (records, root) = (Self::of(config, system), &config.directory);
        if Self::exist(config, system)? {
            return Ok(false);
        }
        for directory in ["volumes", "exports", "hosts"] {
            records.disk.create_directory(root, &records.state.join(directory))?;
        }
        records.create_fence()?;
        records.fill_ballast();
        let pool = PoolId::parse(&random_id()).map_err(io::Error::other)?;
        records.store_identity(&PoolIdentity { pool: Some(pool), owner: None })?;
        records.disk.replace(&records.state.join("format"), FORMAT.as_bytes())?;
        Ok(true)
    }

    /// Never creates a pool: the mount point of a missing disk would look like one without volumes.
    pub(crate) fn open(config: &ServerConfig, system: &System) -> Result<Self> {
        let records = Self::of(config, system);
        records.check_format().map(|()| records)
    }

    /// Also fails if the pool was unmounted since it was opened.
    pub(crate) fn check_format(&self) -> Result<()> {
        let path = self.state.join("format");
        let problem = match if_there(self.disk.read_text(&path)).map_err(at(&path))? {
            Some(format) if format == FORMAT || format == FORMAT_WITH_SECRETS => return Ok(()),
            Some(format) => {
                format!("has {:?}, which this program does not know; upgrade rds-csi", format.trim())
            }
            None if !self.disk.find(&self.root).is_ok_and(|found| found.is_directory) => {
                "is not a directory; create it, and mount the pool's disk there".to_owned()
            }
            None => "is not a pool; mount the pool's disk there".to_owned(),
        };
        Err(PoolError::Failed(format!("{} {problem}", self.root.display())))
    }

    /// For a file that exists only during one turn. Turns that may run at once need different names.
    pub(crate) fn scratch_path(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// Makes a write durable, in a file without a meaning.
    pub(crate) fn write_probe(&self) -> Result<()> {
        let (path, content) = (self.state.join("probe"), [b'\n'; PROBE_BYTES]);
        if !self.disk.find(&path).is_ok_and(|found| found.is_file) || self.disk.read_link(&path).is_ok() {
            self.check_format()?;
            self.disk.change(Naming::RemoveTree(&path))?;
            self.disk.create(&path, 0)?;
        }
        Ok(self.disk.overwrite(&path, &content, false)?.sync()?)
    }

    pub(crate) fn state_directory(&self) -> &Path {
        &self.state
    }

    /// The place of a path that the controllers know.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// The names in one of the volumes' directories.
    pub(crate) fn names_in(&self, directory: &AppliancePath) -> Result<Vec<String>> {
        Ok(self.disk.names(&self.path(directory.as_str()))?)
    }

    pub(crate) fn create_directory(&self, directory: &AppliancePath) -> Result<()> {
        Ok(self.disk.create_directory(&self.root, &self.path(directory.as_str()))?)
    }

    fn volume_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join(format!("volumes/{volume}{RECORD_SUFFIX}"))
    }

    pub(crate) fn volume(&self, volume: &VolumeId) -> Result<Option<VolumeRecord>> {
        self.read_checked(&self.volume_path(volume), |record: &VolumeRecord| record.volume == *volume)
    }

    /// The volumes with a record, readable or not.
    pub(crate) fn volume_ids(&self) -> Result<Vec<VolumeId>> {
        let names = self.disk.names(&self.state.join("volumes"))?;
        Ok(names.iter().filter_map(|name| VolumeId::parse(name.strip_suffix(RECORD_SUFFIX)?).ok()).collect())
    }

    pub(crate) fn store_volume(&self, record: &VolumeRecord) -> Result<()> {
        self.write(&self.volume_path(&record.volume), record)
    }

    fn repair_mark(&self, volume: &VolumeId) -> PathBuf {
        self.state.join(format!("volumes/{volume}{RECORD_SUFFIX}{REPAIRED_SUFFIX}"))
    }

    /// A repair must not hide that the file system has lost a record.
    pub(crate) fn mark_repaired(&self, volume: &VolumeId) -> Result<()> {
        Ok(self.disk.replace(&self.repair_mark(volume), b"")?)
    }

    /// The records of volumes that were written again.
    pub(crate) fn repaired(&self) -> Result<Vec<PathBuf>> {
        let directory = self.state.join("volumes");
        let names = self.disk.names(&directory)?;
        Ok(names
            .iter()
            .filter_map(|name| Some(directory.join(name.strip_suffix(REPAIRED_SUFFIX)?)))
            .collect())
    }

    /// Removes the records of a volume that the kernel does not export.
    pub(crate) fn remove_volume(&self, volume: &VolumeId) -> Result<()> {
        let record = self.volume_path(volume);
        self.disk.change(Naming::RemoveTree(&self.exports_path(volume)))?;
        self.disk.sync_parent(&self.exports_path(volume))?;
        self.disk.change(Naming::RemoveTree(&self.repair_mark(volume)))?;
        self.disk.change(Naming::RemoveTree(&record))?;
        self.remove_description(volume)?;
        Ok(self.disk.sync_parent(&record)?)
    }

    fn exports_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join("exports").join(volume.as_str())
    }

    fn export_path(&self, volume: &VolumeId, generation: Generation, suffix: &str) -> PathBuf {
        self.exports_path(volume).join(format!("{generation}{suffix}"))
    }

    pub(crate) fn exports_of(&self, volume: &VolumeId) -> Result<Vec<ExportRecord>> {
        Ok(self.read_exports(volume)?.0)
    }

    pub(crate) fn damaged_exports_of(&self, volume: &VolumeId) -> Result<Damaged<Generation>> {
        Ok(self.read_exports(volume)?.1)
    }

    pub(crate) fn read_exports(&self, volume: &VolumeId) -> Result<(Vec<ExportRecord>, Damaged<Generation>)> {
        let read = |generation: &Generation| {
            let is_own = |record: &ExportRecord| record.volume == *volume && record.generation == *generation;
            self.read_checked(&self.export_path(volume, *generation, RECORD_SUFFIX), is_own)
        };
        self.read_all(&self.exports_path(volume), |name| name.parse().ok().map(Generation), read)
    }

    /// The volumes that have or had an export.
    pub(crate) fn exported_volumes(&self) -> Result<Vec<VolumeId>> {
        Ok(self
            .disk
            .names(&self.state.join("exports"))?
            .iter()
            .filter_map(|name| VolumeId::parse(name).ok())
            .collect())
    }

    /// The directory outlasts the volume's last export.
    pub(crate) fn was_exported(&self, volume: &VolumeId) -> Result<bool> {
        Ok(self.disk.try_exists(&self.exports_path(volume))?)
    }

    pub(crate) fn all_exports(&self) -> Result<Vec<ExportRecord>> {
        let exports = self.exported_volumes()?.into_iter().map(|volume| self.exports_of(&volume));
        Ok(exports.collect::<Result<Vec<_>>>()?.concat())
    }

    /// Stops at the first one.
    pub(crate) fn has_exports(&self) -> Result<bool> {
        for volume in self.exported_volumes()? {
            if !self.exports_of(&volume)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn store_export(&self, export: &ExportRecord) -> Result<()> {
        self.disk.change(Naming::Directory(&self.exports_path(&export.volume)))?;
        self.write_in_group(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX), export)
    }

    /// Removes an export that no host could connect to yet.
    pub(crate) fn remove_export(&self, export: &ExportRecord) -> Result<()> {
        Ok(self.disk.remove(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX))?)
    }

    /// Records that these exports of the volume were cut.
    pub(crate) fn store_cuts(&self, volume: &VolumeId, generations: &[Generation]) -> Result<()> {
        for generation in generations {
            let [from, to] =
                [RECORD_SUFFIX, CUT_SUFFIX].map(|suffix| self.export_path(volume, *generation, suffix));
            self.with_room(|| self.disk.change(Naming::Rename { from: &from, to: &to }))?;
            *self.last_cut.lock() = Some(ExportId { volume: volume.clone(), generation: *generation });
        }
        let directory = self.exports_path(volume);
        let mut cuts: Vec<u64> = self
            .disk
            .names(&directory)?
            .iter()
            .filter_map(|name| name.strip_suffix(CUT_SUFFIX)?.parse().ok())
            .collect();
        cuts.sort_unstable();
        for old in cuts.into_iter().rev().skip(CUTS_KEPT) {
            self.disk.change(Naming::RemoveTree(&self.export_path(volume, Generation(old), CUT_SUFFIX)))?;
        }
        Ok(self.sync_directory(&directory)?)
    }

    /// The export that this process has cut last, if it has cut one since the last call.
    pub(crate) fn take_last_cut(&self) -> Option<ExportId> {
        self.last_cut.lock().take()
    }

    pub(crate) fn has_export(&self, ExportId { volume, generation }: &ExportId) -> bool {
        self.disk.exists(&self.export_path(volume, *generation, RECORD_SUFFIX))
    }

    pub(crate) fn was_cut(&self, volume: &VolumeId, generation: Generation) -> Result<bool> {
        Ok(self.disk.try_exists(&self.export_path(volume, generation, CUT_SUFFIX))?)
    }

    fn host_path(&self, host: &Nqn) -> PathBuf {
        self.state.join(format!("hosts/{host}{RECORD_SUFFIX}"))
    }

    pub(crate) fn host(&self, host: &Nqn) -> Result<Option<HostRecord>> {
        self.read(&self.host_path(host))
    }

    /// The hosts with a record, readable or not.
    pub(crate) fn host_names(&self) -> Result<Vec<Nqn>> {
        let names = self.disk.names(&self.state.join("hosts"))?;
        Ok(names.iter().filter_map(|name| Nqn::parse(name.strip_suffix(RECORD_SUFFIX)?).ok()).collect())
    }

    pub(crate) fn damaged_hosts(&self) -> Result<Damaged<Nqn>> {
        Ok(self.read_all(&self.state.join("hosts"), |name| Nqn::parse(name).ok(), |host| self.host(host))?.1)
    }

    pub(crate) fn store_host(&self, host: &Nqn, record: &HostRecord) -> Result<()> {
        let format = self.state.join("format");
        if record.secret.is_some() && self.disk.read_text(&format).map_err(at(&format))? == FORMAT {
            self.disk.replace(&format, FORMAT_WITH_SECRETS.as_bytes())?;
        }
        self.write_in_group(&self.host_path(host), record)
    }

    pub(crate) fn sync_hosts(&self) -> Result<()> {
        Ok(self.disk.sync_directory(&self.state.join("hosts"))?)
    }

    pub(crate) fn remove_host(&self, host: &Nqn) -> Result<()> {
        Ok(self.disk.remove(&self.host_path(host))?)
    }

    pub(crate) fn admitted_nodes(&self) -> Result<Option<BTreeSet<IpAddr>>> {
        self.read(&self.state.join(ADMITTED_NODES))
    }

    pub(crate) fn store_admitted_nodes(&self, nodes: Option<&BTreeSet<IpAddr>>) -> Result<()> {
        let path = self.state.join(ADMITTED_NODES);
        // On a full disk, an outdated list must not stay.
        let stored = nodes.map(|nodes| self.write(&path, nodes));
        if !matches!(stored, Some(Ok(()))) {
            self.disk.remove(&path)?;
        }
        stored.unwrap_or(Ok(()))
    }

    fn read<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>> {
        match if_there(self.disk.read(path, MAX_RECORD_BYTES)).map_err(PoolError::from) {
            Ok(None) => Ok(None),
            Ok(Some(json)) if json.is_empty() => Err(damage(path, "it is empty")),
            // serde's own message may quote a value, which may be a key.
            Ok(Some(json)) => serde_json::from_slice(&json).map(Some).map_err(|error| {
                damage(
                    path,
                    format_args!("it is invalid at line {}, column {}", error.line(), error.column()),
                )
            }),
            Err(error) if error.is_of_process() => Err(error),
            Err(error) => Err(damage(path, error)),
        }
    }

    fn read_checked<T: DeserializeOwned>(
        &self,
        path: &Path,
        is_own: impl Fn(&T) -> bool,
    ) -> Result<Option<T>> {
        match self.read(path)? {
            Some(record) if !is_own(&record) => Err(damage(path, "its content does not match its name")),
            record => Ok(record),
        }
    }

    /// Reads each record in a directory whose name is a key.
    fn read_all<K, T>(
        &self,
        directory: &Path,
        key_of: impl Fn(&str) -> Option<K>,
        read: impl Fn(&K) -> Result<Option<T>>,
    ) -> Result<(Vec<T>, Damaged<K>)> {
        let (mut records, mut damaged) = (Vec::new(), Vec::new());
        // A process that was killed may have left temporary files.
        for key in
            self.disk.names(directory)?.iter().filter_map(|name| key_of(name.strip_suffix(RECORD_SUFFIX)?))
        {
            match read(&key) {
                Ok(record) => records.extend(record),
                Err(error) if error.is_damage() => damaged.push((key, error)),
                Err(error) => return Err(error),
            }
        }
        Ok((records, damaged))
    }

    fn write(&self, path: &Path, record: &impl Serialize) -> Result<()> {
        Ok(self.disk.replace(path, &to_json(record)?)?)
    }
}

fn random_id() -> String {
    let bytes = (u128::from(tasks::random()) << 64 | u128::from(tasks::random())).to_be_bytes();
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

fn damage(path: &Path, cause: impl ToString) -> PoolError {
    PoolError::Damaged { path: path.to_owned(), cause: cause.to_string() }
}

fn to_json(record: &impl Serialize) -> Result<Vec<u8>> {
    Ok(serde_json::to_vec_pretty(record).map_err(io::Error::from)?)
}
