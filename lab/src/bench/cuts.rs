//! `bench cuts`: cuts during a backup of many volumes, against those of an idle server.

use std::path::PathBuf;
use std::time::Duration;

use backend::{Backend, DiskSpec, ExportSpec, SnapshotSpec};
use clap::Args;
use commands::output::print;
use commands::table::Table;
use futures::future::try_join_all;
use state_machine::CopySource;
use tokio::task::block_in_place;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::frame::{Samples, TemporaryPool, compare, new_snapshot_spec, timed_call};

const RESERVED_PERCENT: u8 = 10;
/// Requests of the backup that run at once.
const WORKERS: usize = 4;
const CUT_PAUSE: Duration = Duration::from_millis(5);

/// Measure cuts at the leader's client while the server is idle, and during a backup of many volumes
///
/// It needs root. The backup takes an expendable snapshot of each volume, attaches a read-only restore of it, and deletes both.
#[derive(Debug, Args)]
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

pub(super) async fn measure(arguments: &CutsArguments, stop: &CancellationToken) -> anyhow::Result<()> {
    let pool = &TemporaryPool::within(&arguments.directory, stop)?;
    eprintln!("filling a pool with {} volumes", arguments.volumes);
    let volumes = (0..arguments.volumes).map(|_| pool.create_with_extents(arguments.extents));
    let volumes = block_in_place(|| volumes.collect::<anyhow::Result<Vec<_>>>())?;
    let moving = pool.create_with_extents(arguments.extents)?;
    let leader = &Leader { pool, backend: pool.serve().await? };
    let cut = async || {
        let export = leader.attach(&moving, "node-a").await?;
        sleep(CUT_PAUSE).await;
        timed_call(leader.cut(&moving, &export)).await
    };
    eprintln!("cuts on an idle server");
    let mut idle = Vec::new();
    for _ in 0..arguments.cuts {
        idle.push(cut().await?);
    }
    eprintln!("cuts during a backup");
    let mut busy = Vec::new();
    let cuts = async {
        loop {
            match cut().await {
                Ok(took) => busy.push(took),
                Err(error) => return error,
            }
        }
    };
    let shares = volumes.chunks(volumes.len().div_ceil(WORKERS));
    tokio::select! {
        error = cuts => return Err(error),
        ended = try_join_all(shares.map(|share| leader.back_up(share))) => drop(ended?),
    }
    let columns = [idle, busy].map(Samples::new).map(|samples| {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| samples.ms(share));
        vec![("cuts", samples.len() as f64), ("p50, ms", p50), ("p99, ms", p99), ("max, ms", max)]
    });
    print(&compare(Table::new(["WHAT", "IDLE", "DURING A BACKUP", "RATIO"]), columns))
}

struct Leader<'a> {
    pool: &'a TemporaryPool,
    backend: Backend,
}

impl Leader<'_> {
    async fn attach(&self, spec: &DiskSpec, node: &str) -> anyhow::Result<ExportSpec> {
        let export = self.pool.new_export(spec, node)?;
        self.backend.require_attachment_exports()?.attach(spec, &export).await?;
        Ok(export)
    }

    async fn cut(&self, spec: &DiskSpec, export: &ExportSpec) -> anyhow::Result<()> {
        let exports = self.backend.require_attachment_exports()?;
        Ok(exports.cut(&spec.volume, &export.host.node, &export.nqn).await?)
    }

    /// Each step is made for all volumes before the next one, so that the deletions come in a burst.
    async fn back_up(&self, volumes: &[DiskSpec]) -> anyhow::Result<()> {
        let copies = self.backend.require_copies()?;
        let (mut snapshots, mut restores) = (Vec::<SnapshotSpec>::new(), Vec::new());
        for spec in volumes {
            let snapshot = new_snapshot_spec(spec, Some(RESERVED_PERCENT))?;
            copies.take_snapshot(&snapshot).await?;
            snapshots.push(snapshot);
        }
        for (spec, snapshot) in volumes.iter().zip(&snapshots) {
            let restore = DiskSpec { is_read_only: true, ..self.pool.new_spec(spec.size.bytes())? };
            let image = CopySource { volume: spec.volume.clone(), snapshot: Some(snapshot.id.clone()) };
            copies.clone_volume(&restore, &image).await?;
            restores.push((self.attach(&restore, "node-backup").await?, restore));
        }
        for (export, restore) in restores {
            self.cut(&restore, &export).await?;
            self.backend.volumes.remove(&restore.volume, &restore.directory).await?;
        }
        for snapshot in snapshots {
            copies.remove_snapshot(&snapshot).await?;
        }
        Ok(())
    }
}
