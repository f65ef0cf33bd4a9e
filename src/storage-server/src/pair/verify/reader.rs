//! Reads this server's copy past DRBD, and leaves the disk to the guests for at least half of the time.

use std::io;
use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustix::io::Errno;
use tasks::{block_for, now};

use super::compare::{BLOCK, CHUNK, units};
use super::mail::{Answer, Question};
use crate::durable::errno_of;
use crate::pair::{LocalDisk, PairConfig};

/// A write may have to wait for one read, so a slow disk gets smaller reads. The time is well above a read's wait on a
/// busy disk, which a smaller read would not shorten.
const READ_TIME: Duration = Duration::from_millis(300);
const SMALLEST_READ: u64 = 8 * BLOCK;

pub(super) struct Reader {
    /// At the highest speed.
    chunk_time: Duration,
    read_bytes: u64,
}

impl Reader {
    pub(super) fn new(pair: &PairConfig) -> Self {
        let chunk_time = Duration::from_secs(1) / pair.resync_mib_per_second;
        Self { chunk_time, read_bytes: SMALLEST_READ }
    }

    /// Ends early if `go_on` fails.
    pub(super) fn answer(
        &mut self,
        disk: &dyn LocalDisk,
        question: &Question,
        go_on: impl Fn() -> io::Result<()>,
    ) -> io::Result<Answer> {
        let mut answer = Answer { id: question.id, ..Answer::default() };
        let mut add = |data: Option<&[u8]>| {
            answer.sums.push(data.map(crc32fast::hash));
            if question.wants_data {
                answer.data.push(BASE64_STANDARD.encode(data.unwrap_or_default()));
            }
        };
        for chunk in units(&question.ranges, CHUNK) {
            match self.read(disk, &chunk, &go_on)? {
                Some(data) => data.chunks(question.unit_bytes as usize).for_each(|unit| add(Some(unit))),
                None if chunk.end - chunk.start <= question.unit_bytes => add(None),
                None => {
                    for unit in units(&[chunk], question.unit_bytes) {
                        add(self.read(disk, &unit, &go_on)?.as_deref());
                    }
                }
            }
        }
        Ok(answer)
    }

    /// `None` if the disk fails a part of it.
    fn read(
        &mut self,
        disk: &dyn LocalDisk,
        range: &Range<u64>,
        go_on: &impl Fn() -> io::Result<()>,
    ) -> io::Result<Option<Vec<u8>>> {
        let mut data = Vec::new();
        let mut start = range.start;
        while start < range.end {
            go_on()?;
            let bytes = self.read_bytes.min(range.end - start);
            let begun = now();
            let result = disk.read(start, bytes as usize);
            block_for(self.pause_after(bytes, now() - begun));
            match result {
                Ok(piece) => data.extend_from_slice(&piece),
                Err(error) if matches!(errno_of(&error), Some(Errno::IO | Errno::NODATA | Errno::ILSEQ)) => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
            start += bytes;
        }
        Ok(Some(data))
    }

    /// Also chooses the size of the next read.
    fn pause_after(&mut self, bytes: u64, took: Duration) -> Duration {
        if took > READ_TIME {
            self.read_bytes = SMALLEST_READ.max(self.read_bytes / 2);
        } else if took < READ_TIME / 2 && bytes == self.read_bytes {
            self.read_bytes = CHUNK.min(self.read_bytes * 2);
        }
        took.max(self.chunk_time.mul_f64(bytes as f64 / CHUNK as f64).saturating_sub(took))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_gets_small_reads_and_half_of_the_time() {
        let chunk_time = Duration::from_millis(5);
        let mut reader = Reader { chunk_time, read_bytes: SMALLEST_READ };
        for (bytes_per_ms, read_bytes) in [(2_000_000, CHUNK), (200, SMALLEST_READ)] {
            for _ in 0..10 {
                let took = Duration::from_millis(reader.read_bytes / bytes_per_ms);
                assert!(reader.pause_after(reader.read_bytes, took) >= took);
            }
            assert_eq!(reader.read_bytes, read_bytes);
        }
        assert_eq!(reader.pause_after(CHUNK, Duration::ZERO), chunk_time);
    }

    #[test]
    fn a_disk_that_is_only_busy_gets_whole_chunks() {
        let mut reader = Reader { chunk_time: Duration::ZERO, read_bytes: SMALLEST_READ };
        for _ in 0..5 {
            reader.pause_after(reader.read_bytes, Duration::from_millis(120));
        }
        assert_eq!(reader.read_bytes, CHUNK);
    }
}
