//! The files of a pool:
//!
//! ```text
//! csi/pvc-1.img                   a volume's data, with the path that its StorageClass gives
//! .rds-csi/volumes/pvc-1.json     its record
//! .rds-csi/exports/pvc-1/7.json   the export of its attachment with generation 7
//! .rds-csi/exports/pvc-1/5.cut    an export that was cut
//! .rds-csi/snapshots/snapshot-1/  a snapshot: snapshot.json, and pvc-1.img
//! .rds-csi/bases/pvc-2.img        the data with which a read-only restore began, if its snapshot may be gone
//! .rds-csi/hosts/NQN.json         a host with exports, and its key
//! .rds-csi/ledger/000007.backup   a backup of the ledger; `latest` links to the newest
//! .rds-csi/fence                  the highest fence number that was accepted; also the lock
//! .rds-csi/ballast                space that is given up when the file system is full
//! .rds-csi/identity.json          the pool's ID, and the cluster that owns it
//! .rds-csi/takeover.json          the fence's term when the pool was last taken from another owner
//! .rds-csi/makers/pvc-1           a link whose target is the owner that made this volume or snapshot
//! .rds-csi/format                 the version of all this
//! ```
//!
//! Cuts and deletions create no file, so that they work on a full file system.
//!
//! A damaged record affects only its own object: reading it fails with [`is_damage`], and listings leave it out.

mod ballast;
mod bases;
mod identity;
mod ledger_backups;
mod provenance;
mod snapshots;
mod syncs;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use appliance::{ExportId, FenceNumber, PoolIdentity};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use state_machine::{AppliancePath, Generation, HostKey, NodeId, Nqn, PoolId, VolumeId};

use crate::durable::{self, at, if_there, names};
use crate::file_system::is_written_in_place;
use crate::store::Store;
pub(crate) use ballast::BALLAST_BYTES;
pub(crate) use snapshots::{Origin, SnapshotRecord, reserved_bytes, snapshot_path};

/// [`AppliancePath`] has no hidden components, so no volume is in it.
const STATE_DIRECTORY: &str = ".rds-csi";
const FORMAT: &str = "rds-csi pool format 1\n";
const RECORD_SUFFIX: &str = ".json";
/// After the name of a record: it was written again.
const REPAIRED_SUFFIX: &str = ".repaired";
const CUT_SUFFIX: &str = ".cut";
/// Number of a volume's last cuts that are kept.
const CUTS_KEPT: usize = 32;
const MAX_RECORD_BYTES: u64 = 1 << 20;
/// btrfs keeps a smaller file in its tree, and cannot overwrite it there without free space.
const PADDED_FENCE_BYTES: usize = 4096;

/// The damaged records of one kind: whose each is, and an error that names its file.
pub(crate) type Damaged<K> = Vec<(K, io::Error)>;

#[derive(Debug, Serialize, Deserialize)]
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
    /// Present if the volume is a read-only restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Origin>,
}

impl VolumeRecord {
    /// 0 unless a growth is being preallocated.
    pub(crate) fn growing_to_bytes(&self) -> u64 {
        match self.unfinished {
            Some(Preallocation::Growth { to_bytes }) => to_bytes,
            Some(Preallocation::Creation { .. }) | None => 0,
        }
    }
}

/// What is left to write of a preallocated volume.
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
}

