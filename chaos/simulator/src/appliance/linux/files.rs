//! A file system, after XFS of Linux 6.12. Changes of names enter one ordered log, and each sync commits all of it
//! (`fs/xfs/xfs_log_cil.c`). Files share blocks until one is written (`xfs_reflink.c`). The blocks of a removed file are freed in
//! the background, or when a write finds no others (`xfs_icache.c`). Only the images' blocks take space.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use crate::runtime::random;
use crate::world::lock;

/// Large, so that a volume has few.
pub(crate) const BLOCK_BYTES: u64 = 128 << 20;

#[derive(Debug, Default)]
pub(super) struct Space {
    size_bytes: u64,
    used_bytes: AtomicU64,
    /// The part of the used space that no file has any more.
    unreferenced_bytes: AtomicU64,
    addresses: Mutex<Addresses>,
}

/// In blocks. The lowest free one is used first, so that an outdated list of a file's blocks soon names another file's.
#[derive(Debug, Default)]
struct Addresses {
    freed: BTreeSet<usize>,
    first_unused: usize,
}

impl Addresses {
    fn take(&mut self) -> usize {
        self.freed.pop_first().unwrap_or_else(|| {
            self.first_unused += 1;
            self.first_unused - 1
        })
    }
}

impl Space {
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(super) fn free_bytes(&self) -> u64 {
        self.size_bytes - self.used_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn unreferenced_bytes(&self) -> u64 {
        self.unreferenced_bytes.load(Ordering::Relaxed)
    }

    /// Counts each block of these files once.
    pub(super) fn distinct_bytes<'a>(&self, files: impl Iterator<Item = &'a File>) -> u64 {
        let (mut is_seen, mut bytes) = (vec![false; lock(&self.addresses).first_unused], 0);
        for file in files {
            for block in file.content().blocks.values() {
                if !std::mem::replace(&mut is_seen[block.address], true) {
                    bytes += BLOCK_BYTES;
                }
            }
        }
        bytes
    }

