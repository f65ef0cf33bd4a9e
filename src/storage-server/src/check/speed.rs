//! What limits the speed of volumes: the pool's disk, which is measured, and the kernel.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rand::RngExt;
use rustix::fs::{Mode, OFlags};
use rustix::io::ReadWriteFlags;

use super::machine::kernel_version;
use super::{Outcome, RECOMMENDED_KERNEL, ok, warning};
use crate::config::ServerConfig;
use crate::file_system::has_volatile_cache;

/// From this version of Linux on, XFS does not hold a file's lock while it waits for its log (commit c91d38b57f2c).
const PARALLEL_FIRST_WRITES: (u32, u32) = (6, 18);
/// Each kind of write is timed this often, or for this long.
const MAX_WRITES: u64 = 128;
const MAX_TIME: Duration = Duration::from_millis(300);
/// The distance between two writes, so that each gets an extent of its own.
const STRIDE_BYTES: u64 = 1 << 20;
/// With less space, the measurement could take what a guest's write needs.
const MIN_UNWRITTEN_BYTES: u64 = 64 << 20;
/// A flush that takes less is no reason for another disk: the network's round trip takes about as long.
const CHEAP_FLUSH: Duration = Duration::from_micros(200);

/// Aligned for direct I/O.
#[repr(align(4096))]
struct Block([u8; 4096]);

/// Median times of writes of one block, one at a time.
#[derive(Debug, Clone, Copy)]
struct Times {
    /// Durable, into a hole.
    first: Duration,
    /// Durable, over written data.
    overwrite: Duration,
    /// The same, but only as far as the disk's cache.
    cached: Duration,
}

/// Nothing here fails the check: a slow server still keeps its promises.
pub(super) fn of_pool(config: &ServerConfig) -> Vec<(&'static str, Outcome)> {
    let mut outcomes = match measure(&config.directory) {
        Ok(times) => {
            let has_cache =
                fs::metadata(&config.directory).ok().and_then(|found| has_volatile_cache(found.dev()));
            vec![("disk speed", rates(times)), ("disk cache", cache(has_cache, times))]
        }
        Err(error) => vec![("disk speed", warning(format!("not measured: {error}")))],
    };
    outcomes.extend(kernel_version(config).map(|version| ("first writes", first_writes(version))));
    outcomes
}

/// Writes as the kernel's target does, to a file that has no name and leaves no trace.
fn measure(directory: &Path) -> io::Result<Times> {
    let space = rustix::fs::statvfs(directory)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < MIN_UNWRITTEN_BYTES {
        return Err(io::Error::other("the pool's file system is nearly full"));
    }
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
    file.set_len(MAX_WRITES * STRIDE_BYTES)?;
    let (first, written) = time_writes(&file, MAX_WRITES, ReadWriteFlags::DSYNC)?;
    let (overwrite, _) = time_writes(&file, written, ReadWriteFlags::DSYNC)?;
    let (cached, _) = time_writes(&file, written, ReadWriteFlags::empty())?;
    Ok(Times { first, overwrite, cached })
}

/// Writes the first block, and up to `count` in all. Returns the median time, and how many it wrote.
fn time_writes(file: &File, count: u64, flags: ReadWriteFlags) -> io::Result<(Duration, u64)> {
    let (mut block, mut times, begun) = (Block([0; 4096]), Vec::new(), Instant::now());
    let mut written = 0;
    while written == 0 || (written < count && begun.elapsed() < MAX_TIME) {
        // Some disks skip zeros, or data that they already have.
        rand::rng().fill(&mut block.0[..]);
        let before = Instant::now();
        rustix::io::pwritev2(file, &[IoSlice::new(&block.0)], written * STRIDE_BYTES, flags)?;
        times.push(before.elapsed());
        written += 1;
    }
    times.sort();
    Ok((times[times.len() / 2], written))
}

fn milliseconds(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}

fn rates(times: Times) -> Outcome {
    let rate = |time: Duration| format!("{:.0}", time.as_secs_f64().recip());
    ok(format!(
        "a guest that writes 4 KiB at a time gets at most {} overwrites a second ({} each), and {} writes to new or \
         snapshotted blocks ({}); the network adds its round trip to each",
        rate(times.overwrite),
        milliseconds(times.overwrite),
        rate(times.first),
        milliseconds(times.first),
    ))
}

fn cache(has_cache: Option<bool>, times: Times) -> Outcome {
    let flush = times.overwrite.saturating_sub(times.cached);
    let is_dear = flush > CHEAP_FLUSH.max(times.cached);
    let flush = milliseconds(flush);
    match has_cache {
        Some(false) => ok("the disk reports no volatile cache, so writes need no flush"),
        _ if is_dear => warning(format!(
            "each write waits {flush} for a flush of the disk's cache, after {} for the write itself; a disk with \
             power-loss protection saves that time. Do not turn off flushes: a power cut would lose writes",
            milliseconds(times.cached)
        )),
        _ => ok(format!("a flush of the disk's cache adds only {flush} to each write")),
    }
}

fn first_writes(version @ (major, minor): (u32, u32)) -> Outcome {
    if version >= PARALLEL_FIRST_WRITES {
        return ok(format!(
            "Linux {major}.{minor} runs a volume's writes to new or snapshotted blocks in parallel"
        ));
    }
    warning(format!(
        "with Linux {major}.{minor}, a volume's writes to new or snapshotted blocks run one at a time, and its reads wait \
         for them; install Linux {}.{} or newer, on Debian with `setup --newest-kernel`, and reboot",
        RECOMMENDED_KERNEL.0, RECOMMENDED_KERNEL.1
    ))
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    fn times(cached_us: u64, overwrite_us: u64) -> Times {
        let [cached, overwrite, first] =
            [cached_us, overwrite_us, 2 * overwrite_us].map(Duration::from_micros);
        Times { first, overwrite, cached }
    }

    #[track_caller]
    fn assert_says(outcome: Outcome, verdict: Verdict, words: &str) {
        assert!(
            outcome.as_ref().is_ok_and(|said| said.0 == verdict && said.1.contains(words)),
            "{outcome:?}"
        );
    }

    #[test]
    fn only_a_flush_that_costs_more_than_the_write_and_the_network_gets_a_warning() {
        assert_says(cache(Some(true), times(100, 1_100)), Verdict::Warning, "waits 1.00 ms");
        assert_says(cache(None, times(100, 1_100)), Verdict::Warning, "power-loss protection");
        assert_says(cache(Some(true), times(20, 120)), Verdict::Ok, "only 0.10 ms");
        assert_says(cache(Some(true), times(4_000, 5_000)), Verdict::Ok, "only 1.00 ms");
        // Other I/O was in the way of one of the measurements.
        assert_says(cache(Some(true), times(300, 100)), Verdict::Ok, "only 0.00 ms");
        assert_says(cache(Some(false), times(100, 1_100)), Verdict::Ok, "no volatile cache");
    }

    #[test]
    fn the_rates_follow_from_the_durable_writes() {
        assert_says(
            rates(times(100, 500)),
            Verdict::Ok,
            "2000 overwrites a second (0.50 ms each), and 1000 writes",
        );
    }

    #[test]
    fn a_slow_kernel_gets_the_command_for_a_newer_one() {
        for slow in [(6, 12), (6, 17)] {
            assert_says(first_writes(slow), Verdict::Warning, "`setup --newest-kernel`");
        }
        assert_says(first_writes((6, 18)), Verdict::Ok, "in parallel");
        assert_says(first_writes((7, 0)), Verdict::Ok, "in parallel");
    }
}
