//! `bench blocks`: the list of changed blocks against reading both snapshots, in a pool on this machine.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use backend::BlockQuery;
use clap::Args;
use rustix::fs::OFlags;
use state_machine::SnapshotId;

use super::copies::{BLOCK_BYTES, Bench, FILL_BYTES};

/// Measure the list of changed blocks on the server's side, against reading and comparing both snapshots
///
/// It needs root. 1 % of the volume changes, in evenly spread pieces; and then again in ten times as many.
#[derive(Debug, Clone, Args)]
pub(super) struct BlocksArguments {
    /// A directory on XFS or btrfs, for a temporary pool
    directory: PathBuf,
    /// Data in the volume
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    gibibytes: u64,
}

/// The sizes of a changed piece, in blocks: 40 and 4 KiB.
const PIECES: [usize; 2] = [10, 1];

pub(super) fn measure(arguments: &BlocksArguments) -> anyhow::Result<()> {
    let bench = Bench::within(&arguments.directory, arguments.gibibytes)?;
    bench.set_synchronous(false)?;
    let (mut base, size_bytes) = (bench.snapshot("base")?, arguments.gibibytes << 30);
    for blocks in PIECES {
        let piece_bytes = blocks * BLOCK_BYTES;
        (0..size_bytes - piece_bytes as u64)
            .step_by(100 * piece_bytes)
            .try_for_each(|offset| bench.write(offset, piece_bytes))?;
        let target = bench.snapshot(&format!("pieces-{blocks}"))?;
        let (memory_before, begun) = (resident_kib()?, Instant::now());
        let (ranges, listed_bytes, memory) = list(&bench, &base, &target)?;
        let listing = begun.elapsed();
        let reading = compare([&base, &target].map(|id| bench.file_of(id)), size_bytes)?;
        println!(
            "{ranges} ranges, {:.2} % of {} GiB: listed in {listing:.2?} with {} KiB more memory; read in {reading:.2?}; {:.0} times faster",
            100.0 * listed_bytes as f64 / size_bytes as f64,
            arguments.gibibytes,
            memory.saturating_sub(memory_before),
            reading.div_duration_f64(listing),
        );
        base = target;
    }
    Ok(())
}

/// Returns the number of ranges, their bytes, and the most memory that the process had after a page, in KiB.
fn list(bench: &Bench, base: &SnapshotId, target: &SnapshotId) -> anyhow::Result<(usize, u64, u64)> {
    let (volume, base, target) = (bench.source.volume.clone(), Some(base.clone()), target.clone());
    let (mut query, mut found) = (BlockQuery { volume, target, base, start_bytes: 0 }, (0, 0, 0));
    loop {
        let page = bench.pool.blocks(&query)?;
        let bytes = page.ranges.iter().map(|bytes| bytes.end - bytes.start).sum::<u64>();
        found = (found.0 + page.ranges.len(), found.1 + bytes, found.2.max(resident_kib()?));
        let Some(next) = page.next_bytes else { return Ok(found) };
        query.start_bytes = next;
    }
}

/// Reads past the page cache, as a volume's data is read.
fn compare(paths: [PathBuf; 2], size_bytes: u64) -> anyhow::Result<Duration> {
    let open =
        |path: &Path| File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
    let (files, mut buffer) = ([open(&paths[0])?, open(&paths[1])?], vec![0; 2 * FILL_BYTES + BLOCK_BYTES]);
    let aligned = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let (one, other) = buffer[aligned..aligned + 2 * FILL_BYTES].split_at_mut(FILL_BYTES);
    let begun = Instant::now();
    for offset in (0..size_bytes).step_by(FILL_BYTES) {
        files[0].read_exact_at(one, offset)?;
        files[1].read_exact_at(other, offset)?;
        ensure!(one == other, "the benchmark writes only zeros, but the snapshots differ at {offset}");
    }
    Ok(begun.elapsed())
}

fn resident_kib() -> anyhow::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    Ok(value.context("/proc/self/status has no VmRSS")?.parse()?)
}