    pub(super) fn free_unreferenced(&self) {
        self.used_bytes.fetch_sub(self.unreferenced_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }

    fn allocate(self: &Arc<Self>) -> io::Result<Arc<Block>> {
        if self.free_bytes() < BLOCK_BYTES {
            self.free_unreferenced();
        }
        if self.free_bytes() < BLOCK_BYTES {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        self.used_bytes.fetch_add(BLOCK_BYTES, Ordering::Relaxed);
        Ok(Arc::new(Block { space: self.clone(), address: lock(&self.addresses).take() }))
    }
}

#[derive(Debug)]
pub(super) struct Block {
    space: Arc<Space>,
    address: usize,
}

impl Block {
    /// Its bytes on the disk.
    pub(super) fn range(&self) -> Range<u64> {
        let start = self.address as u64 * BLOCK_BYTES;
        start..start + BLOCK_BYTES
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.space.unreferenced_bytes.fetch_add(BLOCK_BYTES, Ordering::Relaxed);
        lock(&self.space.addresses).freed.insert(self.address);
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    pub(super) size_bytes: u64,
    /// Since 1970.
    pub(super) modified_at: Duration,
    /// Of a record.
    pub(super) bytes: Vec<u8>,
    /// What a power cut may leave in place of `bytes`.
    pub(super) synced_bytes: Option<Vec<u8>>,
    /// Of an image, by their positions.
    pub(super) blocks: BTreeMap<u64, Arc<Block>>,
    /// The data of an image: the number of each write that it has got.
    pub(super) writes: Vec<u64>,
    /// A VM has written to this very image, or a user has got it as a copy.
    pub(super) is_valuable: bool,
    /// The inode of the entry of the trash that it is a copy of.
    pub(super) copied_entry: Option<u64>,
}

impl Content {
    /// A user has got this copy. One of a blank image, as after the undo of a new volume's rollback, has nothing to lose.
    pub(super) fn hand_to_user(&mut self) {
        self.is_valuable |= !self.writes.is_empty();
    }
}

/// The state of a file's `flock`.
#[derive(Debug, Default)]
pub(super) struct Flock {
    pub(super) is_exclusive: bool,
    pub(super) sharers: u32,
    /// Until then, in microseconds, a refused change goes first.
    pub(super) wanted_until: u64,
}

/// From the record of an entry of the trash.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryTimes {
    /// Since 1970.
    pub(super) deleted_at_ms: u64,
    pub(super) keep_seconds: u64,
    /// What a rollback has replaced is held for a day, whatever the pool's setting is.
    pub(super) is_replaced: bool,
}

#[derive(Debug)]
pub(super) struct File {
    pub(super) inode: u64,
    space: Arc<Space>,
    content: Mutex<Content>,
    pub(super) flock: Mutex<Flock>,
    times_of_entry: OnceLock<Option<EntryTimes>>,
}

impl File {
    fn new(inode: u64, space: Arc<Space>, content: Content) -> Arc<Self> {
        let content = Mutex::new(content);
        Arc::new(Self { inode, space, content, flock: Mutex::default(), times_of_entry: OnceLock::new() })
    }

    pub(super) fn content(&self) -> MutexGuard<'_, Content> {
        lock(&self.content)
    }

    /// The record of an entry is never overwritten, so it is parsed once.
    pub(super) fn times_of_entry(&self) -> Option<EntryTimes> {
        *self.times_of_entry.get_or_init(|| {
            let record: serde_json::Value = serde_json::from_slice(&self.content().bytes).ok()?;
            Some(EntryTimes {
                deleted_at_ms: record["deleted_at_ms"].as_u64()?,
                keep_seconds: record["keep_seconds"].as_u64()?,
                is_replaced: record["kind"].get("replaced").is_some(),
            })
        })
    }

    /// The free space that rewriting it whole would take.
    pub(super) fn unowned_bytes(&self) -> u64 {
        let content = self.content();
        let own = content.blocks.values().filter(|block| Arc::strong_count(block) == 1);
        content.size_bytes.saturating_sub(own.count() as u64 * BLOCK_BYTES)
    }

    /// Gives the file a block of its own at this position.
    pub(super) fn own_block(&self, position: u64) -> io::Result<()> {
        let mut content = self.content();
        if content.blocks.get(&position).is_none_or(|block| Arc::strong_count(block) > 1) {
            content.blocks.insert(position, self.space.allocate()?);
        }
        content.modified_at = tasks::since_1970();
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub(super) enum Entry {
    Directory,
    Link(String),
    File(Arc<File>),
}

/// One change of names in the log.
#[derive(Debug, Clone, Default)]
struct Transaction {
    before: Vec<(String, Option<Entry>)>,
    /// Its data may be only in the disk's cache.
    linked: Option<Arc<File>>,
}

#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) space: Arc<Space>,
    names: BTreeMap<String, Entry>,
    log: Vec<Transaction>,
    last_inode: u64,
}

/// All that is below a directory, with its path relative to that.
pub(super) fn below<'a, T>(
    tree: &'a BTreeMap<String, T>,
    directory: &str,
) -> impl Iterator<Item = (&'a str, &'a T)> + use<'a, T> {
    // '0' follows '/'.
    let range = (Bound::Excluded(format!("{directory}/")), Bound::Excluded(format!("{directory}0")));
    let start = directory.len() + 1;
    tree.range(range).map(move |(path, entry)| (&path[start..], entry))
}

pub(super) fn names_in<T>(tree: &BTreeMap<String, T>, directory: &str) -> Vec<String> {
    below(tree, directory).filter(|(name, _)| !name.contains('/')).map(|(name, _)| name.to_owned()).collect()
}

