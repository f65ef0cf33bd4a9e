//! This machine's disk, processes and limits.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use commands::open_files;
use tempfile::TempDir;

use super::pool::BLOCK_BYTES;
use super::samples::{Samples, timed};
use super::tables::Figures;
use crate::dev::STORAGE_SERVER;

pub(crate) const FDATASYNC: &str = "disk: append 4 KiB and fdatasync";
const SYNCS: usize = 500;
/// Unit of CPU time in proc(5), which is the same on all Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;

/// Appends blocks to a file in `directory`, each followed by fdatasync. Every publish waits for that on a quorum of replicas.
pub(crate) fn fdatasync(directory: &Path) -> anyhow::Result<Samples> {
    let path = directory.join("fdatasync.probe");
    let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
    let mut append = || {
        file.write_all(&[0; BLOCK_BYTES]).context("cannot write the test file")?;
        file.sync_data().context("cannot sync the test file")
    };
    let begun = Instant::now();
    let durations = (0..SYNCS).map(|_| timed(&mut append)).collect::<anyhow::Result<_>>()?;
    let samples = Samples::within(durations, begun.elapsed());
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(samples)
}

/// Keeps the simulated NVMe target of a cluster off the disk, as the kernel's is.
pub(crate) fn target_in_memory(directory: &Path) -> anyhow::Result<TempDir> {
    let memory = tempfile::tempdir_in("/dev/shm")?;
    let link = directory.join(STORAGE_SERVER);
    fs::create_dir_all(directory)
        .with_context(|| format!("--data-dir: cannot create {}", directory.display()))?;
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(&memory, &link).with_context(|| format!("--data-dir: cannot create {}", link.display()))?;
    Ok(memory)
}

/// Raises the limit of open files, and fails if fewer than `needed` are allowed.
pub(crate) fn require_open_files(needed: u64) -> anyhow::Result<()> {
    if let Some(limit) = open_files::raise_limit()? {
        ensure!(
            limit >= needed,
            "the measurement needs {needed} open files, but the limit is {limit} (ulimit -Hn)"
        );
    }
    Ok(())
}

/// A running process, by its ID.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Process(pub(crate) u32);

impl Process {
    pub(crate) fn resident_mib(self) -> anyhow::Result<f64> {
        self.memory_mib("VmRSS:")
    }

    pub(crate) fn peak_mib(self) -> anyhow::Result<f64> {
        self.memory_mib("VmHWM:")
    }

    pub(crate) fn memory_as_leader(self) -> anyhow::Result<Figures> {
        Ok(vec![
            ("leader's memory, MiB", self.resident_mib()?),
            ("leader's peak memory, MiB", self.peak_mib()?),
        ])
    }

    fn memory_mib(self, field: &str) -> anyhow::Result<f64> {
        let path = format!("/proc/{}/status", self.0);
        let text = fs::read_to_string(&path).context("cannot read a process's memory")?;
        let kib = text.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next());
        Ok(kib.with_context(|| format!("{path} has no {field}"))?.parse::<f64>()? / 1024.0)
    }

    /// The share of one core that the process uses during this time.
    pub(crate) async fn cpu_share(self, time: Duration) -> anyhow::Result<f64> {
        let begun = Instant::now();
        let before = self.cpu_ticks()?;
        tokio::time::sleep(time).await;
        Ok((self.cpu_ticks()? - before) / TICKS_PER_SECOND / begun.elapsed().as_secs_f64())
    }

    /// In user and system mode.
    fn cpu_ticks(self) -> anyhow::Result<f64> {
        let path = format!("/proc/{}/stat", self.0);
        let text = fs::read_to_string(&path).context("cannot read a process's CPU time")?;
        // The process's name, in parentheses, may contain spaces.
        let (_, fields) = text.rsplit_once(')').with_context(|| format!("{path} has no process name"))?;
        Ok(fields.split_whitespace().skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_that_needs_more_open_files_than_allowed_is_refused() {
        assert!(require_open_files(1).is_ok());
        if let Some(limit) = open_files::raise_limit().unwrap() {
            assert!(require_open_files(limit + 1).unwrap_err().to_string().contains("ulimit"));
        }
    }
}
