//! A process on a node that writes numbered records, and acknowledges each once it is durable.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::vm::{Guest, VmLab};

use crate::volume::Volume;

/// Maximum number of records: they fit on the volume, and take longer than a case.
const MAX_RECORDS: &str = "12000";
/// Number of records that count as progress.
const RECORDS: u64 = 30;
/// Time limit for these records, including an outage.
pub(crate) const PROGRESS_MS: u64 = 120_000;
/// A look at the log starts a process in the guest. Without a pause, that takes the processor from the machines under test.
const SLOW_LOOKS: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Writer {
    guest: Guest,
    /// For the agent.
    name: String,
    path: String,
    between_looks: Duration,
}

impl Writer {
    /// Returns when the first records are acknowledged.
    pub(crate) async fn start(lab: &VmLab, node: &str, volume: &Volume) -> Result<Self> {
        Self::start_with(
            lab,
            node,
            volume,
            &["/bin/vm-agent", "write", &volume.data(), MAX_RECORDS],
            Duration::ZERO,
        )
        .await
    }

    /// At a tenth of the rate, so that the volume lasts for half an hour.
    pub(crate) async fn start_slowly(lab: &VmLab, node: &str, volume: &Volume) -> Result<Self> {
        Self::start_with(lab, node, volume, &["/bin/vm-agent", "write-slowly", &volume.data()], SLOW_LOOKS)
            .await
    }

    async fn start_with(
        lab: &VmLab,
        node: &str,
        volume: &Volume,
        argv: &[&str],
        between_looks: Duration,
    ) -> Result<Self> {
        let writer = Self {
            guest: lab.guest(node)?,
            name: format!("writer-{}", volume.id),
            path: volume.data(),
            between_looks,
        };
        writer.guest.spawn(&writer.name, argv).await?;
        writer.expect_progress().await?;
        Ok(writer)
    }

    pub(crate) async fn acknowledged(&self) -> Result<u64> {
        let log = self.guest.log(&self.name).await?;
        // The last line may be incomplete. Numbers start at 0.
        Ok(log.lines().filter_map(|line| line.parse::<u64>().ok()).max().map_or(0, |last| last + 1))
    }

    /// Of the records from this number on; 0 if all took less than half a second.
    pub(crate) async fn longest_write(&self, since: u64) -> Result<Duration> {
        let log = self.guest.log(&self.name).await?;
        let waits = log.lines().filter_map(|line| {
            let (number, ms) = line.strip_prefix("waited ")?.split_once(' ')?;
            ms.parse().ok().filter(|_| number.parse().is_ok_and(|number: u64| number >= since))
        });
        Ok(Duration::from_millis(waits.max().unwrap_or(0)))
    }

    /// Waits for more records. The writer ends at its first error.
    pub(crate) async fn expect_progress(&self) -> Result<()> {
        let wanted = self.acknowledged().await? + RECORDS;
        let ended = self.guest.eventually("records are acknowledged", PROGRESS_MS, async || {
            tokio::time::sleep(self.between_looks).await;
            let (found, ended) = (self.acknowledged().await?, self.guest.ended(&self.name).await?);
            ensure!(found >= wanted || ended.is_some(), "{found} of {wanted}");
            Ok(ended)
        });
        let ended = ended.await?;
        ensure!(ended.is_none(), "the writer on {} ended: {ended:?}", self.guest.name());
        Ok(())
    }

    /// Waits until a write has failed.
    pub(crate) async fn expect_failure(&self) -> Result<()> {
        let how = self.guest.wait_for_end(&self.name).await?;
        ensure!(self.guest.log(&self.name).await?.contains("vm-agent: record"), "no write failed: {how}");
        Ok(())
    }

    pub(crate) async fn stop(&self) -> Result<()> {
        self.guest.kill(&self.name).await
    }

    /// Fails unless `node` reads the first `count` records from the appliance.
    pub(crate) async fn check(&self, lab: &VmLab, node: &str, count: u64) -> Result<()> {
        let guest = lab.guest(node)?;
        guest.sh("echo 3 >/proc/sys/vm/drop_caches").await?;
        guest.run(&["/bin/vm-agent", "check", &self.path, &count.to_string()]).await.map(drop)
    }
}
