//! Two Linux servers, one of them with two pools, and one node with a volume of each pool.

use anyhow::{Context, Result, ensure};
use tests::vm::{NODES, SECOND_POOLS, SecondServer, VmLab};

use super::outage::FAST_RECONNECT;
use crate::volume::{Kind, Volume};
use crate::writer::Writer;

async fn in_use(lab: &VmLab, pool: &str) -> Result<(Volume, Writer)> {
    let mut volume =
        Volume::create(lab, &format!("in-{pool}"), Kind::Block, &[FAST_RECONNECT[0], ("pools", pool)])
            .await?;
    volume.bring(lab, NODES[0]).await?;
    let writer = Writer::start(lab, NODES[0], &volume).await?;
    Ok((volume, writer))
}

/// A pool is stopped, and then its server loses the power. The others' writes and attachments go on, and no write is lost.
pub(super) async fn one_server_dies(lab: &mut VmLab) -> Result<()> {
    let (node, [first, further]) = (NODES[0], SECOND_POOLS);
    let healthy = in_use(lab, "default").await?;
    let mut server = SecondServer::add_to(lab).await?;
    let (beside, stopped) = (in_use(lab, first).await?, in_use(lab, further).await?);
    let keys =
        lab.guest(node)?.sh("cat /sys/class/nvme/*/dhchap_secret | grep DHHC | sort -u | wc -l").await?;
    ensure!(keys == "3", "the node has {keys} keys for three pools");

    let on_pool = format!("rds-csi storage-server --pool {further}");
    server.guest().sh(&format!("{on_pool} stop")).await?;
    let offered = server.guest().sh("ls /sys/kernel/config/nvmet/ports/*/subsystems").await?;
    ensure!(offered.contains(&beside.0.id) && !offered.contains(&stopped.0.id), "{offered}");
    beside.1.expect_progress().await.context("while the machine's other pool is stopped")?;
    server.guest().sh(&format!("{on_pool} restore")).await?;
    stopped.1.expect_progress().await?;

    server.cut_power(lab).await?;
    healthy.1.expect_progress().await.context("while the other server is off")?;
    let mut new = Volume::create(lab, "while-off", Kind::Ext4, &[]).await?;
    for node in NODES {
        new.bring(lab, node).await?;
        new.take(lab, node).await?;
    }
    new.delete(lab).await?;
    healthy.1.expect_progress().await?;

    server.start(lab).await?;
    for (mut volume, writer) in [healthy, beside, stopped] {
        writer.expect_progress().await.context("after the server's return")?;
        writer.stop().await?;
        writer.check(lab, node, writer.acknowledged().await?).await?;
        volume.take(lab, node).await?;
        volume.delete(lab).await?;
    }
    server.remove_from(lab).await
}
