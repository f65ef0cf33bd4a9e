//! `bench trash`: what a full trash adds to a creation and a deletion, in pools on this machine.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use backend::{DiskSpec, Keeping};
use clap::Args;
use commands::output::print;
use storage_server::Change;
use tokio_util::sync::CancellationToken;

use super::frame::{Samples, TemporaryPool};

/// Measure creations and deletions on the server's side, in a pool whose free space is all trash and in one that keeps nothing
#[derive(Debug, Args)]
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

pub(super) fn measure(arguments: &TrashArguments, stop: &CancellationToken) -> anyhow::Result<()> {
    for extents in EXTENTS {
        let new_pool =
            || TemporaryPool::with_capacity(&arguments.directory, VOLUMES_IN_POOL * VOLUME_BYTES, stop);
        let (full, off) = (new_pool()?, new_pool()?);
        let removals = || anyhow::Ok(full.pool.capacity()?.trash.context("no trash")?.early_removals);
        let (mut in_full, mut in_off) = (full.create(VOLUME_BYTES)?, off.create(VOLUME_BYTES)?);
        (0..2 * VOLUMES_IN_POOL).try_for_each(|_| cycle(&full, &mut in_full, extents, None).map(drop))?;
        let (mut times, before) = ([Vec::new(), Vec::new()], removals()?);
        for _ in 0..ROUNDS {
            times[0].push(cycle(&full, &mut in_full, extents, None)?);
            times[1].push(cycle(&off, &mut in_off, extents, Some(0))?);
        }
        ensure!(removals()? - before >= ROUNDS, "not each creation had to make room");
        let [with, without] = times.map(|times| Samples::new(times).ms(0.5));
        let ratio = with / without;
        print(&format!(
            "{extents} extents: {with:.2} ms with a full trash, {without:.2} ms without; {ratio:.2} times\n"
        ))?;
    }
    Ok(())
}

/// Attaches and writes the volume. Returns the time to delete it and to create the next one.
///
/// XFS frees a removed file in the background, which slows what follows. In this order, that is a request to the same pool.
fn cycle(
    pool: &TemporaryPool,
    spec: &mut DiskSpec,
    extents: u64,
    seconds: Option<u32>,
) -> anyhow::Result<Duration> {
    let (cut, step_bytes) = (pool.attach(spec, "a")?, VOLUME_BYTES / extents);
    let (file, piece) =
        (File::options().write(true).open(pool.file_of(spec))?, vec![1; (step_bytes - GAP_BYTES) as usize]);
    (0..extents).try_for_each(|number| file.write_all_at(&piece, number * step_bytes))?;
    file.sync_all()?;
    // The kernel's target leaves nothing in the page cache either.
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    pool.change(cut)?;
    let (keeping, begun) = (Keeping { seconds, ..Keeping::default() }, Instant::now());
    pool.change(Change::Remove(spec.volume.clone(), spec.directory.clone(), keeping))?;
    *spec = pool.create(VOLUME_BYTES)?;
    Ok(begun.elapsed())
}
