//! Outages of the appliance and of the network while volumes are in use.

use anyhow::{Context, Result, bail, ensure};
use tests::vm::{NODES, POOL, VmLab};

use super::life_cycle::{expect_checksum, write_random};
use crate::volume::{Kind, Volume};
use crate::writer::{PROGRESS_MS, Writer};

/// The target loses its power, and restarts.
pub(super) async fn target_restart(lab: &mut VmLab) -> Result<()> {
    under_load(lab, "outage", &[Outage::PowerCut]).await
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    PowerCut,
    /// A Linux server stops its exports and unmounts its pool first.
    Reboot,
}

/// The target restarts during writes to a file system and to a block device. The writers get no error, and both nodes can read
/// every acknowledged record.
pub(super) async fn under_load(lab: &mut VmLab, name: &str, outages: &[Outage]) -> Result<()> {
    let mut volumes = Vec::new();
    // One volume per kernel.
    for (kind, node) in [Kind::Ext4, Kind::Block].into_iter().zip(NODES) {
        let mut volume = Volume::create(lab, &format!("{name}-{node}"), kind, &FAST_RECONNECT).await?;
        volume.bring(lab, node).await?;
        volumes.push((Writer::start(lab, node, &volume).await?, volume, node));
    }
    for outage in outages {
        if *outage == Outage::Reboot {
            let server = lab.target();
            server.sh("rds-csi storage-server stop").await?;
            // A controller may be reading the pool: in a real shutdown, systemd ends its login.
            let unmount = async || server.sh(&format!("umount {POOL}")).await;
            server.eventually("the pool is unmounted", PROGRESS_MS, unmount).await?;
        }
        lab.restart_target().await?;
        for (writer, ..) in &volumes {
            writer.expect_progress().await.with_context(|| format!("after {outage:?}"))?;
        }
    }
    for (writer, ..) in &volumes {
        writer.stop().await?;
    }
    for (writer, mut volume, node) in volumes {
        volume.expect_limited_transfers(lab, node).await?;
        let count = writer.acknowledged().await?;
        writer.check(lab, node, count).await?;
        volume.take(lab, node).await?;
        let other = NODES.into_iter().find(|other| *other != node).context("there is only one node")?;
        volume.bring(lab, other).await?;
        writer.check(lab, other, count).await?;
        volume.take(lab, other).await?;
        volume.delete(lab).await?;
    }
    Ok(())
}

pub(super) const FAST_RECONNECT: [(&str, &str); 1] = [("reconnectDelay", "1")];

/// StorageClass parameters with which the kernel gives up a lost connection within seconds.
pub(super) const SHORT_TIMEOUTS: [(&str, &str); 3] =
    [("reconnectDelay", "1"), ("ctrlLossTmo", "3"), ("keepAliveTmo", "1")];

/// Interrupts the node's network until the kernel has given up the volume's connection, and restores it.
pub(super) async fn lose_connection(lab: &VmLab, node: &str, volume: &Volume) -> Result<()> {
    let guest = lab.guest(node)?;
    guest.sh("ip link set eth1 down").await?;
    let script = r#"! cat /sys/class/nvme/*/subsysnqn 2>/dev/null | grep -q -- "$0""#;
    guest
        .eventually("the kernel gives up the NVMe controller", PROGRESS_MS, async || {
            guest.run(&["sh", "-euc", script, &volume.id]).await
        })
        .await?;
    guest.sh("ip link set eth1 up").await.map(drop)
}

