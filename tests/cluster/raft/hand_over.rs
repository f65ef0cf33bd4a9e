//! The leader is terminated, or hands over its leadership and keeps running: no call fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, create};
use proto::operator::v1::Volume;
use tests::requests::{MIB, retry};
use tests::{Lab, tools};
use tokio::process::Command;

const ROUNDS: usize = 5;

/// Number of publishes before and after the change of leader, so that it happens under load.
const PUBLISHES_AROUND: usize = 10;

/// Statistics of a loop of publishes without retries.
struct LoopResult {
    slowest: Duration,
    publishes: usize,
}

async fn publish_in_a_loop(
    csi: Csi,
    id: String,
    published: tokio::sync::watch::Sender<usize>,
    enough: Arc<AtomicBool>,
) -> Result<LoopResult> {
    let mut result = LoopResult { slowest: Duration::ZERO, publishes: 0 };
    while !enough.load(Ordering::Relaxed) {
        let begun = Instant::now();
        csi.publish(&id, "node-a").await.with_context(|| format!("publish {}", result.publishes))?;
        result.slowest = result.slowest.max(begun.elapsed());
        csi.unpublish(&id, "node-a").await.with_context(|| format!("unpublish {}", result.publishes))?;
        result.publishes += 1;
        published.send_replace(result.publishes);
    }
    Ok(result)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_publish_fails_when_leaders_are_terminated() -> Result<()> {
    Lab::run(async |lab| {
        for round in 0..ROUNDS {
            let leader = lab.leader_name().await?;
            // Calls go through a replica that stays, because the sidecars of a terminated pod end with it.
            let csi = lab.csi(&lab.follower_name().await?)?;
            let id = retry("create", || csi.create(create(&format!("round-{round}"), MIB))).await?.volume_id;
            let enough = Arc::new(AtomicBool::new(false));
            let (published, mut count) = tokio::sync::watch::channel(0);
            let looping = tokio::spawn(publish_in_a_loop(csi, id, published, enough.clone()));
            let warm = count.wait_for(|count| *count >= PUBLISHES_AROUND).await.map(|count| *count);
            let status = lab.terminate(&leader).await?;
            expect_successor(lab, &leader).await?;
            let left = *count.borrow();
            if warm.is_ok() {
                // An error means that the loop has ended; its own error is reported below.
                let _ = count.wait_for(|count| *count >= left + PUBLISHES_AROUND).await;
            }
            enough.store(true, Ordering::Relaxed);
            let result = looping.await?.with_context(|| format!("round {round}: {leader} was terminated"))?;
            println!(
                "round {round}: {} publishes, none failed, the slowest took {} ms",
                result.publishes,
                result.slowest.as_millis()
            );
            ensure!(status.success(), "{leader} exited with {status}");
            lab.start_again(&leader).await?;
        }
        Ok(())
    })
    .await
}

/// Fails unless another replica leads already. Without a transfer of the leadership, that would take an
/// election timeout.
async fn expect_successor(lab: &Lab, gone: &str) -> Result<()> {
    let mut statuses = Vec::new();
    for name in lab.controllers().into_iter().filter(|name| name != gone) {
        let status = lab.status(&name).await?;
        statuses.push((name, status.term, status.leader_id == Some(status.responder_id)));
    }
    ensure!(statuses.iter().any(|(_, _, leads)| *leads), "{gone} left without a successor: {statuses:?}");
    Ok(())
}

/// How the leader changes during a loop of publishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    HandOver,
    Hang,
    Kill,
}