/// Released when it is dropped or the process ends.
pub(crate) struct Lock(#[expect(dead_code, reason = "closing the file releases the lock")] File);

#[derive(Debug)]
pub(crate) struct Records {
    root: PathBuf,
    state: PathBuf,
    /// During [`Records::syncing_once`].
    group: Mutex<Option<syncs::Group>>,
}

impl Records {
    fn at(root: &Path) -> Self {
        Self { root: root.to_owned(), state: root.join(STATE_DIRECTORY), group: Mutex::default() }
    }

    pub(crate) fn exist(root: &Path) -> io::Result<bool> {
        Self::at(root).state.join("format").try_exists()
    }

    /// Makes `root` a pool. Returns false if it is one already.
    pub(crate) fn create(root: &Path) -> io::Result<bool> {
        let records = Self::at(root);
        if Self::exist(root)? {
            return Ok(false);
        }
        for directory in ["volumes", "exports", "hosts"] {
            durable::create_directory(root, &records.state.join(directory))?;
        }
        if !records.fence_path().try_exists()? {
            let zero = fence_text(FenceNumber::from_raw(0));
            durable::create_sparse(&records.fence_path(), zero.len() as u64)?;
            durable::overwrite(&records.fence_path(), zero.as_bytes())?;
        }
        records.fill_ballast();
        let pool = PoolId::parse(&uuid::Uuid::new_v4().to_string()).map_err(io::Error::other)?;
        records.store_identity(&PoolIdentity { pool: Some(pool), owner: None })?;
        durable::replace(&records.state.join("format"), FORMAT.as_bytes())?;
        Ok(true)
    }

    /// Never creates a pool: the mount point of a missing disk would look like one without volumes.
    pub(crate) fn open(root: &Path) -> io::Result<Self> {
        let records = Self::at(root);
        let path = records.state.join("format");
        let problem = match if_there(fs::read_to_string(&path)).map_err(at(&path))? {
            Some(format) if format == FORMAT => return Ok(records),
            Some(format) => format!("has {:?}, which this program does not know; upgrade rds-csi", format.trim()),
            None if !root.is_dir() => "is not a directory; create it, and mount the pool's disk there".to_owned(),
            None => "is not a pool; mount the pool's disk there, or create a new pool with `rds-csi storage-server init`".to_owned(),
        };
        Err(io::Error::other(format!("{} {problem}", root.display())))
    }

    /// For a file that exists only while its creator has the lock.
    pub(crate) fn scratch_path(&self) -> PathBuf {
        self.state.join("scratch")
    }

    pub(crate) fn lock(&self) -> io::Result<Lock> {
        self.locked(File::lock)
    }

    pub(crate) fn lock_for_reading(&self) -> io::Result<Lock> {
        self.locked(File::lock_shared)
    }

    /// A second lock, held while replies to the nodes are held back.
    pub(crate) fn lock_for_pause(&self) -> io::Result<Lock> {
        lock_directory(&self.state)
    }

    /// A third one, held during a piece of work in the background and the pause after it.
    pub(crate) fn lock_for_chore(&self) -> io::Result<Lock> {
        lock_directory(&self.state.join("volumes"))
    }

    fn locked(&self, lock: fn(&File) -> io::Result<()>) -> io::Result<Lock> {
        let path = self.fence_path();
        let Some(file) = if_there(File::open(&path)).map_err(at(&path))? else {
            // Usually the pool was unmounted after this process had started.
            Self::open(&self.root)?;
            return Err(io::Error::other(format!(
                "cannot read the fence number: {} is missing",
                path.display()
            )));
        };
        lock(&file).map_err(at(&path))?;
        Ok(Lock(file))
    }

    pub(crate) fn is_state_directory(&self, path: &Path) -> bool {
        path == self.state
    }

    fn fence_path(&self) -> PathBuf {
        self.state.join("fence")
    }

    pub(crate) fn fence(&self) -> io::Result<FenceNumber> {
        let path = self.fence_path();
        let number = fs::read_to_string(&path).and_then(|text| text.trim().parse().map_err(io::Error::other));
        number.map(FenceNumber::from_raw).map_err(|error| {
            io::Error::other(format!("cannot read the fence number in {}: {error}", path.display()))
        })
    }

    pub(crate) fn store_fence(&self, number: FenceNumber) -> io::Result<()> {
        let (path, text) = (self.fence_path(), fence_text(number));
        // Readers of all releases ignore the spaces.
        let is_padded = File::open(&path).is_ok_and(|file| is_written_in_place(&file));
        let width = if is_padded { PADDED_FENCE_BYTES } else { 0 };
        self.with_room(|| durable::overwrite(&path, format!("{text:width$}").as_bytes()))
    }

    /// The place of a path that the controllers know.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    fn volume_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join(format!("volumes/{volume}{RECORD_SUFFIX}"))
    }

    pub(crate) fn volume(&self, volume: &VolumeId) -> io::Result<Option<VolumeRecord>> {
        read_checked(&self.volume_path(volume), |record: &VolumeRecord| record.volume == *volume)
    }

    pub(crate) fn volumes(&self) -> io::Result<Vec<VolumeRecord>> {
        Ok(self.read_volumes()?.0)
    }

    pub(crate) fn damaged_volumes(&self) -> io::Result<Damaged<VolumeId>> {
        Ok(self.read_volumes()?.1)
    }

    fn read_volumes(&self) -> io::Result<(Vec<VolumeRecord>, Damaged<VolumeId>)> {
        read_all(&self.state.join("volumes"), |name| VolumeId::parse(name).ok(), |volume| self.volume(volume))
    }

    pub(crate) fn store_volume(&self, record: &VolumeRecord) -> io::Result<()> {
        write(&self.volume_path(&record.volume), record)
    }

    fn repair_mark(&self, volume: &VolumeId) -> PathBuf {
        self.state.join(format!("volumes/{volume}{RECORD_SUFFIX}{REPAIRED_SUFFIX}"))
    }

    /// A repair must not hide that the file system has lost a record.
    pub(crate) fn mark_repaired(&self, volume: &VolumeId) -> io::Result<()> {
        durable::replace(&self.repair_mark(volume), b"")
    }

    /// The records of volumes that were written again.
    pub(crate) fn repaired(&self) -> io::Result<Vec<PathBuf>> {
        let directory = self.state.join("volumes");
        let names = names(&directory)?;
        Ok(names
            .iter()
            .filter_map(|name| Some(directory.join(name.strip_suffix(REPAIRED_SUFFIX)?)))
            .collect())
    }

    /// Removes the records of a volume that the kernel does not export.
    pub(crate) fn remove_volume(&self, volume: &VolumeId) -> io::Result<()> {
        let record = self.volume_path(volume);
        durable::remove_tree(&self.exports_path(volume))?;
        durable::sync_parent(&self.exports_path(volume))?;
        durable::remove_tree(&self.repair_mark(volume))?;
        durable::remove_tree(&record)?;
        durable::sync_parent(&record)
    }

    fn exports_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join("exports").join(volume.as_str())
    }

    fn export_path(&self, volume: &VolumeId, generation: Generation, suffix: &str) -> PathBuf {
        self.exports_path(volume).join(format!("{generation}{suffix}"))
    }

    pub(crate) fn exports_of(&self, volume: &VolumeId) -> io::Result<Vec<ExportRecord>> {
        Ok(self.read_exports(volume)?.0)
    }

    pub(crate) fn damaged_exports_of(&self, volume: &VolumeId) -> io::Result<Damaged<Generation>> {
        Ok(self.read_exports(volume)?.1)
    }

    pub(crate) fn read_exports(
        &self,
        volume: &VolumeId,
    ) -> io::Result<(Vec<ExportRecord>, Damaged<Generation>)> {
        let read = |generation: &Generation| {
            let is_own = |record: &ExportRecord| record.volume == *volume && record.generation == *generation;
            read_checked(&self.export_path(volume, *generation, RECORD_SUFFIX), is_own)
        };
        read_all(&self.exports_path(volume), |name| name.parse().ok().map(Generation), read)
    }

    /// The volumes that have or had an export.
    pub(crate) fn exported_volumes(&self) -> io::Result<Vec<VolumeId>> {
        Ok(names(&self.state.join("exports"))?.iter().filter_map(|name| VolumeId::parse(name).ok()).collect())
    }

    /// The directory outlasts the volume's last export.
    pub(crate) fn was_exported(&self, volume: &VolumeId) -> io::Result<bool> {
        self.exports_path(volume).try_exists()
    }

    pub(crate) fn all_exports(&self) -> io::Result<Vec<ExportRecord>> {
        let exports = self.exported_volumes()?.into_iter().map(|volume| self.exports_of(&volume));
        Ok(exports.collect::<io::Result<Vec<_>>>()?.concat())
    }

    pub(crate) fn store_export(&self, export: &ExportRecord) -> io::Result<()> {
        durable::create_directory_unsynced(&self.exports_path(&export.volume))?;
        self.sync_directory(&self.state.join("exports"))?;
        self.write_in_group(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX), export)
    }

    /// Removes an export that no host could connect to yet.
    pub(crate) fn remove_export(&self, export: &ExportRecord) -> io::Result<()> {
        durable::remove(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX))
    }

    /// Records that these exports of the volume were cut.
    pub(crate) fn store_cuts(&self, volume: &VolumeId, generations: &[Generation]) -> io::Result<()> {
        for generation in generations {
            let [from, to] =
                [RECORD_SUFFIX, CUT_SUFFIX].map(|suffix| self.export_path(volume, *generation, suffix));
            self.with_room(|| fs::rename(&from, &to).map_err(at(&from)))?;
        }
        let directory = self.exports_path(volume);
        let mut cuts: Vec<u64> = names(&directory)?
            .iter()
            .filter_map(|name| name.strip_suffix(CUT_SUFFIX)?.parse().ok())
            .collect();
        cuts.sort_unstable();
        for old in cuts.into_iter().rev().skip(CUTS_KEPT) {
            durable::remove_tree(&self.export_path(volume, Generation(old), CUT_SUFFIX))?;
        }
        self.sync_directory(&directory)
    }

    pub(crate) fn was_cut(&self, volume: &VolumeId, generation: Generation) -> io::Result<bool> {
        self.export_path(volume, generation, CUT_SUFFIX).try_exists()
    }

    fn host_path(&self, host: &Nqn) -> PathBuf {
        self.state.join(format!("hosts/{host}{RECORD_SUFFIX}"))
    }

    pub(crate) fn host(&self, host: &Nqn) -> io::Result<Option<HostRecord>> {
        read(&self.host_path(host))
    }

    pub(crate) fn damaged_hosts(&self) -> io::Result<Damaged<Nqn>> {
        Ok(read_all(&self.state.join("hosts"), |name| Nqn::parse(name).ok(), |host| self.host(host))?.1)
    }

    pub(crate) fn store_host(&self, host: &Nqn, record: &HostRecord) -> io::Result<()> {
        self.write_in_group(&self.host_path(host), record)
    }

    pub(crate) fn remove_host(&self, host: &Nqn) -> io::Result<()> {
        durable::remove(&self.host_path(host))
    }

    /// What the files of the snapshots occupy that are not `listed`, as their records are damaged or missing.
    pub(crate) fn bytes_of_other_snapshots(
        &self,
        store: &dyn Store,
        listed: &[SnapshotRecord],
    ) -> io::Result<u64> {
        let directory = self.state.join("snapshots");
        let listed: BTreeSet<&str> = listed.iter().map(|record| record.id.as_str()).collect();
        let others = names(&directory)?.into_iter().filter(|name| !listed.contains(name.as_str()));
        let files = others.filter_map(|name| fs::read_dir(directory.join(name)).ok());
        let files = files.flat_map(|entries| entries.map_while(Result::ok));
        Ok(files.filter_map(|file| store.find(&file.path()).ok()?).map(|found| found.allocated_bytes).sum())
    }
}

