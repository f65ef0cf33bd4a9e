//! `bench year`: how a volume with daily snapshots ages, in a pool on this machine. Each day takes as long as its work.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, anyhow, ensure};
use backend::SnapshotSpec;
use clap::{Args, value_parser};
use commands::output::print;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage_server::{Change, ServerConfig};
use tokio_util::sync::CancellationToken;

use super::frame::{BLOCK_BYTES, TemporaryPool, WrittenVolume, timed};

const ROWS: u32 = 12;
const WRITE_PAUSE: Duration = Duration::from_millis(2);

/// Measure how long the daily snapshot of an attached volume holds back its writes, as scattered writes age it
///
/// It needs root. The defragmentation runs once a day, without its pauses.
#[derive(Debug, Args)]
pub(super) struct YearArguments {
    /// A directory on XFS with three times the volume's size, for a temporary pool
    directory: PathBuf,
    /// The size of the volume, all of which is written
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u64).range(1..=100_000))]
    gibibytes: u64,
    /// The number of days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = value_parser!(u32).range(1..=10_000))]
    days: u32,
    /// The number of snapshots that are kept
    #[arg(long, value_name = "N", default_value_t = 14, value_parser = value_parser!(u8).range(1..))]
    kept: u8,
    /// How many thousandths of the volume are rewritten each day, in blocks of 4 KiB
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(1..=1_000))]
    per_mille: u64,
    /// Send nine of ten writes to a tenth of the volume
    #[arg(long)]
    hot: bool,
    /// The server's setting `defragment_above_extents`; 0 turns the defragmentation off
    #[arg(long, value_name = "N", default_value_t = ServerConfig::default().defragment_above_extents)]
    above_extents: u64,
    /// Let XFS reserve this much around each rewritten block, in place of the server's one block. It needs xfs_io
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(4..=1 << 20))]
    cow_hint_kib: Option<u32>,
}

/// The days since the last row.
#[derive(Default)]
struct Period {
    longest_stall: Duration,
    refusals: u32,
    written_bytes: u64,
    moved_bytes: u64,
}

pub(super) fn measure(arguments: &YearArguments, stop: &CancellationToken) -> anyhow::Result<()> {
    let pool = TemporaryPool::with_settings(&arguments.directory, stop, |config| ServerConfig {
        defragment: arguments.above_extents > 0,
        defragment_above_extents: arguments.above_extents.max(1),
        ..config
    })?;
    let volume = &WrittenVolume::in_pool(pool, arguments.gibibytes)?;
    let within = &volume.within;
    within.attach(&volume.spec, "a")?;
    let (mut random, mut kept, mut period) = (StdRng::seed_from_u64(1), VecDeque::new(), Period::default());
    print("DAY  EXTENTS   STALL MS  REFUSED  WRITTEN MIB  MOVED MIB  SNAPSHOTS MIB  RESERVED MIB\n")?;
    for day in 1..=arguments.days {
        period.written_bytes += scatter(volume, arguments, &mut random)?;
        let extents = volume.extents()?;
        let reserved = (fs::metadata(within.file_of(&volume.spec))?.blocks() * 512)
            .saturating_sub(volume.spec.size.bytes())
            >> 20;
        let (snapshot, stall) = snapshot(volume)?;
        period.longest_stall = period.longest_stall.max(stall);
        period.refusals += u32::from(snapshot.is_none());
        kept.extend(snapshot);
        if kept.len() > arguments.kept.into() {
            within.change(Change::RemoveSnapshot(kept.pop_front().context("no snapshot")?))?;
        }
        period.moved_bytes += within.pool.defragment(&|| !stop.is_cancelled())?;
        if day % arguments.days.div_ceil(ROWS) == 0 || day == arguments.days {
            let Period { longest_stall, refusals, written_bytes, moved_bytes } = std::mem::take(&mut period);
            let [written, moved, snapshots] =
                [written_bytes, moved_bytes, within.pool.capacity()?.snapshot_bytes].map(|bytes| bytes >> 20);
            let stall = longest_stall.as_millis();
            print(&format!(
                "{day:<5}{extents:<10}{stall:<10}{refusals:<9}{written:<13}{moved:<11}{snapshots:<15}{reserved}\n"
            ))?;
        }
    }
    Ok(())
}

/// Returns the bytes. They are not written synchronously, which saves time and leaves the same extents.
fn scatter(volume: &WrittenVolume, arguments: &YearArguments, random: &mut StdRng) -> anyhow::Result<u64> {
    let blocks = volume.spec.size.bytes() / BLOCK_BYTES as u64;
    let writes = blocks * arguments.per_mille / 1_000;
    volume.set_synchronous(false)?;
    if let Some(kib) = arguments.cow_hint_kib {
        let mut tool = Command::new("xfs_io");
        tool.args(["-c", &format!("cowextsize {kib}k")]).arg(volume.within.file_of(&volume.spec));
        let output = tool.output().context("--cow-hint-kib: cannot run xfs_io")?;
        ensure!(
            output.stderr.is_empty(),
            "--cow-hint-kib: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    for _ in 0..writes {
        let end = if arguments.hot && random.random_ratio(9, 10) { blocks / 10 } else { blocks };
        volume.write(random.random_range(0..end) * BLOCK_BYTES as u64, BLOCK_BYTES)?;
    }
    volume.set_synchronous(true)?;
    Ok(writes * BLOCK_BYTES as u64)
}

/// `None` if it is refused. Also returns the longest write meanwhile; those go to one block, so that they age nothing.
fn snapshot(volume: &WrittenVolume) -> anyhow::Result<(Option<SnapshotSpec>, Duration)> {
    thread::scope(|scope| {
        let work = scope.spawn(|| volume.within.snapshot(&volume.spec));
        let mut longest = Duration::ZERO;
        while !work.is_finished() {
            longest = longest.max(timed(|| volume.write(0, BLOCK_BYTES))?);
            thread::sleep(WRITE_PAUSE);
        }
        let outcome = work.join().map_err(|_| anyhow!("the snapshot panicked"))?;
        if let Err(error) = &outcome {
            ensure!(error.to_string().contains("would wait for more than"), "{error:#}");
        }
        Ok((outcome.ok(), longest))
    })
}
