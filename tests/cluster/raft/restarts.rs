//! The leader is killed and restarted immediately, under load: no acknowledged change is lost.
//!
//! This would fail if a restarted leader continued to lead without an election.

use anyhow::Result;
use tests::Lab;
use tests::callers::Callers;
use tests::requests::eventually;

const CYCLES: usize = 30;

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_restarts_immediately_loses_nothing() -> Result<()> {
    Lab::run(async |lab| {
        let mut callers = Callers::start(lab)?;
        for _ in 0..CYCLES {
            callers.wait_for_progress().await?;
            let leader = lab.leader_name().await?;
            lab.kill(&leader)?;
            lab.start_again(&leader).await?;
        }
        callers.finish().await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await?;
        lab.settle().await
    })
    .await
}
