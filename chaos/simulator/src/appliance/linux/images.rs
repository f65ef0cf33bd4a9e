//! The images of volumes and snapshots, on the simulated file system. Nothing zeroes a block, or asks for a list of blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::TryLockError;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use backend::BlockPage;
use state_machine::{AppliancePath, VolumeId};
use storage_server::system::{
    Disk, Estimate, Held, Hold, ImageCopy, Naming, Placed, Preallocator, Store, Stored, Survey, TargetIo,
    Turn, Usage,
};

use super::POOL;
use super::files::{BLOCK_BYTES, Content, Entry, File, below};
use super::process::{OnDrop, POLL, Process, text};
use super::trash::TRASH;
use crate::runtime::{block_for, block_for_ms, now_micros, random};
use crate::world::lock;

/// Durations in ms: of a piece of a preallocation, of a copy, and of the removal of a fragmented image.
const PIECE_MS: (u64, u64) = (2, 20);
const COPY_MS: (u64, u64) = (1, 500);
const SLOW_REMOVAL_MS: (u64, u64) = (1_500, 5_000);
/// How long it takes to read where an image has its blocks, in ms.
const PLACES_MS: (u64, u64) = (0, 20);
const FRAGMENTED_PER_MILLE: u64 = 150;
/// How long an image is kept free for a change that was refused.
const RIGHT_OF_WAY_US: u64 = 2_000_000;

fn stored(file: &File) -> Stored {
    let content = file.content();
    Stored {
        is_image: true,
        size_bytes: content.size_bytes,
        allocated_bytes: content.blocks.len() as u64 * BLOCK_BYTES,
        id: file.inode,
        device: 0,
        modified_at: Some(UNIX_EPOCH + content.modified_at),
    }
}

fn placed(file: &File) -> Placed {
    let ranges = file.content().blocks.values().map(|block| block.range()).collect();
    Placed { stored: stored(file), ranges }
}

/// `None` while a copy has the lock.
fn share(file: Arc<File>) -> Option<Hold> {
    let mut flock = lock(&file.flock);
    if flock.is_exclusive {
        return None;
    }
    flock.sharers += 1;
    drop(flock);
    Some(Box::new(OnDrop(move || lock(&file.flock).sharers -= 1)))
}

/// An image with the lock of a copy or a preallocation.
struct Locked {
    process: Process,
    file: Arc<File>,
}

impl Locked {
    fn wait_for(process: &Process, file: Arc<File>) -> io::Result<Self> {
        loop {
            drop(process.server()?);
            let mut flock = lock(&file.flock);
            if !flock.is_exclusive && flock.sharers == 0 && flock.wanted_until <= now_micros() {
                flock.is_exclusive = true;
                drop(flock);
                return Ok(Self { process: process.clone(), file });
            }
            drop(flock);
            block_for(POLL);
        }
    }
}

impl Drop for Locked {
    fn drop(&mut self) {
        lock(&self.file.flock).is_exclusive = false;
    }
}

impl Preallocator for Locked {
    fn stored(&self) -> io::Result<Stored> {
        Ok(stored(&self.file))
    }

    fn rewrite(&self, bytes: Range<u64>) -> io::Result<()> {
        self.process.await_disk(PIECE_MS)?;
        self.process.step()?.preallocated_at = Some(now_micros());
        (bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES))
            .try_for_each(|at| self.file.own_block(at))
    }

    fn append(&self, bytes: u64) -> io::Result<()> {
        let end = self.file.content().size_bytes;
        self.rewrite(end..end + bytes)?;
        self.file.content().size_bytes = end + bytes;
        Ok(())
    }
}

#[derive(Debug)]
struct Reflink {
    process: Process,
    source: Arc<File>,
    copy: Arc<File>,
    is_of_entry: bool,
}

impl ImageCopy for Reflink {
    fn source(&self) -> io::Result<Stored> {
        Ok(stored(&self.source))
    }

    fn prepare(&self, _: Duration, _: bool, _: &dyn Fn() -> io::Result<()>) -> io::Result<Estimate> {
        let _locked = Locked::wait_for(&self.process, self.source.clone())?;
        self.process.await_disk(COPY_MS).map(|()| Estimate::default())
    }

