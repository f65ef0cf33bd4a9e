//! The process of the pool's service, with its records. It may be killed at each change, and each sync blocks it.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use storage_server::system::{self, Disk, Draft, FileSystem, Hold, Naming, System, Unsynced};

use super::files::{Entry, File, Files, names_in};
use super::{POOL, Server, VOLUMES};
use crate::recorder::situations::Situation;
use crate::runtime::{ProcessId, block_for, block_for_ms, has_ended, kill, now_micros, random};
use crate::world::{World, lock};

/// In ms.
const SYNC_MS: (u64, u64) = (0, 3);
/// How often a thread looks whether the disk or a lock is free again.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// A request has about so many steps, at each of which its process may be killed.
const STEPS: u64 = 20;

#[derive(Clone)]
pub(super) struct Process {
    pub(super) world: Arc<World>,
    /// The number of the appliance.
    pub(super) on: usize,
    id: ProcessId,
    locked: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the service of appliance {}", self.on)
    }
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("the pool's paths are text")
}

/// Runs its function when it is dropped.
pub(super) struct OnDrop<F: FnMut()>(pub(super) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Process {
    pub(super) fn system(world: Arc<World>, on: usize, id: ProcessId) -> System {
        let this = Arc::new(Self { world, on, id, locked: Arc::default() });
        System { disk: this.clone(), store: this.clone(), configfs: this.clone(), kernel: this }
    }

    /// A thread of a killed process runs on until it blocks, without any effect.
    pub(super) fn server(&self) -> io::Result<MutexGuard<'_, Server>> {
        if has_ended(self.id) {
            Err(io::Error::other("the process was killed"))
        } else {
            Ok(self.world.server(self.on))
        }
    }

    /// The same before a change.
    pub(super) fn step(&self) -> io::Result<MutexGuard<'_, Server>> {
        let per_mille = self.world.appliances[self.on].faults().half_done_per_mille / STEPS;
        if !has_ended(self.id) && per_mille > 0 && random(|rng| rng.per_mille(per_mille)) {
            kill(self.id);
        }
        self.server()
    }

    pub(super) fn inspect<T>(
        &self,
        path: &Path,
        read: impl FnOnce(&Files, &str) -> io::Result<T>,
    ) -> io::Result<T> {
        read(self.server()?.files_of(text(path)), text(path))
    }

    pub(super) fn alter<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&mut Files, &str) -> io::Result<T>,
    ) -> io::Result<T> {
        change(self.step()?.files_of(text(path)), text(path))
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<Arc<File>> {
        self.inspect(path, Files::file)
    }

    pub(super) fn await_disk(&self, ms: (u64, u64)) -> io::Result<()> {
        block_for_ms(ms);
        while self.server().map(drop).map(|()| self.world.is_disk_hung(self.on))? {
            block_for(POLL);
        }
        Ok(())
    }

    /// Commits the log of the file system that has this path.
    pub(super) fn commit(&self, path: &Path) -> io::Result<()> {
        self.await_disk(SYNC_MS)?;
        if self.alter(path, |files, _| Ok(files.commit()))? {
            self.world.observe_pool(self.on);
        }
        Ok(())
    }

    fn check_room_for_record(&self, path: &Path) -> io::Result<()> {
        let is_full =
            self.server().map(|server| now_micros() < server.full_until && !server.has_freed_ballast)?;
        if is_full && path.starts_with(POOL) {
            self.world.count(Situation::NoRoomForRecord);
            return Err(rustix::io::Errno::NOSPC.into());
        }
        Ok(())
    }

    pub(super) fn create_file(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        self.alter(path, |files, path| {
            let file = files.new_file(&[], size_bytes);
            files.add(path, Entry::File(file))
        })?;
        self.commit(path)
    }
}

impl Server {
    fn files_of(&mut self, path: &str) -> &mut Files {
        if path.starts_with(POOL) { &mut self.pool } else { &mut self.system_disks[self.side] }
    }
}

impl Disk for Process {
    fn file_system(&self, _: &Path) -> io::Result<FileSystem> {
        Ok(FileSystem::Xfs)
    }

    fn find(&self, path: &Path) -> io::Result<system::Entry> {
        let (is_file, size_bytes, modified_at) = match self.file(path) {
            Err(error) if error.kind() == ErrorKind::IsADirectory => (false, 0, Duration::ZERO),
            file => file.map(|file| {
                let content = file.content();
                (true, content.size_bytes, content.modified_at)
            })?,
        };
        let (is_directory, modified_at) = (!is_file, UNIX_EPOCH + modified_at);
        Ok(system::Entry { is_file, is_directory, size_bytes, allocated_bytes: size_bytes, modified_at })
    }

