//! `bench copies`: snapshots and clones of a volume that is being written, in a pool on this machine.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use backend::{DiskSpec, FenceNumber, SnapshotSpec};
use clap::Args;
use rustix::fs::{IFlags, OFlags, ioctl_getflags, ioctl_setflags};
use state_machine::{AppliancePath, ByteSize, CopySource, Nqn, SnapshotId, VolumeId};
use storage_server::{Change, Pool, Purpose, ServerConfig};
use tempfile::TempDir;

use super::frame::samples::Samples;

pub(super) const BLOCK_BYTES: usize = 4096;
pub(super) const FILL_BYTES: usize = 8 << 20;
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

/// A temporary pool with one volume, which is written all over.
pub(super) struct Bench {
    pub(super) pool: Arc<Pool>,
    pub(super) source: DiskSpec,
    /// Opened as the kernel's target does it.
    file: File,
    zeros: Vec<u8>,
    directory: TempDir,
}

pub(super) fn measure(arguments: &CopiesArguments) -> anyhow::Result<()> {
    let bench = Bench::within(&arguments.directory, arguments.gibibytes)?;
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
        let _shares = bench.pool.prepare_copy(&[bench.image()], Purpose::SNAPSHOT)?;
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
    pub(super) fn within(parent: &Path, gibibytes: u64) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir_in(parent).context("cannot create the pool")?;
        let config = ServerConfig {
            directory: directory.path().to_owned(),
            capacity_bytes: Some(u64::MAX),
            ..ServerConfig::default()
        };
        Pool::init(&config)?;
        let (space, size_bytes) = (rustix::fs::statvfs(directory.path())?, gibibytes << 30);
        ensure!(
            space.f_bavail * space.f_frsize > size_bytes,
            "--gibibytes: the directory has less free space"
        );
        let volume = VolumeId::parse("pvc-source")?;
        let source = DiskSpec {
            has_legacy_name: false,
            is_preallocated: false,
            is_read_only: false,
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
        let bench = Self { pool, source, file, zeros: vec![0; FILL_BYTES + BLOCK_BYTES], directory };
        (0..size_bytes).step_by(FILL_BYTES).try_for_each(|offset| bench.write(offset, FILL_BYTES))?;
        bench.set_synchronous(true)?;
        Ok(bench)
    }

    /// An export sets this flag, and it makes each step of a copy flush the disk. Without it, preparing the file is faster.
    pub(super) fn set_synchronous(&self, is_synchronous: bool) -> io::Result<()> {
        let mut flags = ioctl_getflags(&self.file)?;
        flags.set(IFlags::SYNC, is_synchronous);
        ioctl_setflags(&self.file, flags)?;
        self.file.sync_all()
    }

    pub(super) fn write(&self, offset: u64, bytes: usize) -> io::Result<()> {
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
        if is_clone {
            let prepared = self.pool.prepare_copy(&[self.image()], Purpose::SNAPSHOT)?;
            let spec = DiskSpec { volume: VolumeId::parse(&name)?, ..self.source.clone() };
            change(&self.pool, &Change::CloneVolume(spec, Some(prepared.handle())))?;
        } else {
            self.snapshot(&name)?;
        }
        Ok(begun.elapsed())
    }

    pub(super) fn snapshot(&self, name: &str) -> anyhow::Result<SnapshotId> {
        let (id, prepared) =
            (SnapshotId::parse(name)?, self.pool.prepare_copy(&[self.image()], Purpose::SNAPSHOT)?);
        let spec = SnapshotSpec {
            id: id.clone(),
            volumes: [self.source.volume.clone()].into(),
            reserved_percent: None,
            taken_at_ms: None,
        };
        change(&self.pool, &Change::CreateSnapshot(spec, Some(prepared.handle())))?;
        Ok(id)
    }

    pub(super) fn file_of(&self, snapshot: &SnapshotId) -> PathBuf {
        self.directory.path().join(format!(".rds-csi/snapshots/{snapshot}/{}.img", self.source.volume))
    }
}

fn change(pool: &Pool, change: &Change) -> anyhow::Result<()> {
    pool.change(FenceNumber::from_raw(pool.fence()?.raw() + 1), change)?;
    Ok(())
}