    fn turn(&self) -> io::Result<Box<dyn Turn + '_>> {
        Ok(Box::new(Capture {
            source: Locked::wait_for(&self.process, self.source.clone())?,
            copy: &self.copy,
            copied_entry: self.is_of_entry.then_some(self.source.inode),
        }))
    }

    fn sync(&self) -> io::Result<()> {
        self.process.commit(Path::new(POOL))
    }

    fn stored(&self) -> io::Result<Stored> {
        Ok(stored(&self.copy))
    }

    fn placed(&self) -> io::Result<Placed> {
        Ok(placed(&self.copy))
    }

    fn grow(&self, size_bytes: u64) -> io::Result<()> {
        self.copy.content().size_bytes = size_bytes;
        Ok(())
    }

    fn persist(&self, path: &Path) -> io::Result<()> {
        self.process.alter(path, |files, path| files.add(path, Entry::File(self.copy.clone())))?;
        self.sync()
    }
}

struct Capture<'a> {
    source: Locked,
    copy: &'a File,
    copied_entry: Option<u64>,
}

impl Turn for Capture<'_> {
    fn capture(self: Box<Self>) -> io::Result<()> {
        *self.copy.content() = Content {
            is_valuable: false,
            copied_entry: self.copied_entry,
            ..self.source.file.content().clone()
        };
        Ok(())
    }
}

impl Store for Process {
    fn device_path(&self, directory: &AppliancePath, volume: &VolumeId) -> PathBuf {
        format!("{POOL}{directory}/{volume}.img").into()
    }

