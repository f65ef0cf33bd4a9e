//! An operator's work on a pair. One server has DRBD's metadata in a file, and the other one on its disk.

use anyhow::{Result, ensure};
use tests::ctl::ctl_ok;
use tests::vm::{MEMBER, Origin, POOL, ServerPair, VmLab};

use crate::mirrored::{Choices, Mirrored};

const SERVER: &str = "rds-csi storage-server";

pub(in crate::cases) async fn keeps_the_copies_equal(lab: &mut VmLab) -> Result<()> {
    let mut pair =
        Mirrored::start(lab, Choices { origin: Origin::Converted, class: &[], ..Choices::AUTOMATIC }).await?;
    let result = async {
        repair(&mut pair).await?;
        scheduled_verification(&mut pair).await?;
        unable_standby(&mut pair).await?;
        growth(&mut pair).await?;
        reboot_with_a_larger_disk(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

async fn repair(pair: &mut Mirrored<'_>) -> Result<()> {
    let ((primary, standby), epoch) = (pair.roles().await?, pair.state().await?.epoch);
    let server = pair.servers.guest(primary).clone();
    pair.servers
        .guest(standby)
        .sh(&format!("{SERVER} maintenance begin 2>&1 | grep 'only the primary'"))
        .await?;
    server.sh(&format!("{SERVER} maintenance begin | grep /dev/drbd4420")).await?;
    server.kill(MEMBER).await?;
    pair.servers.start_member(primary).await?;
    pair.until("the status says why I/O waits", |now| now.problem.contains("maintenance end")).await?;
    pair.expect_refused(&["switch-over"], "maintenance").await?;
    server.sh("xfs_repair -o force_geometry /dev/drbd4420").await?;
    let in_use = format!(
        "mkdir /look; mount /dev/drbd4420 /look; {SERVER} maintenance end 2>&1 | grep 'is in use'; umount /look"
    );
    server.sh(&in_use).await?;
    server.sh(&format!("{SERVER} maintenance end")).await?;
    pair.expect_healed("a repair of the file system").await?;
    ensure!(pair.state().await?.epoch == epoch, "the pool was not mirrored all the time");
    Ok(())
}

async fn scheduled_verification(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    ensure!(pair.state().await?.verification.is_none(), "a new pair was verified");
    pair.servers.disk(standby).damage_block_before(ServerPair::POOL_BYTES)?;
    pair.servers.guest(primary).sh(&format!("touch -t 202001010000 {}", ServerPair::kept("secret"))).await?;
    pair.until("the difference is found", |now| now.verification.is_some()).await?;
    let status = ctl_ok(pair.lab.cluster(), &["status"]).await?;
    ensure!(status.contains("ago: the copies differed in 4 KiB"), "{status}");
    pair.repair(primary).await?;
    pair.expect_healed("a scheduled verification").await
}

async fn unable_standby(pair: &mut Mirrored<'_>) -> Result<()> {
    let (_, standby) = pair.roles().await?;
    pair.servers.guest(standby).sh("rmmod nvmet_tcp").await?;
    pair.until("the standby says what it lacks", |now| now.problem.contains("modprobe nvmet-tcp")).await?;
    pair.expect_refused(&["switch-over"], "could not serve").await?;
    pair.servers.guest(standby).sh("insmod /modules/nvmet?tcp.ko").await?;
    pair.until_whole().await
}

async fn growth(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    for (enlarged, words) in [(primary, "enlarge the standby's disk too"), (standby, "to 184.0 MiB")] {
        pair.servers.enlarge_disk(enlarged, 40 << 20).await?;
        let printed = pair.servers.guest(primary).sh(&format!("{SERVER} grow")).await?;
        ensure!(printed.contains(words), "{printed}");
    }
    pair.expect_progress().await?;
    pair.until_whole().await?;
    pair.ctl(&["switch-over"]).await?;
    pair.servers.guest(standby).sh(&format!("xfs_growfs -n {POOL} | grep blocks=47104,")).await?;
    pair.expect_healed("a growth, and a switch-over").await
}

/// The only current copy has its metadata where the disk used to end.
async fn reboot_with_a_larger_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.guest(standby).terminate(MEMBER).await?;
    pair.until_alone().await?;
    pair.expect_progress().await?;
    pair.servers.enlarge_disk(primary, 8 << 20).await?;
    pair.servers.cut_power(primary)?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.until_on(primary, "dmesg | grep 'all blocks are out of sync'").await?;
    pair.servers.start_member(standby).await?;
    pair.expect_healed("a power cut after a disk was enlarged").await
}
