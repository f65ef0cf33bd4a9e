//! `bench trash`: what a full trash adds to a creation and a deletion, in pools on this machine.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use backend::Keeping;
use clap::Args;
use storage_server::Change;

use super::samples::Samples;
use super::temporary_pool::{TemporaryPool, timed};

/// Measure creations and deletions on the server's side, in a pool whose free space is all trash and in one that keeps nothing
#[derive(Debug, Clone, Args)]
pub(super) struct TrashArguments {
    /// A directory on XFS with 2 GiB of room, for two temporary pools
    directory: PathBuf,
}

const VOLUME_BYTES: u64 = 16 << 20;
const VOLUMES_IN_POOL: u64 = 20;
const ROUNDS: u64 = 100;
/// Of each volume's data. The time to free it depends on them.
const EXTENTS: [u64; 2] = [16, 1_024];
const GAP_BYTES: u64 = 4096;

pub(super) fn measure(arguments: &TrashArguments) -> anyhow::Result<()> {
    for extents in EXTENTS {
        let new_pool = || TemporaryPool::with_capacity(&arguments.directory, VOLUMES_IN_POOL * VOLUME_BYTES);
        let (full, off) = (new_pool()?, new_pool()?);
        let removals = || anyhow::Ok(full.pool.capacity()?.trash.context("no trash")?.early_removals);
        (0..2 * VOLUMES_IN_POOL).try_for_each(|_| cycle(&full, extents, None).map(drop))?;
        let (mut times, before) = ([Vec::new(), Vec::new()], removals()?);
        for _ in 0..ROUNDS {
            times[0].push(cycle(&full, extents, None)?);
            times[1].push(cycle(&off, extents, Some(0))?);
        }
        ensure!(removals()? - before >= ROUNDS, "not each creation had to make room");
        let [with, without] = times.map(|times| Samples::new(times).quantile_ms(0.5).unwrap_or(f64::NAN));
        println!(
            "{extents} extents: {with:.2} ms with a full trash, {without:.2} ms without; {:.2} times",
            with / without
        );
    }
    Ok(())
}

/// The time of the creation and the deletion of a volume that is attached and written in between.
fn cycle(pool: &TemporaryPool, extents: u64, seconds: Option<u32>) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    let spec = pool.create(VOLUME_BYTES)?;
    let creation = begun.elapsed();
    let (cut, step_bytes) = (pool.attach(&spec, "a")?, VOLUME_BYTES / extents);
    let (file, piece) =
        (File::options().write(true).open(pool.file_of(&spec))?, vec![1; (step_bytes - GAP_BYTES) as usize]);
    (0..extents).try_for_each(|number| file.write_all_at(&piece, number * step_bytes))?;
    file.sync_all()?;
    // The kernel's target leaves nothing in the page cache either.
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    pool.change(cut)?;
    let removal = Change::Remove(spec.volume, spec.directory, Keeping { seconds, ..Keeping::default() });
    Ok(creation + timed(|| pool.change(removal))?)
}