/// The connection of a mounted volume is lost. The volume gets a new device, with the old content, and the
/// stale mount is not used. The kernel does not reuse the old device number while the stale mount exists.
pub(super) async fn another_device_number(lab: &mut VmLab) -> Result<()> {
    let node = NODES[0];
    let guest = lab.guest(node)?;
    let mut lost = Volume::create(lab, "lost", Kind::Ext4, &SHORT_TIMEOUTS).await?;
    lost.bring(lab, node).await?;
    let file = format!("{}/data", lost.target());
    let written = write_random(lab, node, &file).await?;
    let number_before = guest.run(&["stat", "-c", "%d", &lost.staging()]).await?;

    lose_connection(lab, node, &lost).await?;

    let mut other = Volume::create(lab, "other", Kind::Ext4, &[]).await?;
    other.bring(lab, node).await?;
    let number = guest.run(&["stat", "-c", "%d", &other.staging()]).await?;
    ensure!(number != number_before, "the kernel reused the number of a device that is still mounted");
    let other_file = format!("{}/data", other.target());
    let other_written = write_random(lab, node, &other_file).await?;

    // The next pod on the same node: kubelet does not unstage the volume in between.
    lost.unpublish(lab, node).await?;
    lost.stage(lab, node).await?;
    lost.publish(lab, node).await?;
    expect_checksum(lab, node, &file, &written).await?;
    let number = guest.run(&["stat", "-c", "%d", &lost.staging()]).await?;
    ensure!(number != number_before, "the stale mount of device {number_before} is still used");
    let mounted = guest.run(&["findmnt", "--noheadings", "--output", "SOURCE", &lost.staging()]).await?;
    let device = format!("/dev/{}", lost.device(lab, node).await?);
    ensure!(mounted == device, "{mounted} is mounted, but the volume's device is {device}");
    let rewritten = write_random(lab, node, &file).await?;
    expect_checksum(lab, node, &file, &rewritten).await?;
    expect_checksum(lab, node, &other_file, &other_written).await?;
    for mut volume in [lost, other] {
        volume.take(lab, node).await?;
        volume.delete(lab).await?;
    }
    Ok(())
}

/// The connection of a published block volume is lost, and the kernel reuses its device number for another
/// volume: a device node does not reserve its number, so the pod's path now opens the other volume. After the
/// next publish, the path is the lost volume's new device, and writes do not reach the other volume.
pub(super) async fn device_number_reused(lab: &mut VmLab) -> Result<()> {
    for node in NODES {
        let mut lost =
            Volume::create(lab, &format!("lost-block-{node}"), Kind::Block, &SHORT_TIMEOUTS).await?;
        lost.bring(lab, node).await?;
        let written = write_random(lab, node, &lost.target()).await?;
        let number_before = device_number(lab, node, &lost.target()).await?;

        lose_connection(lab, node, &lost).await?;

        let mut other = Volume::create(lab, &format!("other-block-{node}"), Kind::Block, &[]).await?;
        publish_with_number(lab, node, &mut other, &number_before).await?;
        let other_written = write_random(lab, node, &other.target()).await?;

        lost.stage(lab, node).await?;
        lost.publish(lab, node).await?;
        let number = device_number(lab, node, &lost.target()).await?;
        ensure!(
            number != number_before,
            "the target path still has the device number {number_before}, which belongs to another volume"
        );
        expect_checksum(lab, node, &lost.target(), &written).await?;
        let rewritten = write_random(lab, node, &lost.target()).await?;
        expect_checksum(lab, node, &other.target(), &other_written).await?;
        expect_checksum(lab, node, &lost.target(), &rewritten).await?;
        for mut volume in [lost, other] {
            volume.take(lab, node).await?;
            volume.delete(lab).await?;
        }
    }
    Ok(())
}

/// Maximum number of connects until a volume gets the wanted device number. The kernel assigns the lowest
/// free one, so the first connect is enough, unless the kernel has not yet released the lost device.
const MAX_CONNECTS: u32 = 10;

/// Publishes a block volume repeatedly, until its device has the number `wanted`.
async fn publish_with_number(lab: &VmLab, node: &str, volume: &mut Volume, wanted: &str) -> Result<()> {
    let mut seen = Vec::new();
    for _ in 0..MAX_CONNECTS {
        volume.bring(lab, node).await?;
        let number = device_number(lab, node, &volume.target()).await?;
        if number == wanted {
            return Ok(());
        }
        seen.push(number);
        volume.take(lab, node).await?;
    }
    bail!("the kernel did not reuse the device number {wanted}, but assigned {seen:?}")
}

/// The number of the device node at `path`.
async fn device_number(lab: &VmLab, node: &str, path: &str) -> Result<String> {
    lab.guest(node)?.run(&["stat", "-c", "%t:%T", path]).await
}
