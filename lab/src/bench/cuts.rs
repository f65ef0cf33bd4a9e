//! `bench cuts`: cuts during a backup of many volumes, against those of an idle server.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use backend::DiskSpec;
use clap::Args;
use storage_server::Change;

use super::pools::compare;
use super::samples::Samples;
use super::temporary_pool::{TemporaryPool, timed};

const RESERVED_PERCENT: u8 = 10;
/// Threads of the backup.
const WORKERS: usize = 4;
const CUT_PAUSE: Duration = Duration::from_millis(5);

/// Measure cuts on the server's side while it is idle, and during a backup of many volumes
///
/// It needs root. The backup takes an expendable snapshot of each volume, attaches a read-only restore of it, and deletes both.
#[derive(Debug, Clone, Args)]
pub(super) struct CutsArguments {
    /// A directory on XFS, for a temporary pool
    directory: PathBuf,
    /// Number of volumes in the backup
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    volumes: u32,
    /// Number of extents of each volume, of 4 KiB each
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    extents: u64,
    /// Number of cuts on the idle server
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    cuts: u32,
}

pub(super) fn measure(arguments: &CutsArguments) -> anyhow::Result<()> {
    let pool = &TemporaryPool::within(&arguments.directory)?;
    eprintln!("filling a pool with {} volumes", arguments.volumes);
    let volumes = (0..arguments.volumes).map(|_| pool.create_with_extents(arguments.extents));
    let volumes = volumes.collect::<anyhow::Result<Vec<_>>>()?;
    let moving = pool.create_with_extents(arguments.extents)?;
    let cut = || {
        let cut = pool.attach(&moving, "node-a")?;
        thread::sleep(CUT_PAUSE);
        timed(|| pool.change(cut))
    };
    eprintln!("cuts on an idle server");
    let idle = (0..arguments.cuts).map(|_| cut()).collect::<anyhow::Result<Vec<_>>>()?;
    eprintln!("cuts during a backup");
    let busy = thread::scope(|scope| {
        let shares = volumes.chunks(volumes.len().div_ceil(WORKERS));
        let workers = Vec::from_iter(shares.map(|share| scope.spawn(move || back_up(pool, share))));
        let mut durations = vec![cut()?];
        while workers.iter().any(|worker| !worker.is_finished()) {
            durations.push(cut()?);
        }
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().map_err(|_| anyhow!("the backup panicked"))?)?;
        anyhow::Ok(durations)
    })?;
    let columns = [idle, busy].map(Samples::new).map(|samples| {
        let ms = |share| samples.quantile_ms(share).unwrap_or_default();
        vec![
            ("cuts", samples.len() as f64),
            ("p50, ms", ms(0.5)),
            ("p99, ms", ms(0.99)),
            ("max, ms", ms(1.0)),
        ]
    });
    commands::output::print(&compare(["IDLE", "DURING A BACKUP"], columns))
}

/// Each step is made for all volumes before the next one, so that the deletions come in a burst.
fn back_up(pool: &TemporaryPool, volumes: &[DiskSpec]) -> anyhow::Result<()> {
    let snapshots = volumes.iter().map(|spec| pool.snapshot(spec, Some(RESERVED_PERCENT)));
    let (snapshots, mut restores) = (snapshots.collect::<anyhow::Result<Vec<_>>>()?, Vec::new());
    for (spec, snapshot) in volumes.iter().zip(&snapshots) {
        let restore = pool.restore_read_only(spec, &snapshot.id)?;
        restores.push((pool.attach(&restore, "node-backup")?, restore));
    }
    for (cut, restore) in restores {
        pool.change(cut)?;
        pool.remove(restore)?;
    }
    snapshots.into_iter().try_for_each(|snapshot| pool.change(Change::RemoveSnapshot(snapshot)))
}
