//! What the machine remembers outside the pool: the fence number of the pool's last cut. A pool with a lower number is an
//! older copy, whose records would bring back exports that were cut. The fence is raised before the cut is made, so the machine
//! also remembers the export that was cut last: a copy from between the two still has its record.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use appliance::{ExportId, FenceNumber, PoolIdentity};
use parking_lot::Mutex;
use types::{Generation, PoolId, SnapshotId, VolumeId};

use crate::config::ServerConfig;
use crate::durable::if_there;
use crate::system::{Disk, Naming, System, age_of};

/// One sector, so that the file is overwritten in place.
const LAST_CUT_BYTES: usize = 512;
const CURRENT: &str = "current";
const SUSPECT: &str = "suspect";

#[derive(Debug, Default)]
struct LastCut {
    number: u64,
    pool: String,
    /// False from when a pool was found to be older until a leader has confirmed its exports.
    is_current: bool,
    export: Option<ExportId>,
}

impl LastCut {
    fn is_of(&self, identity: &PoolIdentity) -> bool {
        identity.pool.as_ref().is_some_and(|id| id.as_str() == self.pool)
    }
}

#[derive(Debug)]
pub(crate) struct Witness {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// A machine has one pool for each port.
    port: u16,
    /// A read must not meet a write of another turn.
    writing: Mutex<()>,
}

impl Witness {
    pub(crate) fn of(config: &ServerConfig, system: &System) -> Self {
        Self {
            disk: system.disk.clone(),
            directory: config.state_directory(),
            port: config.listen.port(),
            writing: Mutex::default(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}-{}", self.port))
    }

    /// `None` if there is no such file. One that cannot be read vouches for no pool.
    fn last_cut(&self) -> Option<LastCut> {
        let _not_half_written = self.writing.lock();
        let text = if_there(self.disk.read_text(&self.path("last-cut"))).unwrap_or(Some(String::new()))?;
        let parse = || {
            let (number, pool, state, export) = match Vec::from_iter(text.split_whitespace())[..] {
                [number, pool, state] => (number, pool, state, None),
                [number, pool, state, volume, generation] => {
                    let (volume, generation) =
                        (VolumeId::parse(volume).ok()?, Generation(generation.parse().ok()?));
                    (number, pool, state, Some(ExportId { volume, generation }))
                }
                _ => return None,
            };
            Some(LastCut {
                number: number.parse().ok()?,
                pool: pool.to_owned(),
                is_current: state == CURRENT,
                export,
            })
        };
        Some(parse().unwrap_or_default())
    }

    /// Whether the pool is known to have all cuts. One that no cluster has claimed has no history to compare.
    ///
    /// Reads the fence last, as a cut raises it first.
    pub(crate) fn vouches_for<E>(
        &self,
        identity: &PoolIdentity,
        fence: impl FnOnce() -> Result<FenceNumber, E>,
    ) -> Result<bool, E> {
        let (last, fence) = (self.last_cut(), fence()?);
        Ok(last.map_or(identity.owner.is_none(), |last| {
            last.is_current && last.is_of(identity) && last.number <= fence.raw()
        }))
    }

    /// The number that the pool's fence has had at least.
    pub(crate) fn floor(&self, identity: &PoolIdentity) -> FenceNumber {
        FenceNumber::from_raw(
            self.last_cut().filter(|last| last.is_of(identity)).map_or(0, |last| last.number),
        )
    }

    /// The export that the pool has cut last, unless the pool was found to be older since.
    pub(crate) fn cut_export(&self) -> Option<ExportId> {
        self.last_cut()?.export
    }

    /// From now on, a copy of the pool with a lower number, or with that export, is known to be older.
    pub(crate) fn store(
        &self,
        pool: &PoolId,
        number: FenceNumber,
        is_current: bool,
        export: Option<ExportId>,
    ) -> io::Result<()> {
        let state = if is_current { CURRENT } else { SUSPECT };
        let export = export.map(|it| format!(" {} {}", it.volume, it.generation)).unwrap_or_default();
        let line = format!("{:020} {pool} {state}{export}\n", number.raw());
        let (path, text) = (self.path("last-cut"), format!("{line:LAST_CUT_BYTES$}"));
        // In place if possible, which also works on a full file system.
        if self.disk.find(&path).is_ok_and(|found| (1..=text.len() as u64).contains(&found.size_bytes)) {
            let writing = self.writing.lock();
            let written = self.disk.overwrite(&path, text.as_bytes(), false);
            drop(writing);
            return written?.sync();
        }
        self.create_directory()?;
        self.disk.replace(&path, text.as_bytes())
    }

    /// Whether this machine has never served a pool that has an owner.
    pub(crate) fn is_blank(&self) -> bool {
        self.last_cut().is_none()
    }

    /// Until a leader has confirmed the pool's exports.
    pub(crate) fn vouch_for_none(&self) -> io::Result<()> {
        self.create_directory()?;
        self.disk.replace(&self.path("last-cut"), b"")
    }

    fn create_directory(&self) -> io::Result<()> {
        self.disk.create_directory(self.directory.parent().unwrap_or(Path::new("/")), &self.directory)
    }

    /// Remembers it beyond the snapshot's deletion, which a backup tool does at once. The pool may be too full for this.
    pub(crate) fn note_given_up(&self, snapshot: &SnapshotId) -> io::Result<()> {
        let path = self.path("given-up");
        self.create_directory()
            .and_then(|()| self.disk.change(Naming::Write(&path, snapshot.as_str().as_bytes())))
    }

    /// The last snapshot that was given up, and how long ago.
    pub(crate) fn last_given_up(&self) -> Option<(SnapshotId, Duration)> {
        let path = self.path("given-up");
        let age = age_of(self.disk.find(&path).ok()?.modified_at).unwrap_or_default();
        Some((SnapshotId::parse(&self.disk.read_text(&path).ok()?).ok()?, age))
    }

    /// The mark can be a leftover, so only `Exports::is_stopped` says whether the pool is stopped.
    pub(crate) fn has_stop_mark(&self) -> bool {
        self.disk.exists(&self.path("stopped"))
    }

    pub(crate) fn set_stopped(&self, is_stopped: bool) -> io::Result<()> {
        let path = self.path("stopped");
        if is_stopped {
            self.create_directory().and_then(|()| self.disk.change(Naming::Write(&path, b"")))
        } else {
            self.disk.change(Naming::RemoveFile(&path))
        }
    }
}
