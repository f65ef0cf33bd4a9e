//! Nodes report to the leader what is connected and in use. An unpublish does not depend on an unstage, and
//! never disconnects a volume in use. Connections and holders are simulated by files in the fake fabric's
//! directory.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use certificates::{Authority, Owner};
use csi_client::{Csi, Volume, create, rwx_block};
use proto::node::v1::NodeReport;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use tests::requests::{MIB, created, eventually, expect_unavailable, retry};
use tests::{Lab, tls_channel};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

pub(crate) const NODE: &str = "node-a";
const HOLDER: &str = "4711 (qemu-kvm)";

const NODE_MS: u64 = 10_000;

pub(crate) async fn volume(csi: &Csi, name: &str) -> Result<Volume> {
    Ok(Volume::new(created(csi, create(name, MIB)).await?, rwx_block()))
}

/// Publishes the volume to the node and stages it there.
pub(crate) async fn connect(lab: &Lab, csi: &Csi, volume: &Volume) -> Result<()> {
    let published = retry("publish", || csi.publish_with(volume, NODE)).await?;
    let kubelet = lab.kubelet(NODE, volume)?;
    retry("stage", || kubelet.stage(&published)).await?;
    ensure!(is_connected(lab, volume), "staged, but not connected");
    Ok(())
}

fn file(lab: &Lab, kind: &str, volume: &Volume) -> PathBuf {
    lab.state_directory(NODE).join(kind).join(&volume.id)
}

fn is_connected(lab: &Lab, volume: &Volume) -> bool {
    file(lab, "connected", volume).exists()
}

pub(crate) fn hold(lab: &Lab, volume: &Volume) -> Result<()> {
    Ok(fs::write(file(lab, "held", volume), HOLDER)?)
}

fn release(lab: &Lab, volume: &Volume) -> Result<()> {
    Ok(fs::remove_file(file(lab, "held", volume))?)
}

pub(crate) fn expect_held<T: std::fmt::Debug>(answer: Result<T, Status>) -> Result<()> {
    let names = |status: &Status| {
        status.code() == Code::FailedPrecondition
            && status.message().contains(HOLDER)
            && status.message().contains(NODE)
    };
    ensure!(answer.as_ref().is_err_and(names), "the refusal does not name the holder: {answer:?}");
    Ok(())
}

/// The phase of the volume's attachment to the node; empty if there is none.
pub(crate) async fn phase(lab: &Lab, volume: &Volume) -> Result<String> {
    let ledger = lab.ledger().await?;
    let found =
        ledger.into_iter().find(|known| known.id == volume.id).context("the volume is not in the ledger")?;
    Ok(found.attachments.into_iter().find(|has| has.node_id == NODE).map(|has| has.phase).unwrap_or_default())
}

pub(crate) async fn wait_for_metric(lab: &Lab, name: &str, line: &str) -> Result<()> {
    eventually(line, async || {
        let text = lab.metrics(name).await?;
        ensure!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        Ok(())
    })
    .await
}

