//! Nodes that are off according to Kubernetes lose all their attachments, on either side of a migration.
//! Nodes that are only silent keep theirs. This takes a minute, because a deleted node counts as off only
//! after that much silence.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, create};
use lab::dev::Cluster;
use tests::Lab;
use tests::kubernetes::objects::{bound_claim, migrating_vm, node, node_out_of_service};
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::{MIB, eventually, eventually_within, retry};
use tonic::Code;

use crate::nodes::sessions::wait_for_metric;

const TAINTED: &str = "node-a";
const DELETED: &str = "node-b";
const SILENT: &str = "node-c";

/// The last report of a killed node may be this old: one interval of its session.
const REPORT_SECONDS: u64 = 10;
/// Silence after which a tainted and a deleted node count as off.
const TAINTED_SECONDS: u64 = 30;
const DELETED_SECONDS: u64 = 60;
/// How long it may take until both are freed.
const FREED_MS: u64 = 90_000;

/// The volumes, each with the nodes to which it is published, in order.
const VOLUMES: [(&str, &[&str]); 6] = [
    ("of-tainted", &[TAINTED]),
    ("of-deleted", &[DELETED]),
    ("of-silent", &[SILENT]),
    ("of-both", &[TAINTED, DELETED]),
    ("tainted-second", &[SILENT, TAINTED]),
    ("deleted-second", &[SILENT, DELETED]),
];

/// Number of attachments of the node in the ledger.
async fn attachments(lab: &Lab, node: &str) -> Result<usize> {
    let ledger = lab.ledger().await?;
    let attachments = ledger.iter().flat_map(|volume| &volume.attachments);
    Ok(attachments.filter(|attachment| attachment.node_id == node).count())
}

async fn publish_all(csi: &Csi, server: &SimulatedApiServer) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for (name, nodes) in VOLUMES {
        let id = retry("create", || csi.create(create(name, MIB))).await?.volume_id;
        server.put(bound_claim(&id, name));
        if let [source, target] = nodes {
            server.put(migrating_vm(&format!("vm-{name}"), source, target, &[name]));
        }
        for node in nodes {
            retry("publish", || csi.publish(&id, node)).await?;
        }
        ids.push(id);
    }
    Ok(ids)
}

/// Waits until the node has no attachment, and checks that this took at least the required silence.
async fn expect_freed(lab: &Lab, name: &str, begun: Instant, silence_seconds: u64) -> Result<()> {
    eventually_within(FREED_MS, name, async || {
        let left = attachments(lab, name).await?;
        ensure!(left == 0, "{left} attachments remain");
        Ok(())
    })
    .await?;
    let took = begun.elapsed();
    println!("{name} was freed {took:?} after it was killed");
    ensure!(took.as_secs() >= silence_seconds - REPORT_SECONDS, "{name} was freed too early, after {took:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_are_off_lose_their_attachments_and_silent_nodes_do_not() -> Result<()> {
    Lab::run_on(Cluster::builder().nodes(3), async |lab| {
        let server = SimulatedApiServer::start([TAINTED, DELETED, SILENT].map(node)).await?;
        watch_simulated(lab, &server, "").await?;
        let leader = lab.leader_name().await?;
        wait_for_metric(lab, &leader, "rds_csi_sessions_active 3").await?;
        let csi = lab.csi(&leader)?;
        let ids = publish_all(&csi, &server).await?;

        for name in [TAINTED, DELETED, SILENT] {
            lab.kill(name)?;
        }
        let begun = Instant::now();
        server.put([node_out_of_service(TAINTED)]);
        server.delete(node(DELETED));
        expect_freed(lab, TAINTED, begun, TAINTED_SECONDS).await?;
        ensure!(attachments(lab, DELETED).await? == 3, "a deleted node was freed as early as a tainted one");
        expect_freed(lab, DELETED, begun, DELETED_SECONDS).await?;
        ensure!(attachments(lab, SILENT).await? == 3, "a node was freed only because it was silent");

        wait_for_metric(lab, &leader, "rds_csi_attachment_stale_cleared_total 6").await?;
        eventually("the events are posted", async || {
            let cleared =
                server.events().into_iter().filter(|event| event["reason"] == "StaleAttachmentCleared");
            let mut claims: Vec<_> = cleared.map(|event| event["involvedObject"]["name"].clone()).collect();
            claims.sort_by_key(ToString::to_string);
            let expected =
                ["deleted-second", "of-both", "of-both", "of-deleted", "of-tainted", "tainted-second"];
            ensure!(claims == expected, "{claims:?}");
            Ok(())
        })
        .await?;

        let first = ids.first().context("no volumes")?;
        let refused =
            csi.publish(first, TAINTED).await.err().context("published again without an unpublish")?;
        ensure!(refused.code() == Code::FailedPrecondition, "{refused}");
        retry("unpublish", || csi.unpublish(first, TAINTED)).await?;
        for name in [TAINTED, DELETED, SILENT] {
            lab.start_again(name).await?;
        }
        retry("publish once more", || csi.publish(first, TAINTED)).await.map(drop)
    })
    .await
}