/// Changes the leader while a follower receives publishes. Returns the duration of the slowest publish, and
/// the volume.
async fn slowest_publish(lab: &mut Lab, round: usize, change: Change) -> Result<(Duration, String)> {
    let leader = lab.leader_name().await?;
    let csi = lab.csi(&lab.follower_name().await?)?;
    let name = format!("{change:?}-{round}").to_lowercase();
    let id = retry("create", || csi.create(create(&name, MIB))).await?.volume_id;
    let enough = Arc::new(AtomicBool::new(false));
    let (published, mut count) = tokio::sync::watch::channel(0);
    let looping = tokio::spawn(publish_again(csi.clone(), id.clone(), published, enough.clone()));
    let warm = count.wait_for(|count| *count >= PUBLISHES_AROUND).await.map(|count| *count);
    match change {
        Change::Kill => lab.kill(&leader)?,
        Change::Hang => lab.signal(&leader, rustix::process::Signal::STOP)?,
        Change::HandOver => {
            let pid = lab.pid(&leader);
            hand_over(lab, &leader).await?;
            expect_successor(lab, &leader).await?;
            ensure!(pid.is_some() && lab.pid(&leader) == pid, "{leader} was restarted");
        }
    }
    let hit = *count.borrow();
    if warm.is_ok() {
        // An error means that the loop has ended; its own error is reported below.
        let _ = count.wait_for(|count| *count >= hit + PUBLISHES_AROUND).await;
    }
    enough.store(true, Ordering::Relaxed);
    let result = looping.await?.with_context(|| format!("{change:?}, round {round}"))?;
    if change == Change::Hang {
        lab.kill(&leader)?;
    }
    if change != Change::HandOver {
        lab.start_again(&leader).await?;
    }
    retry("unpublish", || csi.unpublish(&id, "node-a")).await?;
    Ok((result.slowest, id))
}

/// Repeats the publish of a published volume: the leader decides each time, but the appliance is not
/// involved.
async fn publish_again(
    csi: Csi,
    id: String,
    published: tokio::sync::watch::Sender<usize>,
    enough: Arc<AtomicBool>,
) -> Result<LoopResult> {
    let mut result = LoopResult { slowest: Duration::ZERO, publishes: 0 };
    retry("publish", || csi.publish(&id, "node-a")).await?;
    while !enough.load(Ordering::Relaxed) {
        let begun = Instant::now();
        csi.publish(&id, "node-a").await.with_context(|| format!("publish {}", result.publishes))?;
        result.slowest = result.slowest.max(begun.elapsed());
        result.publishes += 1;
        published.send_replace(result.publishes);
    }
    Ok(result)
}

/// Runs `rds-csi hand-over`, like the preStop hook.
async fn hand_over(lab: &Lab, name: &str) -> Result<()> {
    let mut command = Command::new(tools::rds_csi()?);
    command.arg("hand-over").arg("--config").arg(lab.config_path(name)).env("POD_NAME", name);
    let output = command.kill_on_drop(true).output().await.context("cannot start rds-csi")?;
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_is_faster_than_the_failure_of_a_leader_and_loses_nothing() -> Result<()> {
    Lab::run(async |lab| {
        let (mut slowest, mut created) = (Vec::new(), Vec::new());
        for change in [Change::HandOver, Change::Hang, Change::Kill] {
            let mut durations = Vec::new();
            for round in 0..ROUNDS {
                let (took, id) = slowest_publish(lab, round, change).await?;
                durations.push(took);
                created.push(id);
            }
            durations.sort_unstable();
            println!("{change:?}: the slowest publish of each round took {durations:?}");
            // The fastest round: a busy machine slows both, but a leader that hangs always costs a timeout.
            slowest.push(durations[0]);
        }
        ensure!(slowest[0] < slowest[1], "a hand-over took {:?}, a hang {:?}", slowest[0], slowest[1]);
        let ledger = lab.ledger().await?;
        let is_there = |id: &String| ledger.iter().any(|Volume { id: there, .. }| there == id);
        let lost: Vec<_> = created.iter().filter(|id| !is_there(id)).collect();
        ensure!(lost.is_empty(), "acknowledged volumes were lost: {lost:?}");
        let attached: Vec<_> = ledger.iter().filter(|volume| !volume.attachments.is_empty()).collect();
        ensure!(attached.is_empty(), "still attached after acknowledged unpublishes: {attached:?}");
        // On a follower, the command succeeds without a change.
        hand_over(lab, &lab.follower_name().await?).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_fails_if_the_controller_is_not_running() -> Result<()> {
    Lab::run(async |lab| {
        let name = lab.follower_name().await?;
        lab.terminate(&name).await?;
        let error = hand_over(lab, &name).await.err().map(|error| error.to_string()).unwrap_or_default();
        ensure!(error.contains("exit status: 1") && error.contains("was not handed over"), "{error}");
        lab.start_again(&name).await
    })
    .await
}
