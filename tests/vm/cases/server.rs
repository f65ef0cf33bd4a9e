//! Outages and mistakes on a Linux server.

use anyhow::{Result, ensure};
use tests::vm::{Kernel, NODES, POOL, SERVER_SETTINGS, VmLab};

use super::outage::{FAST_RECONNECT, Outage, under_load};
use crate::volume::{Kind, Volume, expect_refused};
use crate::writer::{PROGRESS_MS, Writer};

/// Replaces the server's settings. The service and the logins are killed, and read them when they restart.
pub(super) async fn configure(lab: &VmLab, settings: &str) -> Result<()> {
    lab.target().write(SERVER_SETTINGS, settings).await?;
    lab.target().sh("for id in $(pidof rds-csi); do kill -9 $id || true; done").await.map(drop)
}

/// The server reboots into `kernel`, and then loses its power.
pub(super) async fn restarts(lab: &mut VmLab, kernel: Kernel) -> Result<()> {
    lab.set_target_kernel(kernel);
    under_load(lab, kernel.name(), &[Outage::Reboot, Outage::PowerCut]).await
}

/// A host's next flush would succeed after the outage, so a write has to be durable without one.
pub(super) async fn unflushed_write(lab: &mut VmLab) -> Result<()> {
    let (node, guest) = (NODES[0], lab.guest(NODES[0])?);
    let mut volume = Volume::create(lab, "unflushed", Kind::Block, &FAST_RECONNECT).await?;
    volume.bring(lab, node).await?;
    let device = volume.data();
    guest
        .sh(&format!(
            "head -c 4096 /dev/urandom >/tmp/block; dd if=/tmp/block of={device} bs=4k oflag=direct"
        ))
        .await?;
    lab.restart_target().await?;
    guest.sh(&format!("dd if={device} bs=4k count=1 iflag=direct | cmp - /tmp/block")).await?;
    volume.take(lab, node).await?;
    volume.delete(lab).await
}

/// Each mistake is named, and the volume works once it is corrected. A full pool can still cut and delete.
pub(super) async fn mistakes(lab: &mut VmLab) -> Result<()> {
    let (node, server) = (NODES[0], lab.target());
    let script = format!(
        r#"check() {{ echo "directory = '$1'" >/tmp/settings; rds-csi storage-server check --config /tmp/settings || true; }}
        mkdir /tmp/read-only; /usr/bin/mount -o bind,ro {POOL} /tmp/read-only; check /tmp/read-only; umount /tmp/read-only
        rmmod nvmet_tcp; check /tmp; insmod /modules/nvmet_tcp.ko"#
    );
    let printed = server.sh(&script).await?;
    for cause in ["Read-only file system", "without reflink", "is not a pool", "nvmet-tcp is not loaded"] {
        ensure!(printed.contains(cause), "{cause:?} is not in:\n{printed}");
    }

    let mut volume = Volume::create(lab, "mistakes", Kind::Block, &[]).await?;
    server.spawn("listener", &["nc", "-l", "-p", "4420"]).await?;
    server
        .eventually("the port is taken", PROGRESS_MS, async || server.sh("netstat -ltn | grep :4420").await)
        .await?;
    expect_refused(volume.try_attach(lab, node).await?, &["cannot listen on 0.0.0.0:4420", "in use"])?;
    volume.detach(lab, node).await?;
    server.kill("listener").await?;

    let device = server.run(&["losetup", "--find", "--show", &volume.file()]).await?;
    expect_refused(volume.try_attach(lab, node).await?, &["the server itself uses", &device])?;
    volume.detach(lab, node).await?;
    server.run(&["losetup", "--detach", &device]).await?;

    volume.bring(lab, node).await?;
    let writer = Writer::start(lab, node, &volume).await?;
    tests::ctl::empty_trash(lab.cluster()).await?;
    let fill = format!(
        r#"set -- $(stat -f -c "%a %S" {POOL}); xfs_io -f -c "falloc 0 $(($1 * $2 - (2 << 20)))" {POOL}/filler
        ! cat /dev/zero >>{POOL}/filler"#
    );
    server.sh(&fill).await?;
    writer.expect_failure().await?;
    volume.take(lab, node).await?;
    volume.delete(lab).await?;
    // XFS frees the blocks of a removed file in the background, and those of a truncated one at once.
    server.sh(&format!(": >{POOL}/filler; rm {POOL}/filler")).await.map(drop)
}