pub(super) fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl Files {
    /// With one directory.
    pub(super) fn new(root: &str, size_bytes: u64) -> Self {
        let mut files = Self { space: Arc::new(Space { size_bytes, ..Space::default() }), ..Self::default() };
        files.make_directories(root);
        files.commit();
        files
    }

    pub(super) fn names(&self) -> &BTreeMap<String, Entry> {
        &self.names
    }

    pub(super) fn entry(&self, path: &str) -> io::Result<&Entry> {
        self.names.get(path).ok_or_else(|| ErrorKind::NotFound.into())
    }

    pub(super) fn file(&self, path: &str) -> io::Result<Arc<File>> {
        match self.entry(path)? {
            Entry::File(file) => Ok(file.clone()),
            Entry::Link(target) => self.file(&format!("{}/{target}", parent_of(path))),
            Entry::Directory => Err(ErrorKind::IsADirectory.into()),
        }
    }

    /// A file without a name.
    pub(super) fn new_file(&mut self, bytes: &[u8], size_bytes: u64) -> Arc<File> {
        self.last_inode += 1;
        let (bytes, modified_at) = (bytes.to_vec(), tasks::since_1970());
        File::new(
            self.last_inode,
            self.space.clone(),
            Content { size_bytes, modified_at, bytes, ..Content::default() },
        )
    }

    fn change(&mut self, changes: impl IntoIterator<Item = (String, Option<Entry>)>) {
        let mut transaction = Transaction::default();
        for (path, entry) in changes {
            let before = self.set(path.clone(), entry);
            transaction.before.push((path, before));
        }
        self.log.push(transaction);
    }

    fn set(&mut self, path: String, entry: Option<Entry>) -> Option<Entry> {
        match entry {
            Some(entry) => self.names.insert(path, entry),
            None => self.names.remove(&path),
        }
    }

    pub(super) fn make_directories(&mut self, path: &str) {
        if !path.is_empty() && !self.names.contains_key(path) {
            self.make_directories(parent_of(path));
            self.change([(path.to_owned(), Some(Entry::Directory))]);
        }
    }

    pub(super) fn replace(&mut self, path: &str, entry: Entry) -> io::Result<()> {
        self.entry(parent_of(path))?;
        self.change([(path.to_owned(), Some(entry))]);
        Ok(())
    }

    pub(super) fn add(&mut self, path: &str, entry: Entry) -> io::Result<()> {
        if self.names.contains_key(path) {
            Err(ErrorKind::AlreadyExists.into())
        } else {
            self.replace(path, entry)
        }
    }

    /// [`Files::add`] for a record that is not synced.
    pub(super) fn add_draft(&mut self, path: &str, file: &Arc<File>) -> io::Result<()> {
        self.add(path, Entry::File(file.clone()))?;
        self.log.last_mut().into_iter().for_each(|last| last.linked = Some(file.clone()));
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let top = self.entry(parent_of(to)).and(self.entry(from))?;
        if below(&self.names, to).next().is_some() {
            return Err(ErrorKind::DirectoryNotEmpty.into());
        }
        // As rename(2) does with two names of one file.
        if let (Entry::File(file), Some(Entry::File(other))) = (top, self.names.get(to))
            && Arc::ptr_eq(file, other)
        {
            return Ok(());
        }
        let tree = below(&self.names, from).map(|(rest, entry)| (format!("/{rest}"), entry));
        let moves = tree.chain([(String::new(), top)]).flat_map(|(rest, entry)| {
            [(format!("{from}{rest}"), None), (format!("{to}{rest}"), Some(entry.clone()))]
        });
        self.change(Vec::from_iter(moves));
        Ok(())
    }

    /// One name after the other, so that a power cut can leave a part.
    pub(super) fn remove_tree(&mut self, path: &str) {
        let inner = Vec::from_iter(below(&self.names, path).map(|(rest, _)| format!("{path}/{rest}")));
        let top = self.names.contains_key(path).then(|| path.to_owned());
        inner.into_iter().rev().chain(top).for_each(|path| self.change([(path, None)]));
    }

    /// Returns whether the log had anything.
    pub(super) fn commit(&mut self) -> bool {
        !std::mem::take(&mut self.log).is_empty()
    }

    /// Keeps the start of the log, and some of the data that is not synced.
    pub(super) fn lose_power(&mut self) {
        let kept = random(|rng| rng.index(self.log.len() + 1));
        self.undo_log_from(kept);
        for file in std::mem::take(&mut self.log).into_iter().filter_map(|transaction| transaction.linked) {
            file.content().synced_bytes = Some(Vec::new());
        }
        for entry in self.names.values() {
            let Entry::File(file) = entry else { continue };
            let mut content = file.content();
            if let Some(synced) = content.synced_bytes.take().filter(|_| random(|rng| rng.per_mille(500))) {
                (content.size_bytes, content.bytes) = (synced.len() as u64, synced);
            }
        }
        self.space.free_unreferenced();
    }

    fn undo_log_from(&mut self, first: usize) {
        let undone = self.log.split_off(first).into_iter().flat_map(|transaction| transaction.before);
        undone.rev().for_each(|(path, before)| drop(self.set(path, before)));
    }

    /// What is committed, as a snapshot of the disk has it.
    pub(super) fn copy(&self) -> Self {
        let space = Arc::new(Space { size_bytes: self.space.size_bytes, ..Space::default() });
        let mut copy =
            Self { space: space.clone(), names: self.names.clone(), log: self.log.clone(), ..*self };
        copy.undo_log_from(0);
        let (mut files, mut blocks) = (BTreeMap::new(), BTreeMap::new());
        for entry in copy.names.values_mut() {
            let Entry::File(file) = entry else { continue };
            let copied = files.entry(file.inode).or_insert_with(|| {
                let mut content = file.content().clone();
                for block in content.blocks.values_mut() {
                    let allocate = || space.allocate().expect("the original has room for it");
                    *block = blocks.entry(Arc::as_ptr(block)).or_insert_with(allocate).clone();
                }
                File::new(file.inode, space.clone(), content)
            });
            *file = copied.clone();
        }
        copy
    }
}
