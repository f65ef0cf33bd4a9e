//! A replica loses its data: it joins again with a new ID, and never forms a second cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, create};
use tests::Lab;
use tests::requests::{MIB, eventually, expect_unavailable_in_time, retry};

/// How long wiped replicas are observed: many election timeouts.
const WATCHED_MS: u64 = 5_000;

/// Deadline of each call.
const LIMIT_MS: u64 = 1_500;

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_replica_returns_with_a_new_id_and_catches_up() -> Result<()> {
    Lab::run(async |lab| {
        for wiped in [lab.follower_name().await?, lab.leader_name().await?] {
            let csi = lab.csi(&wiped)?;
            retry("create", || csi.create(create(&format!("before-{wiped}"), MIB))).await?;
            let before = lab.status(&wiped).await?;

            lab.kill(&wiped)?;
            lab.wipe(&wiped)?;
            lab.start_again(&wiped).await?;
            eventually("the wiped replica is a voter again", async || {
                let after = lab.status(&wiped).await?;
                ensure!(after.cluster_id == before.cluster_id, "another cluster: {after:?}");
                ensure!(after.responder_id != before.responder_id, "the ID was reused: {after:?}");
                let ids: BTreeSet<_> = after.replicas.iter().map(|replica| replica.id).collect();
                ensure!(!ids.contains(&before.responder_id), "the old ID is still a member: {after:?}");
                let own = after.replicas.iter().find(|replica| replica.id == after.responder_id);
                ensure!(
                    own.context("not a member")?.voter && ids.len() == 3,
                    "not a voter of three: {after:?}"
                );
                lab.expect_equal_replicas().await
            })
            .await?;
            expect_volume(&csi, &format!("before-{wiped}")).await?;
        }
        Ok(())
    })
    .await
}

async fn expect_volume(csi: &Csi, name: &str) -> Result<()> {
    let before = retry("list", || csi.list()).await?.entries.len();
    retry("create again", || csi.create(create(name, MIB))).await?;
    let after = retry("list", || csi.list()).await?.entries.len();
    ensure!(before == after, "{name} was lost");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_wiped_replicas_of_three_never_form_a_cluster() -> Result<()> {
    Lab::run(async |lab| {
        let kept = lab.leader_name().await?;
        let csi = lab.csi(&kept)?;
        retry("create", || csi.create(create("kept", MIB))).await?;
        let before = lab.status(&kept).await?;
        let wiped: Vec<_> = lab.controllers().into_iter().filter(|name| *name != kept).collect();
        for name in lab.controllers() {
            lab.kill(&name)?;
        }
        for name in &wiped {
            lab.wipe(name)?;
            lab.start(name)?;
        }
        for name in &wiped {
            let csi = lab.csi(name)?;
            retry("probe", || csi.probe()).await?;
        }
        // First without the third replica: the cluster may still exist, although they cannot reach it.
        expect_no_cluster(lab, &wiped, &before.cluster_id).await?;
        lab.start(&kept)?;
        expect_no_cluster(lab, &wiped, &before.cluster_id).await?;

        let after = lab.status(&kept).await?;
        ensure!(after.cluster_id == before.cluster_id && after.volumes == 1, "lost its data: {after:?}");
        let hurried = csi.within(Duration::from_millis(LIMIT_MS));
        let call = || hurried.create(create("new", MIB));
        expect_unavailable_in_time("create through the remaining replica", call).await
    })
    .await
}

/// Observes the `wiped` replicas for a while: none makes decisions or belongs to a cluster other than
/// `cluster_id`.
async fn expect_no_cluster(lab: &Lab, wiped: &[String], cluster_id: &str) -> Result<()> {
    let limit = Duration::from_millis(LIMIT_MS);
    let watched_until = Instant::now() + Duration::from_millis(WATCHED_MS);
    let mut responding = BTreeSet::new();
    while Instant::now() < watched_until {
        for name in wiped {
            let csi = lab.csi(name)?.within(limit);
            let call = || csi.create(create("new", MIB));
            expect_unavailable_in_time("create through a wiped replica", call).await?;
            // A replica without a cluster may not serve the operator service.
            if let Ok(status) = lab.status(name).await {
                ensure!(
                    status.cluster_id.is_empty() || status.cluster_id == cluster_id,
                    "formed another cluster: {status:?}"
                );
                ensure!(
                    status.volumes == 0 && status.leader_id.is_none(),
                    "has a leader or volumes: {status:?}"
                );
                responding.insert(name);
            }
        }
    }
    ensure!(responding.len() == wiped.len(), "only {responding:?} of {wiped:?} responded");
    Ok(())
}
