//! Mounts and connections that no CSI call removes.

use anyhow::{Context, Result, ensure};
use tests::vm::{Guest, NODES, VmLab};

use super::life_cycle::{expect_checksum, write_random};
use super::outage::{SHORT_TIMEOUTS, lose_connection};
use crate::holder::Holder;
use crate::volume::{Kind, Volume, expect_refused};

/// Time limit for a refusal with the name of the holder, which needs a report of the node.
const REPORT_MS: u64 = 60_000;

/// A volume is detached although kubelet did not unstage it. While a process has it open, the detach is
/// refused and names the process. After that, the node is ordered to disconnect, which frees the volume for
/// other nodes.
pub(super) async fn detached_without_unstage(lab: &mut VmLab) -> Result<()> {
    let [node, other] = NODES;
    let guest = lab.guest(node)?;
    let mut volume = Volume::create(lab, "left-behind", Kind::Block, &[]).await?;
    volume.bring(lab, node).await?;
    let holder = Holder::open(lab, node, &volume.target()).await?;

    let held = format!("process {} (sleep)", holder.pid());
    guest
        .eventually("the refusal names the holder", REPORT_MS, async || {
            expect_refused(lab.controller()?.unpublish(&volume.id, node).await, &[node, &held])
        })
        .await?;
    expect_refused(volume.try_attach(lab, other).await?, &[node])?;
    volume.device(lab, node).await.context("the volume was disconnected while in use")?;

    holder.release().await?;
    volume.unpublish(lab, node).await?;
    volume.detach(lab, node).await?;
    volume.expect_gone(lab, node).await?;
    volume.bring(lab, other).await?;
    volume.take(lab, other).await?;
    volume.delete(lab).await
}

/// A stale mount with an open file stays until the process has ended. Then the volume is staged again, with
/// its durable content.
pub(super) async fn stale_mount_in_use(lab: &mut VmLab) -> Result<()> {
    let node = NODES[0];
    let guest = lab.guest(node)?;
    let mut volume = Volume::create(lab, "stale-used", Kind::Ext4, &SHORT_TIMEOUTS).await?;
    volume.bring(lab, node).await?;
    let file = format!("{}/data", volume.target());
    let written = write_random(lab, node, &file).await?;
    let staged_file = format!("{}/data", volume.staging());
    let holder = Holder::open(lab, node, &staged_file).await?;
    lose_connection(lab, node, &volume).await?;

    expect_refused(volume.try_stage(lab, node).await?, &[&volume.staging(), "stale mount"])?;
    ensure!(is_mounted(&guest, &volume.staging()).await?, "the stale mount was removed while in use");
    holder.release().await?;
    volume.unpublish(lab, node).await?;
    volume.stage(lab, node).await?;
    volume.publish(lab, node).await?;
    expect_checksum(lab, node, &file, &written).await?;
    volume.take(lab, node).await?;
    volume.delete(lab).await
}

async fn is_mounted(guest: &Guest, path: &str) -> Result<bool> {
    Ok(guest.run(&["cat", "/proc/self/mountinfo"]).await?.contains(path))
}
