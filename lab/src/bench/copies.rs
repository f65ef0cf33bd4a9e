//! `bench copies`: snapshots and clones of a volume that is being written, in a pool on this machine.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use commands::output::print;
use tokio_util::sync::CancellationToken;

use super::frame::{BLOCK_BYTES, Samples, WrittenVolume, latencies, timed};

const ROUNDS: usize = 5;

/// About 1,000 writes a second.
const WRITE_PAUSE: Duration = Duration::from_millis(1);

/// Measure snapshots and clones on the server's side, while the volume gets random synchronous writes
///
/// It needs root. The time depends on the number of extents, so it is measured before and after scattered writes.
#[derive(Debug, Args)]
pub(super) struct CopiesArguments {
    /// A directory on XFS or btrfs, for a temporary pool
    directory: PathBuf,
    /// Data in the volume
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    gibibytes: u64,
    /// Number of scattered writes of 4 KiB
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    scattered: u32,
}

pub(super) fn measure(arguments: &CopiesArguments, stop: &CancellationToken) -> anyhow::Result<()> {
    let volume = &WrittenVolume::new(&arguments.directory, arguments.gibibytes, stop)?;
    let ((), undisturbed) = write_during(volume, || thread::sleep(Duration::from_secs(1)))?;
    let mut rows = vec![("write, without a copy".to_owned(), undisturbed)];
    for (layout, scattered) in [("written in order", 0), ("fragmented", arguments.scattered)] {
        eprintln!("{layout}");
        // Writes fragment a file only while another one shares its blocks.
        let _shares = volume.prepare_copy()?;
        volume.set_synchronous(false)?;
        (0..scattered).try_for_each(|_| write_anywhere(volume))?;
        volume.set_synchronous(true)?;
        for (what, is_clone) in [("snapshot", false), ("clone", true)] {
            let copy =
                |_| if is_clone { timed(|| volume.clone_volume()) } else { timed(|| volume.snapshot()) };
            let (copies, writes) =
                write_during(volume, || (0..ROUNDS).map(copy).collect::<anyhow::Result<_>>())?;
            rows.push((format!("{layout}: {what}"), Samples::new(copies?)));
            rows.push((format!("{layout}: write meanwhile"), writes));
        }
    }
    print(&latencies(&rows))
}

fn write_anywhere(volume: &WrittenVolume) -> anyhow::Result<()> {
    let block = rand::random_range(0..volume.spec.size.bytes() / BLOCK_BYTES as u64);
    volume.write(block * BLOCK_BYTES as u64, BLOCK_BYTES)
}

/// Also returns the durations of the writes.
fn write_during<T: Send>(
    volume: &WrittenVolume,
    work: impl FnOnce() -> T + Send,
) -> anyhow::Result<(T, Samples)> {
    thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut writes = Vec::new();
        while !work.is_finished() {
            writes.push(timed(|| write_anywhere(volume))?);
            thread::sleep(WRITE_PAUSE);
        }
        Ok((work.join().map_err(|_| anyhow!("the copy panicked"))?, Samples::new(writes)))
    })
}