    fn read(&self, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
        let mut bytes = self.file(path)?.content().bytes.clone();
        bytes.truncate(max_bytes.try_into().unwrap_or(usize::MAX));
        Ok(bytes)
    }

    fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        self.inspect(path, |files, path| match files.entry(path)? {
            Entry::Link(target) => Ok(target.into()),
            Entry::Directory | Entry::File(_) => Err(ErrorKind::InvalidInput.into()),
        })
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        self.inspect(directory, |files, directory| Ok(names_in(files.names(), directory)))
    }

    fn change(&self, change: Naming<'_>) -> io::Result<()> {
        match change {
            Naming::Directory(path) => {
                self.step().map(|mut server| server.files_of(text(path)).make_directories(text(path)))
            }
            Naming::Replace(path, bytes) | Naming::Write(path, bytes) => {
                self.check_room_for_record(path)?;
                self.alter(path, |files, path| {
                    let file = files.new_file(bytes, bytes.len() as u64);
                    files.replace(path, Entry::File(file))
                })
            }
            Naming::Rename { from, to } => {
                drop(self.step()?);
                if to.starts_with(VOLUMES)
                    && let Ok(file) = self.file(from)
                {
                    self.world.judge_swap(self.on, text(to), &file);
                }
                self.world.judge_removal(self.on, text(to));
                self.server()?.files_of(text(from)).rename(text(from), text(to))
            }
            Naming::HardLink { file, link } => {
                self.alter(link, |files, link| files.add(link, files.entry(text(file))?.clone()))
            }
            Naming::Symlink { target, link } => {
                self.alter(link, |files, link| files.add(link, Entry::Link(text(target).to_owned())))
            }
            Naming::RemoveFile(path) | Naming::RemoveTree(path) => {
                drop(self.step()?);
                self.world.judge_removal(self.on, text(path));
                self.server().map(|mut server| server.files_of(text(path)).remove_tree(text(path)))
            }
        }
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.commit(directory)
    }

    fn create(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        self.create_file(path, size_bytes)
    }

    fn overwrite(&self, path: &Path, bytes: &[u8], _: bool) -> io::Result<Box<dyn Unsynced>> {
        let file = self.alter(path, |files, path| files.file(path))?;
        {
            let mut content = file.content();
            let rest = content.bytes.get(bytes.len()..).unwrap_or_default();
            let written = [bytes, rest].concat();
            content.size_bytes = content.size_bytes.max(written.len() as u64);
            let before = std::mem::replace(&mut content.bytes, written);
            content.synced_bytes.get_or_insert(before);
        }
        Ok(Box::new(Open { process: self.clone(), file }))
    }

    fn draft(&self, directory: &Path, bytes: &[u8]) -> io::Result<Box<dyn Draft>> {
        self.check_room_for_record(directory)?;
        let file = self.alter(directory, |files, _| Ok(files.new_file(bytes, bytes.len() as u64)))?;
        Ok(Box::new(Open { process: self.clone(), file }))
    }

    fn allocate(&self, path: &Path, pieces: u64, piece_bytes: u64) -> io::Result<()> {
        self.server()?.has_freed_ballast = false;
        self.alter(path, |files, path| {
            let file = files.new_file(&[], pieces * piece_bytes);
            files.replace(path, Entry::File(file))
        })
    }

    fn truncate(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        self.server()?.has_freed_ballast = true;
        self.file(path).map(|file| file.content().size_bytes = size_bytes)
    }

    fn keep_open(&self, _: &Path) -> io::Result<Hold> {
        Ok(Box::new(()))
    }

    fn lock(&self, path: &Path) -> io::Result<Hold> {
        while self.inspect(path, |files, path| files.entry(path).map(drop)).map(|()| self.is_locked(path))? {
            block_for(POLL);
        }
        let (locked, path) = (self.locked.clone(), path.to_owned());
        lock(&locked).insert(path.clone());
        Ok(Box::new(OnDrop(move || _ = lock(&locked).remove(&path))))
    }

    fn is_locked(&self, path: &Path) -> bool {
        lock(&self.locked).contains(path)
    }
}

/// A record that the process has open.
#[derive(Debug)]
struct Open {
    process: Process,
    file: Arc<File>,
}

impl Unsynced for Open {
    /// As `fdatasync`, it does not commit the log.
    fn sync(&self) -> io::Result<()> {
        self.process.await_disk(SYNC_MS)?;
        self.file.content().synced_bytes = None;
        Ok(())
    }
}

impl Draft for Open {
    fn await_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn link(&self, path: &Path) -> io::Result<()> {
        self.process.alter(path, |files, path| files.add_draft(path, &self.file))
    }

    fn sync(&self) -> io::Result<()> {
        self.process.commit(Path::new(POOL))
    }
}
