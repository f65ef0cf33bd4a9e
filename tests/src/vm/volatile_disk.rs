//! A simulated disk with a volatile cache. Its image file has only what a power cut would leave: the cache is in this process,
//! and only a flush writes it back.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use super::nbd::{self, Cache, Command, Request};

const BLOCK_BYTES: usize = 4096;
const FLUSH_POLL: Duration = Duration::from_millis(5);

struct Disk {
    image: File,
    /// Blocks by their offset. `None` if the disk has no cache.
    cache: Option<BTreeMap<u64, Vec<u8>>>,
}

impl Disk {
    fn read(&self, offset: u64, data: &mut [u8]) -> io::Result<()> {
        self.image.read_exact_at(data, offset)?;
        for (at, block) in (offset..).step_by(BLOCK_BYTES).zip(data.chunks_mut(BLOCK_BYTES)) {
            if let Some(cached) = self.cache.as_ref().and_then(|cache| cache.get(&at)) {
                block.copy_from_slice(cached);
            }
        }
        Ok(())
    }

    /// FUA makes only this write durable.
    fn write(&mut self, offset: u64, data: &[u8], has_fua: bool) -> io::Result<()> {
        let Some(cache) = &mut self.cache else { return self.image.write_all_at(data, offset) };
        let blocks = (offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
        if has_fua {
            blocks.for_each(|(at, _)| drop(cache.remove(&at)));
            return self.image.write_all_at(data, offset);
        }
        cache.extend(blocks.map(|(at, block)| (at, block.to_vec())));
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut blocks = self.cache.iter_mut().flat_map(std::mem::take);
        blocks.try_for_each(|(at, block)| self.image.write_all_at(&block, at))
    }

    fn answer(&mut self, socket: &mut UnixStream, mut request: Request) -> io::Result<()> {
        match request.command {
            Command::Read => self.read(request.offset, &mut request.data)?,
            Command::Write { has_fua } => self.write(request.offset, &request.data, has_fua)?,
            Command::Flush => self.flush()?,
        }
        socket.write_all(&request.reply())
    }
}

/// The suffix of a file beside the image, with a number and a text. Once that text is written to the disk, the disk completes only
/// so many requests more, and fails all others.
pub const FUSE_SUFFIX: &str = ".fuse";

/// The number in the file `fuse`, if the request writes its text.
fn lit_by(request: &Request, fuse: &str) -> Option<u32> {
    let content = std::fs::read_to_string(fuse).ok()?;
    let (count, text) = content.trim().split_once(' ')?;
    let is_written = matches!(request.command, Command::Write { .. })
        && String::from_utf8_lossy(&request.data).contains(text);
    is_written.then(|| count.parse().ok())?
}

/// Serves the disk as `/dev/nbd0` until this process is killed.
pub fn serve(image: &str, kind: &str) -> io::Result<()> {
    let fuse = format!("{image}{FUSE_SUFFIX}");
    let (image, cache) = (OpenOptions::new().read(true).write(true).open(image)?, kind.parse()?);
    let mut socket = nbd::connect(nbd::DEVICE, image.metadata()?.len(), BLOCK_BYTES, cache)?;
    let (mut disk, mut left) = (Disk { image, cache: (cache != Cache::None).then(BTreeMap::new) }, None);
    loop {
        let request = Request::receive(&mut socket)?;
        left = left.or_else(|| lit_by(&request, &fuse));
        if left == Some(0) {
            socket.write_all(&request.failure())?;
            continue;
        }
        left = left.map(|left| left - u32::from(request.command != Command::Read));
        disk.answer(&mut socket, request)?;
    }
}

/// Such a disk for a whole machine. It runs on the host, and loses its cache when QEMU ends. If the guest switches the
/// cache off, QEMU flushes after each write.
#[derive(Debug)]
pub struct HostDisk {
    image: PathBuf,
    socket: PathBuf,
    faults: Arc<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    is_broken: AtomicBool,
    fails_next_flush: AtomicBool,
    flush_ms: AtomicU64,
    read_kib_per_second: AtomicU64,
    holds_flushes: AtomicBool,
    /// A flush waits for the end of `holds_flushes`.
    is_holding: AtomicBool,
    is_off: AtomicBool,
    /// The offset of a block that cannot be read until it is written; 0 for none.
    bad_block: AtomicU64,
}

impl Faults {
    /// Lets a flush take its time. Fails if the power is cut meanwhile.
    fn await_flush(&self) -> io::Result<()> {
        let end = Instant::now() + Duration::from_millis(self.flush_ms.load(Relaxed));
        loop {
            let (is_off, is_held) = (self.is_off.load(Relaxed), self.holds_flushes.load(Relaxed));
            self.is_holding.store(is_held && !is_off, Relaxed);
            if is_off {
                return Err(io::Error::other("the power is cut"));
            }
            if !is_held && Instant::now() >= end {
                return Ok(());
            }
            thread::sleep(FLUSH_POLL);
        }
    }
}

impl HostDisk {
    pub(super) fn serve(image: &Path) -> io::Result<Self> {
        let disk =
            Self { image: image.to_owned(), socket: image.with_extension("nbd"), faults: Arc::default() };
        // That of an earlier case.
        let _ = std::fs::remove_file(&disk.socket);
        let (listener, image, faults) =
            (UnixListener::bind(&disk.socket)?, disk.image.clone(), disk.faults.clone());
        // Each connection ends with an error.
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|socket| drop(serve_qemu(&image, socket, &faults)))
        });
        Ok(disk)
    }

    /// QEMU's arguments. The guest sees a disk without FUA.
    pub(super) fn arguments(&self, number: u8) -> [String; 4] {
        [
            "-drive".to_owned(),
            format!(
                "if=none,id=volatile{number},format=raw,file=nbd+unix://?socket={}",
                self.socket.display()
            ),
            "-device".to_owned(),
            format!(
                "virtio-blk-pci,drive=volatile{number},logical_block_size={BLOCK_BYTES},physical_block_size={BLOCK_BYTES}"
            ),
        ]
    }

    /// Meanwhile, each request fails.
    pub fn set_broken(&self, is_broken: bool) {
        self.faults.is_broken.store(is_broken, Relaxed);
    }

    /// Like a bad sector, the block fails each read until it is written.
    pub fn spoil_block(&self, offset: u64) {
        self.faults.bad_block.store(offset, Relaxed);
    }

    pub fn fail_next_flush(&self) {
        self.faults.fails_next_flush.store(true, Relaxed);
    }

    /// The disk does one thing at a time, so writes wait for a slow read. 0 means no limit.
    pub fn limit_reads(&self, kib_per_second: u64) {
        self.faults.read_kib_per_second.store(kib_per_second, Relaxed);
    }

    /// The offset of the first block that begins with these bytes.
    pub fn find_block(&self, start: &[u8]) -> io::Result<u64> {
        let index = fs::read(&self.image)?.chunks(BLOCK_BYTES).position(|block| block.starts_with(start));
        Ok((index.ok_or(io::ErrorKind::NotFound)? * BLOCK_BYTES) as u64)
    }

    pub fn set_flush_ms(&self, flush_ms: u64) {
        self.faults.flush_ms.store(flush_ms, Relaxed);
    }

    /// Meanwhile no flush ends, and no request behind it. The next power-on ends that too.
    pub fn hold_flushes(&self, holds: bool) {
        self.faults.holds_flushes.store(holds, Relaxed);
    }

    pub fn is_holding_a_flush(&self) -> bool {
        self.faults.is_holding.load(Relaxed)
    }

    /// A flush that is in progress writes nothing.
    pub(super) fn cut_power(&self) {
        self.faults.is_off.store(true, Relaxed);
    }

    /// The numbers of the blocks in which the durable contents of two disks differ, within their first bytes.
    pub fn differences(&self, other: &Self, bytes: usize) -> io::Result<Vec<usize>> {
        let (own, other) = (std::fs::read(&self.image)?, std::fs::read(&other.image)?);
        let blocks =
            own.chunks(BLOCK_BYTES).zip(other.chunks(BLOCK_BYTES)).take(bytes / BLOCK_BYTES).enumerate();
        Ok(blocks.filter(|(_, (own, other))| own != other).map(|(number, _)| number).collect())
    }

    pub fn damage_block_before(&self, end: u64) -> io::Result<()> {
        let image = OpenOptions::new().write(true).open(&self.image)?;
        image.write_all_at(b"damage", end - BLOCK_BYTES as u64)
    }
}