    fn flaw_of(&self, _: &AppliancePath) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn find(&self, path: &Path) -> io::Result<Option<Stored>> {
        match self.file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            file => Ok(Some(stored(&*file?))),
        }
    }

    fn follow(&self, path: &Path) -> Option<Stored> {
        Store::find(self, path).ok()?
    }

    fn is_inside(&self, _: Stored) -> bool {
        true
    }

    fn read_start(&self, path: &Path, bytes: usize) -> io::Result<Vec<u8>> {
        self.file(path).map(|_| vec![0; bytes])
    }

    fn create(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        self.create_file(path, size_bytes)
    }

    fn grow(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        self.alter(path, |files, path| files.file(path))?.content().size_bytes = size_bytes;
        self.commit(path)
    }

    fn begin_preallocation(&self, path: &Path) -> io::Result<Box<dyn Preallocator>> {
        let volume = path.file_stem().map(|name| name.display().to_string());
        self.world.records().history.preallocated.extend(volume);
        Ok(Box::new(Locked::wait_for(self, self.file(path)?)?))
    }

    fn next_zeroed(&self, _: &Path, _: u64) -> io::Result<Option<Range<u64>>> {
        Ok(None)
    }

    fn free_zeroed(&self, _: &Path, _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }

    fn link(&self, image: &Path, path: &Path) -> io::Result<()> {
        if Store::find(self, path)?.is_none() {
            self.change(Naming::HardLink { file: image, link: path })?;
        }
        self.commit(path)
    }

    fn own_bytes(&self, copy: &Path, base: &Path) -> io::Result<u64> {
        let [copy, base] = [self.file(copy)?, self.file(base)?].map(|file| file.content().blocks.clone());
        let own =
            copy.iter().filter(|(at, block)| base.get(at).is_none_or(|other| !Arc::ptr_eq(block, other)));
        Ok(own.count() as u64 * BLOCK_BYTES)
    }

    fn placed(&self, path: &Path, check: &dyn Fn() -> io::Result<()>) -> io::Result<Placed> {
        check()?;
        let found = placed(&*self.file(path)?);
        // The image may be removed meanwhile, and its blocks used again.
        block_for_ms(PLACES_MS);
        Ok(found)
    }

    fn holdings(&self, images: &[&Path]) -> io::Result<Held> {
        let mut holders: BTreeMap<_, (usize, Vec<usize>, BTreeSet<u64>)> = BTreeMap::new();
        for (position, path) in images.iter().enumerate() {
            let Ok(file) = self.file(path) else { continue };
            for block in file.content().blocks.values() {
                let (references, positions, inodes) = holders.entry(Arc::as_ptr(block)).or_default();
                *references = Arc::strong_count(block);
                positions.push(position);
                inodes.insert(file.inode);
            }
        }
        let mut held = Held::default();
        for (references, positions, inodes) in holders.into_values() {
            if references == inodes.len() {
                *held.within.entry(positions).or_default() += BLOCK_BYTES;
            } else if let [position] = positions[..] {
                *held.with_others.entry(position).or_default() += BLOCK_BYTES;
            }
        }
        Ok(held)
    }

    /// Only the removal of a volume is slow, and not while the guard may wait for it.
    fn remove(&self, path: &Path) -> io::Result<()> {
        let is_volume = text(path).starts_with(super::VOLUMES) && self.file(path).is_ok();
        self.change(Naming::RemoveFile(path))?;
        self.commit(path)?;
        if is_volume
            && random(|rng| rng.per_mille(FRAGMENTED_PER_MILLE))
            && !self.world.is_pool_short(self.on)
        {
            self.await_disk(SLOW_REMOVAL_MS)?;
        }
        Ok(())
    }

    fn erase(&self, path: &Path) -> io::Result<()> {
        self.remove(path)?;
        self.server()?.pool.space.free_unreferenced();
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Naming::Rename { from, to })?;
        self.commit(to)
    }

    fn remove_all(&self, directory: &Path) -> io::Result<()> {
        self.change(Naming::RemoveTree(directory))
    }

    fn limit_space(&self, path: &Path) -> io::Result<()> {
        self.file(path).map(drop)
    }

    fn prepare_export(&self, path: &Path) -> io::Result<TargetIo> {
        self.file(path).map(|_| TargetIo::Direct)
    }

    /// The model has no extents.
    fn why_slow_to_copy(&self, _: &Path, _: Duration) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn begin_copy(&self, source: &Path) -> io::Result<Box<dyn ImageCopy>> {
        let is_of_entry = source.starts_with(TRASH);
        let (source, copy) =
            self.alter(source, |files, path| Ok((files.file(path)?, files.new_file(&[], 0))))?;
        Ok(Box::new(Reflink { process: self.clone(), source, copy, is_of_entry }))
    }

    fn differences(&self, _: &Path, _: Option<&Path>, _: u64) -> io::Result<BlockPage> {
        Err(ErrorKind::Unsupported.into())
    }

    fn hold_off_copies(&self, path: &Path) -> Result<Option<Hold>, TryLockError> {
        let Ok(file) = self.file(path) else { return Ok(None) };
        let hold = share(file.clone());
        lock(&file.flock).wanted_until = if hold.is_some() { 0 } else { now_micros() + RIGHT_OF_WAY_US };
        hold.map(Some).ok_or(TryLockError::WouldBlock)
    }

    fn unless_copied(&self, path: &Path) -> Option<Hold> {
        share(self.file(path).ok()?)
    }

    fn usage(&self) -> io::Result<Usage> {
        let space = self.server()?.pool.space.clone();
        Ok(Usage { size_bytes: space.size_bytes(), writable_bytes: space.free_bytes(), own_bytes: 0 })
    }

    fn steady_usage(&self, _: &dyn Fn(Usage) -> bool) -> io::Result<Usage> {
        self.usage()
    }

    fn survey(&self, records: &Path, known: BTreeSet<u64>) -> io::Result<Survey> {
        let server = self.server()?;
        let unrecorded = below(server.pool.names(), POOL).filter_map(|(rest, entry)| {
            let (Entry::File(file), name) = (entry, rest.rsplit('/').next()?.strip_suffix(".img")?) else {
                return None;
            };
            let path = Path::new(POOL).join(rest);
            let is_other = !known.contains(&file.inode) && !path.starts_with(records);
            is_other.then_some((VolumeId::parse(name).ok()?, path))
        });
        Ok(Survey { unrecorded: unrecorded.collect(), ..Survey::default() })
    }
}
