//! The files of a pool:
//!
//! ```text
//! csi/pvc-1.img                   a volume's data, with the path that its StorageClass gives
//! .rds-csi/volumes/pvc-1.json     its record
//! .rds-csi/exports/pvc-1/7.json   the export of its attachment with generation 7
//! .rds-csi/exports/pvc-1/5.cut    an export that was cut
//! .rds-csi/snapshots/snapshot-1/  a snapshot: snapshot.json, and pvc-1.img
//! .rds-csi/hosts/NQN.json         a host with exports, and its key
//! .rds-csi/fence                  the highest fence number that was accepted; also the lock
//! .rds-csi/format                 the version of all this
//! ```
//!
//! Cuts and deletions create no file, so that they work on a full file system.

mod snapshots;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use backend::{FenceNumber, file_path};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use state_machine::{AppliancePath, Generation, HostKey, NodeId, Nqn, VolumeId};

use crate::durable::{self, at, if_there, names};
pub(crate) use snapshots::{SnapshotRecord, snapshot_path};

/// [`AppliancePath`] has no hidden components, so no volume is in it.
const STATE_DIRECTORY: &str = ".rds-csi";
const FORMAT: &str = "rds-csi pool format 1\n";
const RECORD_SUFFIX: &str = ".json";
const CUT_SUFFIX: &str = ".cut";
/// Number of a volume's last cuts that are kept.
const CUTS_KEPT: usize = 32;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) volume: VolumeId,
    pub(crate) directory: AppliancePath,
    /// The file is larger after an interrupted expansion, and never smaller.
    pub(crate) size_bytes: u64,
    /// As in the PersistentVolume, for imports. No subsystem has this name.
    pub(crate) nqn: Nqn,
    pub(crate) nvme_port: u16,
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
}

impl Records {
    fn at(root: &Path) -> Self {
        Self { root: root.to_owned(), state: root.join(STATE_DIRECTORY) }
    }

    /// Makes `root` a pool. Returns false if it is one already.
    pub(crate) fn create(root: &Path) -> io::Result<bool> {
        let records = Self::at(root);
        if records.state.join("format").try_exists()? {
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

    pub(crate) fn lock(&self) -> io::Result<Lock> {
        self.locked(File::lock)
    }

    pub(crate) fn lock_for_reading(&self) -> io::Result<Lock> {
        self.locked(File::lock_shared)
    }

    /// A second lock, held while replies to the nodes are held back.
    pub(crate) fn lock_for_pause(&self) -> io::Result<Lock> {
        File::open(&self.state)
            .and_then(|directory| directory.lock().map(|()| Lock(directory)))
            .map_err(at(&self.state))
    }

    fn locked(&self, lock: fn(&File) -> io::Result<()>) -> io::Result<Lock> {
        let path = self.fence_path();
        File::open(&path).and_then(|file| lock(&file).map(|()| Lock(file))).map_err(at(&path))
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
        durable::overwrite(&self.fence_path(), fence_text(number).as_bytes())
    }

    /// The place of a path that the controllers know.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub(crate) fn file_of(&self, record: &VolumeRecord) -> PathBuf {
        self.path(&file_path(&record.directory, &record.volume))
    }

    fn volume_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join(format!("volumes/{volume}{RECORD_SUFFIX}"))
    }

    pub(crate) fn volume(&self, volume: &VolumeId) -> io::Result<Option<VolumeRecord>> {
        read(&self.volume_path(volume))
    }

    pub(crate) fn volumes(&self) -> io::Result<Vec<VolumeRecord>> {
        read_all(&self.state.join("volumes"))
    }

    pub(crate) fn store_volume(&self, record: &VolumeRecord) -> io::Result<()> {
        write(&self.volume_path(&record.volume), record)
    }

    /// Removes the records of a volume without exports.
    pub(crate) fn remove_volume(&self, volume: &VolumeId) -> io::Result<()> {
        let cuts = self.exports_path(volume);
        if_there(fs::remove_dir_all(&cuts)).map_err(at(&cuts))?;
        durable::remove(&self.volume_path(volume))
    }

    fn exports_path(&self, volume: &VolumeId) -> PathBuf {
        self.state.join("exports").join(volume.as_str())
    }

    fn export_path(&self, volume: &VolumeId, generation: Generation, suffix: &str) -> PathBuf {
        self.exports_path(volume).join(format!("{generation}{suffix}"))
    }

    pub(crate) fn exports_of(&self, volume: &VolumeId) -> io::Result<Vec<ExportRecord>> {
        read_all(&self.exports_path(volume))
    }

    /// The exports of each volume. They are read as the iterator advances.
    pub(crate) fn exports(&self) -> io::Result<impl Iterator<Item = io::Result<Vec<ExportRecord>>> + use<>> {
        let directory = self.state.join("exports");
        Ok(names(&directory)?.into_iter().map(move |volume| read_all(&directory.join(volume))))
    }

    pub(crate) fn all_exports(&self) -> io::Result<Vec<ExportRecord>> {
        Ok(self.exports()?.collect::<io::Result<Vec<_>>>()?.concat())
    }

    pub(crate) fn store_export(&self, export: &ExportRecord) -> io::Result<()> {
        durable::create_directory(&self.state.join("exports"), &self.exports_path(&export.volume))?;
        write(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX), export)
    }

    /// Removes an export that no host could connect to yet.
    pub(crate) fn remove_export(&self, export: &ExportRecord) -> io::Result<()> {
        durable::remove(&self.export_path(&export.volume, export.generation, RECORD_SUFFIX))
    }

    /// Records that these exports of the volume were cut.
    pub(crate) fn store_cuts(&self, volume: &VolumeId, exports: &[ExportRecord]) -> io::Result<()> {
        for export in exports {
            let [from, to] =
                [RECORD_SUFFIX, CUT_SUFFIX].map(|suffix| self.export_path(volume, export.generation, suffix));
            fs::rename(&from, to).map_err(at(&from))?;
        }
        let directory = self.exports_path(volume);
        let mut cuts: Vec<u64> = names(&directory)?
            .iter()
            .filter_map(|name| name.strip_suffix(CUT_SUFFIX)?.parse().ok())
            .collect();
        cuts.sort_unstable();
        for old in cuts.into_iter().rev().skip(CUTS_KEPT) {
            fs::remove_file(self.export_path(volume, Generation(old), CUT_SUFFIX)).map_err(at(&directory))?;
        }
        durable::sync_directory(&directory)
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

    pub(crate) fn store_host(&self, host: &Nqn, record: &HostRecord) -> io::Result<()> {
        write(&self.host_path(host), record)
    }

    pub(crate) fn remove_host(&self, host: &Nqn) -> io::Result<()> {
        durable::remove(&self.host_path(host))
    }
}

/// Always of the same length.
fn fence_text(number: FenceNumber) -> String {
    format!("{:020}\n", number.raw())
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let record = fs::read(path).and_then(|json| Ok(serde_json::from_slice(&json)?));
    if_there(record).map_err(at(path))
}

fn read_all<T: DeserializeOwned>(directory: &Path) -> io::Result<Vec<T>> {
    // A process that was killed may have left temporary files.
    let records = names(directory)?.into_iter().filter(|name| name.ends_with(RECORD_SUFFIX));
    records.filter_map(|name| read(&directory.join(name)).transpose()).collect()
}

fn write(path: &Path, record: &impl Serialize) -> io::Result<()> {
    durable::replace(path, &serde_json::to_vec_pretty(record)?)
}
