//! `bench copies`: snapshots and clones of a volume that is being written, in a pool on this machine.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use backend::{DiskSpec, FenceNumber, SnapshotSpec};
use clap::Args;
use rustix::fs::{IFlags, OFlags, ioctl_getflags, ioctl_setflags};
use state_machine::{AppliancePath, ByteSize, CopySource, Nqn, SnapshotId, VolumeId};
use storage_server::{Change, Pool, ServerConfig};

use super::samples::Samples;

const BLOCK_BYTES: usize = 4096;
const FILL_BYTES: usize = 8 << 20;
const ROUNDS: usize = 5;

/// About 1,000 writes a second.
const WRITE_PAUSE: Duration = Duration::from_millis(1);

/// Measure snapshots and clones on the server's side, while the volume gets random synchronous writes
///
/// It needs root. The time depends on the number of extents, so it is measured before and after scattered writes.
#[derive(Debug, Clone, Args)]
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

struct Bench {
    pool: Arc<Pool>,
    source: DiskSpec,
    /// Opened as the kernel's target does it.
    file: File,
    zeros: Vec<u8>,
}

pub(super) fn measure(arguments: &CopiesArguments) -> anyhow::Result<()> {
    let directory = tempfile::tempdir_in(&arguments.directory).context("cannot create the pool")?;
    let config = ServerConfig {
        directory: directory.path().to_owned(),
        capacity_bytes: Some(u64::MAX),
        ..ServerConfig::default()
    };
    Pool::init(&config)?;
    let space = rustix::fs::statvfs(directory.path())?;
    ensure!(
        space.f_bavail * space.f_frsize > arguments.gibibytes << 30,
        "--gibibytes: the directory has less free space"
    );
    let bench = Bench::new(config, arguments.gibibytes << 30)?;

    let mut rows = vec![(
        "write, without a copy".to_owned(),
        bench
            .write_during(|| {
                thread::sleep(Duration::from_secs(1));
                Ok(())
            })?
            .1,
    )];
    for (layout, scattered) in [("written in order", 0), ("fragmented", arguments.scattered)] {
        eprintln!("{layout}");
        // Writes fragment a file only while another one shares its blocks.
        let _shares = bench.pool.prepare_copy(&[bench.image()], None)?;
        bench.set_synchronous(false)?;
        (0..scattered).try_for_each(|_| bench.write_anywhere())?;
        bench.set_synchronous(true)?;
        for (what, is_clone) in [("snapshot", false), ("clone", true)] {
            let (copies, writes) =
                bench.write_during(|| (0..ROUNDS).map(|_| bench.copy(is_clone)).collect())?;
            rows.extend([
                (format!("{layout}: {what}"), Samples::new(copies)),
                (format!("{layout}: write meanwhile"), writes),
            ]);
        }
    }
    print!("{}", super::table(&rows));
    Ok(())
}

impl Bench {
    fn new(config: ServerConfig, size_bytes: u64) -> anyhow::Result<Self> {
        let volume = VolumeId::parse("pvc-source")?;
        let source = DiskSpec {
            has_legacy_name: false,
            is_preallocated: false,
            volume,
            directory: AppliancePath::parse("/bench")?,
            size: ByteSize::try_from(size_bytes)?,
            nqn: Nqn::parse("nqn.bench")?,
            nvme_port: config.listen.port(),
        };
        let path = config.directory.join(source.file_path().trim_start_matches('/'));
        let pool = Arc::new(Pool::open(ServerConfig {
            simulated_nvmet: Some(config.directory.join("nvmet")),
            ..config
        })?);
        change(&pool, &Change::Create(source.clone()))?;
        let file =
            File::options().write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)?;
        let bench = Self { pool, source, file, zeros: vec![0; FILL_BYTES + BLOCK_BYTES] };
        (0..size_bytes).step_by(FILL_BYTES).try_for_each(|offset| bench.write(offset, FILL_BYTES))?;
        bench.set_synchronous(true)?;
        Ok(bench)
    }

    /// An export sets this flag, and it makes each step of a copy flush the disk. Without it, preparing the file is faster.
    fn set_synchronous(&self, is_synchronous: bool) -> io::Result<()> {
        let mut flags = ioctl_getflags(&self.file)?;
        flags.set(IFlags::SYNC, is_synchronous);
        ioctl_setflags(&self.file, flags)?;
        self.file.sync_all()
    }

    fn write(&self, offset: u64, bytes: usize) -> io::Result<()> {
        let aligned = &self.zeros[self.zeros.as_ptr().align_offset(BLOCK_BYTES)..];
        self.file.write_all_at(&aligned[..bytes], offset)
    }

    fn write_anywhere(&self) -> io::Result<()> {
        let block = rand::random_range(0..self.source.size.bytes() / BLOCK_BYTES as u64);
        self.write(block * BLOCK_BYTES as u64, BLOCK_BYTES)
    }

    /// Also returns the durations of the writes.
    fn write_during<T: Send>(
        &self,
        work: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<(T, Samples)> {
        thread::scope(|scope| {
            let (work, mut writes) = (scope.spawn(work), Vec::new());
            while !work.is_finished() {
                let begun = Instant::now();
                self.write_anywhere()?;
                writes.push(begun.elapsed());
                thread::sleep(WRITE_PAUSE);
            }
            Ok((work.join().map_err(|_| anyhow!("the copy panicked"))??, Samples::new(writes)))
        })
    }

    fn image(&self) -> CopySource {
        CopySource { volume: self.source.volume.clone(), snapshot: None }
    }

    fn copy(&self, is_clone: bool) -> anyhow::Result<Duration> {
        let (name, begun) = (format!("copy-{}", self.pool.fence()?.raw()), Instant::now());
        let prepared = self.pool.prepare_copy(&[self.image()], None)?;
        let named = if is_clone {
            Change::CloneVolume(
                DiskSpec { volume: VolumeId::parse(&name)?, ..self.source.clone() },
                Some(prepared.handle()),
            )
        } else {
            let spec =
                SnapshotSpec { id: SnapshotId::parse(&name)?, volumes: [self.source.volume.clone()].into() };
            Change::CreateSnapshot(spec, Some(prepared.handle()))
        };
        change(&self.pool, &named)?;
        Ok(begun.elapsed())
    }
}

fn change(pool: &Pool, change: &Change) -> anyhow::Result<()> {
    pool.change(FenceNumber::from_raw(pool.fence()?.raw() + 1), change)?;
    Ok(())
}
