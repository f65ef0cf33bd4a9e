//! `bench blocks`: the list of changed blocks against reading both snapshots, in a pool on this machine.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use backend::BlockQuery;
use clap::Args;
use commands::output::print;
use rustix::fs::OFlags;
use state_machine::SnapshotId;
use tokio_util::sync::CancellationToken;

use super::frame::{BLOCK_BYTES, FILL_BYTES, Process, WrittenVolume, timed};

/// Measure the list of changed blocks on the server's side, against reading and comparing both snapshots
///
/// It needs root. 1 % of the volume changes, in evenly spread pieces; and then again in ten times as many.
#[derive(Debug, Args)]
pub(super) struct BlocksArguments {
    /// A directory on XFS or btrfs, for a temporary pool
    directory: PathBuf,
    /// Data in the volume
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    gibibytes: u64,
}

/// The sizes of a changed piece, in blocks: 40 and 4 KiB.
const PIECES: [usize; 2] = [10, 1];

pub(super) fn measure(arguments: &BlocksArguments, stop: &CancellationToken) -> anyhow::Result<()> {
    let volume = WrittenVolume::new(&arguments.directory, arguments.gibibytes, stop)?;
    volume.set_synchronous(false)?;
    let size_bytes = volume.spec.size.bytes();
    let mut base = volume.snapshot()?;
    for piece_bytes in PIECES.map(|blocks| blocks * BLOCK_BYTES) {
        for offset in (0..size_bytes - piece_bytes as u64).step_by(100 * piece_bytes) {
            volume.write(offset, piece_bytes)?;
        }
        let target = volume.snapshot()?;
        let Listing { ranges, bytes, growth_kib, took } = list(&volume, &base, &target)?;
        let reading = compare(&volume, [&base, &target])?;
        print(&format!(
            "{ranges} ranges, {:.2} % of {} GiB: listed in {took:.2?} with {growth_kib:.0} KiB more memory; read in {reading:.2?}; {:.0} times faster\n",
            100.0 * bytes as f64 / size_bytes as f64,
            arguments.gibibytes,
            reading.div_duration_f64(took),
        ))?;
        base = target;
    }
    Ok(())
}

#[derive(Default)]
struct Listing {
    ranges: usize,
    bytes: u64,
    /// The most that the process had grown after a page.
    growth_kib: f64,
    took: Duration,
}

fn list(volume: &WrittenVolume, base: &SnapshotId, target: &SnapshotId) -> anyhow::Result<Listing> {
    let process = Process(std::process::id());
    let before_mib = process.resident_mib()?;
    let begun = Instant::now();
    let id = volume.spec.volume.clone();
    let mut query =
        BlockQuery { volume: id, target: target.clone(), base: Some(base.clone()), start_bytes: 0 };
    let mut found = Listing::default();
    loop {
        let page = volume.within.pool.blocks(&query)?;
        found.ranges += page.ranges.len();
        found.bytes += page.ranges.iter().map(|bytes| bytes.end - bytes.start).sum::<u64>();
        found.growth_kib = found.growth_kib.max((process.resident_mib()? - before_mib) * 1024.0);
        let Some(next) = page.next_bytes else { return Ok(Listing { took: begun.elapsed(), ..found }) };
        query.start_bytes = next;
    }
}

/// Reads past the page cache, as a volume's data is read.
fn compare(volume: &WrittenVolume, [base, target]: [&SnapshotId; 2]) -> anyhow::Result<Duration> {
    let direct = OFlags::DIRECT.bits().cast_signed();
    let open =
        |id| File::options().read(true).custom_flags(direct).open(volume.within.file_in(id, &volume.spec));
    let files = [open(base)?, open(target)?];
    let mut buffer = vec![0; 2 * FILL_BYTES + BLOCK_BYTES];
    let aligned = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let (one, other) = buffer[aligned..aligned + 2 * FILL_BYTES].split_at_mut(FILL_BYTES);
    timed(|| {
        for offset in (0..volume.spec.size.bytes()).step_by(FILL_BYTES) {
            volume.within.check_interruption()?;
            files[0].read_exact_at(one, offset)?;
            files[1].read_exact_at(other, offset)?;
            ensure!(one == other, "the benchmark writes only zeros, but the snapshots differ at {offset}");
        }
        Ok(())
    })
}
