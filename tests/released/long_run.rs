//! The program of 0.1.0 beside the new one. `tests/long programs` runs these tests, as that program takes minutes to build.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::dev::Cluster;
use state_machine::CLUSTER_VERSION;
use tests::callers::Callers;
use tests::connected::ConnectedVolume;
use tests::requests::{eventually, retry};
use tests::{Lab, tools};

use crate::files::{expect_recorded, unpack};
use crate::opens::expect_limit;
use crate::releases::V0_1;
use crate::upgrade::{
    CALL_MS, expect_downgrade_refused, expect_node_works, kill_leaders_until, replace, serve_once,
};

/// How long a mixed cluster is observed: its leader checks every 2 s whether it can raise the cluster
/// version.
const OBSERVED_MS: u64 = 5_000;

/// Pause between two checks.
const CHECK_MS: u64 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_does_not_interrupt_the_service() -> Result<()> {
    let (old, new) = (tools::released(V0_1.commit)?, tools::rds_csi()?);
    let directory = unpack("bf9d5ca/log-only")?;
    serve_once(&old, directory.path(), &[]).await?;
    Lab::run_on(Cluster::builder().directory(directory.path()).released(&old), async |lab| {
        expect_recorded(lab, "bf9d5ca/log-only").await?;
        let controllers = lab.controllers();
        let before = lab.status(&controllers[0]).await?.cluster_version;
        let csi = lab.csi(&controllers[0])?;
        let mut connected = Vec::new();
        for node in lab.nodes() {
            connected.push(ConnectedVolume::create(lab, &csi, &format!("connected-{node}"), &node).await?);
        }
        let mut callers = Callers::start(lab)?;
        callers.wait_for_progress().await?;

        // A StatefulSet replaces the last pod first.
        for (at, name) in controllers.iter().enumerate().rev() {
            replace(lab, name, &new).await?;
            callers.wait_for_progress().await?;
            if at == 0 {
                break;
            }
            // A downgrade is possible until the cluster version is raised.
            replace(lab, name, &old).await?;
            replace(lab, name, &new).await?;
            kill_leaders_until(lab, &controllers[at..]).await?;
            callers.wait_for_progress().await?;
            expect_version_stays(lab, before).await?;
            expect_node_works(lab, name, "node-c").await?;
            expect_limit(&lab.csi(name)?).await?;
        }
        eventually("the cluster version is raised", async || {
            for name in &controllers {
                let version = lab.status(name).await?.cluster_version;
                ensure!(
                    version == CLUSTER_VERSION && version > before,
                    "{name} reports cluster version {version}, before the upgrade: {before}"
                );
            }
            Ok(())
        })
        .await?;
        expect_downgrade_refused(lab, &controllers[1], V0_1, &new).await?;
        expect_node_works(lab, &controllers[0], "node-c").await?;

        for node in lab.nodes() {
            replace(lab, &node, &new).await?;
            callers.wait_for_progress().await?;
            expect_node_works(lab, &controllers[0], &node).await?;
        }
        let slowest = callers.finish().await?;
        ensure!(slowest < Duration::from_millis(CALL_MS), "a call took {slowest:?}");
        println!("the slowest call took {slowest:?}");

        for volume in &connected {
            ensure!(volume.is_connected(lab), "the upgrade disconnected {} from {}", volume.id, volume.node);
            volume.stage(lab).await?;
        }
        for volume in lab.ledger().await?.iter().filter(|volume| is_of_this_test(&volume.name)) {
            retry("unpublish", || csi.unpublish(&volume.id, "")).await?;
            retry("delete", || csi.delete(&volume.id)).await?;
        }
        expect_recorded(lab, "bf9d5ca/log-only").await?;
        lab.settle().await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_data_accepts_a_snapshot_of_the_other_version() -> Result<()> {
    let (old, new) = (tools::released(V0_1.commit)?, tools::rds_csi()?);
    let directory = unpack("bf9d5ca/with-snapshot")?;
    serve_once(&old, directory.path(), &[]).await?;
    Lab::run_on(Cluster::builder().directory(directory.path()).released(&old), async |lab| {
        let controllers = lab.controllers();
        replace(lab, &controllers[2], &new).await?;
        for (leaders, wiped) in [(&controllers[2..], &controllers[0]), (&controllers[..2], &controllers[2])] {
            kill_leaders_until(lab, leaders).await?;
            lab.kill(wiped)?;
            lab.wipe(wiped)?;
            lab.start_again(wiped).await?;
            eventually("the replica is a voter again", async || {
                let status = lab.status(wiped).await?;
                let own = status.replicas.iter().find(|replica| replica.id == status.responder_id);
                ensure!(own.is_some_and(|own| own.voter) && status.replicas.len() == 3, "{status:?}");
                Ok(())
            })
            .await?;
            ensure!(has_snapshot(lab, wiped)?, "{wiped} received the log instead of a snapshot");
        }
        for name in &controllers[..2] {
            replace(lab, name, &new).await?;
        }
        expect_recorded(lab, "bf9d5ca/with-snapshot").await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
    })
    .await
}

fn has_snapshot(lab: &Lab, name: &str) -> Result<bool> {
    Ok(fs::read_dir(lab.state_directory(name).join("snapshots"))?.next().is_some())
}

fn is_of_this_test(name: &str) -> bool {
    ["caller-", "connected-"].iter().any(|start| name.starts_with(start))
}

/// Fails if the cluster version changes while the leader checks it several times.
async fn expect_version_stays(lab: &Lab, version: u32) -> Result<()> {
    let observed_until = Instant::now() + Duration::from_millis(OBSERVED_MS);
    while Instant::now() < observed_until {
        for name in lab.controllers() {
            let found = lab.status(&name).await?.cluster_version;
            ensure!(found == version, "{name} reports cluster version {found} although 0.1.0 is in use");
        }
        tokio::time::sleep(Duration::from_millis(CHECK_MS)).await;
    }
    Ok(())
}
