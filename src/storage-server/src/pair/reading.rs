//! Proves that the primary's whole disk is readable. It reads past DRBD, which would give the disk up at the first error.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tasks::{block_for, now};
use tokio::time::Instant;

use super::background::Job;
use super::linux::disk::{self, BLOCK_BYTES};
use super::server::Server;
use crate::durable::at;

const CHUNK_BYTES: usize = 1 << 20;
/// A write to a bad sector repairs it, so it is tried again. Each attempt can hold a disk up for seconds.
const FIRST_RETRY: Duration = Duration::from_secs(2);
const LAST_RETRY: Duration = Duration::from_secs(300);
/// A proof is for a copy that begins now.
const VALID_FOR: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Reading,
    UnreadableAt(u64),
    Done(Instant),
}

/// The reading ends when this is dropped.
pub(super) struct Proof(Arc<Mutex<Progress>>);

impl Proof {
    pub(super) fn begin(server: &Server, size_bytes: u64) -> io::Result<Self> {
        let progress = Arc::new(Mutex::new(Progress::Reading));
        let shared = Arc::downgrade(&progress);
        let disk = server.disk.clone();
        let chunk_time = Duration::from_secs(1) / server.pair.resync_mib_per_second;
        let read = move |offset, bytes| {
            let begun = now();
            let is_read = disk.read(offset, bytes).is_ok();
            block_for(chunk_time.saturating_sub(now() - begun));
            is_read
        };
        tracing::info!(size_bytes, "reading the whole disk before it is copied");
        let report = move |now: Progress| shared.upgrade().map(|progress| *progress.lock() = now).ok_or(());
        Job::start(move || Ok(read_all(size_bytes, report, read, block_for)))?;
        Ok(Self(progress))
    }

    pub(super) fn progress(&self) -> Progress {
        *self.0.lock()
    }

    pub(super) fn has_expired(&self) -> bool {
        matches!(self.progress(), Progress::Done(time) if now() - time > VALID_FOR)
    }
}

/// Reads a whole disk at full speed, and fails at the first unreadable block.
pub fn check_readable(path: &Path) -> io::Result<()> {
    let size_bytes = File::open(path).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(at(path))?;
    let report = |progress: Progress| match progress {
        Progress::UnreadableAt(offset) => {
            Err(io::Error::other(format!("cannot read the block at byte {offset}")))
        }
        Progress::Reading | Progress::Done(_) => Ok(()),
    };
    read_all(size_bytes, report, |offset, bytes| disk::read(path, offset, bytes).is_ok(), block_for)
}

/// Ends early if `report` fails.
fn read_all<E>(
    size_bytes: u64,
    report: impl Fn(Progress) -> Result<(), E>,
    read: impl Fn(u64, usize) -> bool,
    wait: impl Fn(Duration),
) -> Result<(), E> {
    for start in (0..size_bytes).step_by(CHUNK_BYTES) {
        report(Progress::Reading)?;
        let end = size_bytes.min(start + CHUNK_BYTES as u64);
        if read(start, (end - start) as usize) {
            continue;
        }
        for block in (start..end).step_by(BLOCK_BYTES) {
            let mut pause = FIRST_RETRY;
            while !read(block, BLOCK_BYTES.min((end - block) as usize)) {
                report(Progress::UnreadableAt(block))?;
                wait(pause);
                pause = LAST_RETRY.min(2 * pause);
            }
        }
    }
    report(Progress::Done(now()))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn the_reading_names_each_bad_block_and_waits_for_its_repair() {
        let (size_bytes, progress) = ((3 << 20) + 512, Arc::new(Mutex::new(Progress::Reading)));
        let bad = RefCell::new(vec![3 << 20, 8192]);
        let read = |offset: u64, bytes: usize| {
            let range = offset..offset + bytes as u64;
            range.end <= size_bytes && !bad.borrow().iter().any(|block| range.contains(block))
        };
        let repair =
            |_| assert_eq!(Some(*progress.lock()), bad.borrow_mut().pop().map(Progress::UnreadableAt));
        let refuse = |now: Progress| if now == Progress::Reading { Ok(()) } else { Err(now) };
        assert_eq!(read_all(size_bytes, refuse, read, repair), Err(Progress::UnreadableAt(8192)));
        let report = |now: Progress| {
            *progress.lock() = now;
            Ok::<(), ()>(())
        };
        read_all(size_bytes, report, read, repair).unwrap();
        assert!(bad.borrow().is_empty() && matches!(*progress.lock(), Progress::Done(_)));
    }
}