fn lock_directory(path: &Path) -> io::Result<Lock> {
    File::open(path).and_then(|directory| directory.lock().map(|()| Lock(directory))).map_err(at(path))
}

/// Always of the same length.
fn fence_text(number: FenceNumber) -> String {
    format!("{:020}\n", number.raw())
}

/// Whether reading failed because of that record itself, so that a retry does not help.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}

fn damage(path: &Path, cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the record {} is damaged: {cause}", path.display()))
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let mut json = Vec::new();
    let is_of_process = |error: &io::Error| {
        [Errno::MFILE, Errno::NFILE, Errno::NOMEM].map(Some).contains(&Errno::from_io_error(error))
    };
    match if_there(File::open(path).and_then(|file| file.take(MAX_RECORD_BYTES).read_to_end(&mut json))) {
        Ok(None) => Ok(None),
        Ok(Some(0)) => Err(damage(path, "it is empty")),
        // serde's own message may quote a value, which may be a key.
        Ok(Some(_)) => serde_json::from_slice(&json).map(Some).map_err(|error| {
            damage(path, format_args!("it is invalid at line {}, column {}", error.line(), error.column()))
        }),
        Err(error) if is_of_process(&error) => Err(at(path)(error)),
        Err(error) => Err(damage(path, error)),
    }
}

fn read_checked<T: DeserializeOwned>(path: &Path, is_own: impl Fn(&T) -> bool) -> io::Result<Option<T>> {
    match read(path)? {
        Some(record) if !is_own(&record) => Err(damage(path, "its content does not match its name")),
        record => Ok(record),
    }
}

/// Reads each record in a directory whose name is a key.
fn read_all<K, T>(
    directory: &Path,
    key_of: impl Fn(&str) -> Option<K>,
    read: impl Fn(&K) -> io::Result<Option<T>>,
) -> io::Result<(Vec<T>, Damaged<K>)> {
    let (mut records, mut damaged) = (Vec::new(), Vec::new());
    // A process that was killed may have left temporary files.
    for key in names(directory)?.iter().filter_map(|name| key_of(name.strip_suffix(RECORD_SUFFIX)?)) {
        match read(&key) {
            Ok(record) => records.extend(record),
            Err(error) if is_damage(&error) => damaged.push((key, error)),
            Err(error) => return Err(error),
        }
    }
    Ok((records, damaged))
}

fn write(path: &Path, record: &impl Serialize) -> io::Result<()> {
    durable::replace(path, &serde_json::to_vec_pretty(record)?)
}