pub(crate) async fn wait_for_session(lab: &Lab) -> Result<()> {
    wait_for_metric(lab, NODE, "rds_csi_node_session_connected 1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unpublish_names_the_holder_and_does_not_need_an_unstage() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let volume = volume(&csi, "held").await?;
        connect(lab, &csi, &volume).await?;
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_sessions_active 2").await?;
        wait_for_metric(lab, &lab.follower_name().await?, "rds_csi_sessions_active 0").await?;

        hold(lab, &volume)?;
        expect_held(csi.unpublish(&volume.id, NODE).await)?;
        expect_held(csi.unpublish(&volume.id, "").await)?;
        ensure!(phase(lab, &volume).await? == "Granted", "a refused unpublish revoked the attachment");
        ensure!(is_connected(lab, &volume), "a volume in use was disconnected");

        release(lab, &volume)?;
        csi.unpublish(&volume.id, NODE).await.context("the volume is not in use")?;
        ensure!(!is_connected(lab, &volume), "still connected after an acknowledged unpublish");
        ensure!(phase(lab, &volume).await?.is_empty(), "still attached after an acknowledged unpublish");
        csi.delete(&volume.id).await.context("delete immediately after the unpublish")?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unpublish_waits_for_an_unreachable_node() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        let volume = volume(&csi, "unknown").await?;
        connect(lab, &csi, &volume).await?;
        wait_for_session(lab).await?;
        lab.kill(NODE)?;
        expect_unavailable("unpublish", csi.unpublish(&volume.id, NODE).await)?;
        ensure!(phase(lab, &volume).await? == "Revoking", "the revocation was not recorded");
        ensure!(is_connected(lab, &volume), "disconnected although the plugin is down");

        // The volume is in use when the plugin returns: the session reports that, and the volume stays
        // connected.
        hold(lab, &volume)?;
        lab.start_again(NODE).await?;
        wait_for_session(lab).await?;
        expect_held(csi.unpublish(&volume.id, NODE).await)?;
        ensure!(is_connected(lab, &volume), "a volume in use was disconnected");
        release(lab, &volume)?;
        csi.unpublish(&volume.id, NODE).await.context("the volume is not in use")?;
        ensure!(!is_connected(lab, &volume), "still connected after an acknowledged unpublish");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_continues_an_unpublish() -> Result<()> {
    Lab::run(async |lab| {
        let leader = lab.leader_name().await?;
        let csi = lab.csi(&lab.follower_name().await?)?;
        let volume = volume(&csi, "handed-over").await?;
        connect(lab, &csi, &volume).await?;
        wait_for_session(lab).await?;
        hold(lab, &volume)?;
        expect_held(csi.unpublish(&volume.id, NODE).await)?;

        lab.kill(&leader)?;
        // The next leader learns of the holder from the node's first report.
        eventually("the refusal names the holder", async || {
            expect_held(csi.unpublish(&volume.id, NODE).await)
        })
        .await?;
        ensure!(is_connected(lab, &volume), "a volume in use was disconnected");
        lab.start_again(&leader).await?;

        // The leader is killed again during the disconnection.
        release(lab, &volume)?;
        let call = {
            let (csi, id) = (csi.clone(), volume.id.clone());
            tokio::spawn(async move { csi.unpublish(&id, NODE).await })
        };
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        // The result does not matter: the call may have been answered before the kill.
        let _ = call.await?;
        eventually("the volume is detached", async || {
            let csi = lab.csi(&lab.leader_name().await?)?;
            csi.unpublish(&volume.id, NODE).await.context("not detached yet").map(drop)
        })
        .await?;
        ensure!(!is_connected(lab, &volume), "still connected after an acknowledged unpublish");
        lab.start_again(&leader).await
    })
    .await
}

/// Returns once the leader knows of the connection, which is in use.
async fn connect_without_attachment(lab: &Lab, volume: &Volume) -> Result<()> {
    wait_for_session(lab).await?;
    hold(lab, volume)?;
    fs::write(file(lab, "connected", volume), "nqn = \"n\"\naddress = \"a\"\nsize_bytes = 4096\n")?;
    let leader = lab.leader_name().await?;
    eventually("the leader reports the connection", async || {
        let log = fs::read_to_string(lab.log_path(&leader))?;
        ensure!(log.contains("connected on a node that has no attachment to it"), "no such line in the log");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_with_an_unknown_connection_is_not_deleted() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        let volume = volume(&csi, "stray").await?;
        connect_without_attachment(lab, &volume).await?;
        let refused = csi.delete(&volume.id).await;
        let names =
            |status: &Status| status.code() == Code::FailedPrecondition && status.message().contains(NODE);
        ensure!(refused.as_ref().is_err_and(names), "deleted while it was connected: {refused:?}");
        ensure!(is_connected(lab, &volume), "a volume in use was disconnected");

        release(lab, &volume)?;
        eventually("the volume is disconnected", async || {
            ensure!(!is_connected(lab, &volume), "still connected");
            Ok(())
        })
        .await?;
        // The leader needs the node's next report.
        eventually("the volume is deleted", async || csi.delete(&volume.id).await.context("refused")).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_names_the_node_for_which_a_deletion_has_waited_in_vain() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let volume = volume(&csi, "stray").await?;
        connect_without_attachment(lab, &volume).await?;
        lab.kill(NODE)?;

        // Longer than the controller's wait.
        let refused = csi.within(Duration::from_secs(30)).delete(&volume.id).await;

        ensure!(refused.as_ref().is_err_and(|status| status.message().contains(NODE)), "{refused:?}");
        lab.start_again(NODE).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_report_for_another_node() -> Result<()> {
    Lab::run(async |lab| {
        wait_for_session(lab).await?;
        // The plugin would replace this test's session.
        lab.kill(NODE)?;
        let settings: toml::Table = fs::read_to_string(lab.config_path(NODE))?.parse()?;
        let host_nqn = settings.get("host_nqn").and_then(toml::Value::as_str).context("no host_nqn")?;
        let report = |node: &str, since_boot_ns| NodeReport {
            node_id: node.to_owned(),
            boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id")
                .unwrap_or_default()
                .trim()
                .to_owned(),
            host_nqn: host_nqn.to_owned(),
            since_boot_ns,
            ..Default::default()
        };
        let authority = Authority::open_or_create(&lab.certificates())?;
        let files = authority.files(&Owner::Node(NODE.to_owned()), NODE)?;
        let address = lab.address(&lab.leader_name().await?)?;
        let channel = tls_channel(&address, &authority.certificate(), Some(&files))?;
        let (sender, reports) = mpsc::channel(2);
        sender.send(report(NODE, u64::MAX - 1)).await?;
        let session = NodeGatewayClient::new(channel).session(ReceiverStream::new(reports)).await;
        let mut orders = session.context("a report for the own node")?.into_inner();
        sender.send(report("node-b", u64::MAX)).await?;
        let answer = tokio::time::timeout(Duration::from_millis(NODE_MS), orders.message()).await?;
        let code = answer.as_ref().err().map(Status::code);
        ensure!(code == Some(Code::PermissionDenied), "a report for another node was accepted: {answer:?}");
        lab.start_again(NODE).await
    })
    .await
}