fn serve_qemu(image: &Path, mut socket: UnixStream, faults: &Faults) -> io::Result<()> {
    let image = OpenOptions::new().read(true).write(true).open(image)?;
    if faults.is_off.swap(false, Relaxed) {
        faults.holds_flushes.store(false, Relaxed);
    }
    socket.write_all(&nbd::greeting(image.metadata()?.len()))?;
    let mut disk = Disk { image, cache: Some(BTreeMap::new()) };
    loop {
        let request = Request::receive(&mut socket)?;
        if faults.is_broken.load(Relaxed) {
            return Err(io::Error::other("the disk is broken"));
        }
        if request.command == Command::Flush && faults.fails_next_flush.swap(false, Relaxed) {
            socket.write_all(&request.failure())?;
            continue;
        }
        let bad_block = faults.bad_block.load(Relaxed);
        if bad_block != 0 && (request.offset..request.offset + request.data.len() as u64).contains(&bad_block)
        {
            if request.command == Command::Read {
                socket.write_all(&request.failure())?;
                continue;
            }
            faults.bad_block.store(0, Relaxed);
        }
        if request.command == Command::Flush {
            faults.await_flush()?;
        }
        let kib = request.data.len() as u64 / 1024;
        if request.command == Command::Read
            && let Some(ms) = (kib * 1_000).checked_div(faults.read_kib_per_second.load(Relaxed))
        {
            thread::sleep(Duration::from_millis(ms));
        }
        disk.answer(&mut socket, request)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first byte of each of the two blocks, as it is read now and after a power cut.
    fn contents(disk: &Disk) -> [[u8; 2]; 2] {
        let after_cut = Disk { image: disk.image.try_clone().unwrap(), cache: None };
        [disk, &after_cut].map(|disk| {
            let mut data = [0; 2 * BLOCK_BYTES];
            disk.read(0, &mut data).unwrap();
            [data[0], data[BLOCK_BYTES]]
        })
    }

    #[test]
    fn a_cached_write_is_durable_only_with_fua_or_after_a_flush() {
        let mut disk = Disk { image: tempfile::tempfile().unwrap(), cache: Some(BTreeMap::new()) };
        disk.image.set_len(2 * BLOCK_BYTES as u64).unwrap();
        disk.write(0, &[1; 2 * BLOCK_BYTES], false).unwrap();
        assert_eq!(contents(&disk), [[1, 1], [0, 0]]);
        disk.write(0, &[2; BLOCK_BYTES], true).unwrap();
        assert_eq!(contents(&disk), [[2, 1], [2, 0]]);
        disk.flush().unwrap();
        assert_eq!(contents(&disk), [[2, 1], [2, 1]]);
    }
}
