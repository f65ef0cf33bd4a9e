//! Waits for writers that count their acknowledged writes.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

/// Number of writes that count as progress.
const WRITES: u64 = 20;

impl Cluster {
    /// Waits until each of the `counts` has grown, and returns them. They are read after each `pause`, and an error fails it at once.
    pub(crate) async fn progress(
        &self,
        pause: Duration,
        counts: impl AsyncFn() -> Result<Vec<u64>>,
    ) -> Result<Vec<u64>> {
        let before = counts().await?;
        let is_behind = |now: &[u64]| now.iter().zip(&before).any(|(now, before)| *now < before + WRITES);
        let settled = self.eventually("the writes go on", async || {
            tokio::time::sleep(pause).await;
            let now = counts().await;
            ensure!(!matches!(&now, Ok(now) if is_behind(now)), "{now:?} after {before:?}");
            Ok(now)
        });
        settled.await?
    }
}
