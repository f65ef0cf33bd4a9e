//! What DRBD does not notice, or an operator does wrong, on a server of a mirrored pair. None of it may spoil a current copy.

use anyhow::{Result, ensure};
use tests::requests::eventually_within;
use tests::vm::{MEMBER, POOL, ServerPair, VmLab};

use crate::mirrored::{Choices, Mirrored};
use crate::writer::PROGRESS_MS;

pub(in crate::cases) async fn are_harmless(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::MANUAL).await?;
    let result = async {
        wrong_secret(&mut pair).await?;
        other_disk(&mut pair).await?;
        cache_after_a_reboot(&mut pair).await?;
        cache_under_the_primary(&mut pair).await?;
        interrupted_stop(&mut pair).await?;
        failed_flush(&mut pair).await?;
        mounted_by_hand(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

/// Runs the script on the standby while its program is stopped. Returns the standby.
async fn change_standby(pair: &mut Mirrored<'_>, script: &str) -> Result<usize> {
    let (_, standby) = pair.roles().await?;
    pair.servers.guest(standby).terminate(MEMBER).await?;
    pair.until_alone().await?;
    pair.servers.guest(standby).sh(script).await?;
    pair.servers.start_member(standby).await?;
    Ok(standby)
}

async fn until_logged(pair: &Mirrored<'_>, index: usize, words: &str) -> Result<()> {
    let guest = pair.servers.guest(index);
    eventually_within(PROGRESS_MS, words, async || {
        ensure!((pair.servers.console(index) + &guest.sh("dmesg").await?).contains(words), "not logged");
        Ok(())
    })
    .await
}

async fn wrong_secret(pair: &mut Mirrored<'_>) -> Result<()> {
    let secret = ServerPair::kept("secret");
    let standby = change_standby(pair, &format!("sed -i s/0/1/g {secret}")).await?;
    until_logged(pair, standby, "Authentication of peer failed").await?;
    pair.expect_progress().await?;
    let now = pair.state().await?;
    ensure!(now.current_copies == 1, "{now:?}");
    change_standby(pair, &format!("sed -i s/1/0/g {secret}")).await?;
    pair.expect_healed("a wrong secret of the link").await
}

/// As if another disk with the pool's file system had the name now.
async fn other_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let name = ServerPair::kept("disk-id");
    let standby = change_standby(pair, &format!("printf earlier >{name}")).await?;
    pair.until("the disk is refused", |now| now.servers[standby].problem.contains(r#"copy is on "earlier""#))
        .await?;
    pair.servers.guest(standby).sh(&format!("rm {name}")).await?;
    pair.expect_healed("a disk with another hardware name").await
}

/// Nothing switches the cache off at boot. A new label does not help, and the real switch needs no restart.
async fn cache_after_a_reboot(pair: &mut Mirrored<'_>) -> Result<()> {
    let (_, standby) = pair.roles().await?;
    pair.servers.cut_power(standby)?;
    pair.servers.boot_with_cache(standby, true);
    pair.servers.boot(pair.lab, standby).await?;
    let server = pair.servers.guest(standby).clone();
    for (label, words) in [("write back", "it says `write back`"), ("write through", "only relabelled")] {
        server.sh(&format!("echo {label} >/sys/block/vda/queue/write_cache")).await?;
        pair.until("the disk is refused", |now| {
            let problem = &now.servers[standby].problem;
            now.current_copies == 1 && problem.contains(words) && problem.contains("hdparm -W0")
        })
        .await?;
        server.sh("! grep 4420: /proc/drbd").await?;
    }
    pair.expect_progress().await?;
    server.sh("echo write back >/sys/block/vda/queue/write_cache").await?;
    pair.servers.switch_cache(standby, false).await?;
    pair.expect_healed("a cache that is on after a reboot").await
}

/// DRBD would send the disk no flush, so the power cut would take acknowledged writes from the primary's copy.
async fn cache_under_the_primary(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, _) = pair.roles().await?;
    pair.servers.switch_cache(primary, true).await?;
    pair.until("the disk is refused", |now| now.servers[primary].problem.contains("is not used, because"))
        .await?;
    pair.servers.guest(primary).sh("! grep 4420: /proc/drbd").await?;
    pair.servers.cut_power(primary)?;
    pair.servers.boot_with_cache(primary, false);
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("a cache that comes on under the primary, and a power cut").await
}

/// The program dies after it has detached the disk on purpose. Its successor must not take that for a failed disk.
async fn interrupted_stop(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let (server, epoch) = (pair.servers.guest(primary).clone(), pair.state().await?.epoch);
    server.kill(MEMBER).await?;
    let half_a_stop =
        "setup=/lib/drbd/drbdsetup-84; $setup disconnect ipv4:10.0.1.3:7789 ipv4:10.0.1.4:7789 --force
        touch /run/rds-csi/pair-4420/abandoning; $setup detach 4420 --force";
    server.sh(half_a_stop).await?;
    pair.servers.start_member(primary).await?;
    pair.until("the ledger has noticed", |now| now.epoch > epoch).await?;
    pair.expect_healed("a stop that was interrupted").await?;
    ensure!(pair.roles().await? == (primary, standby), "the disk counted as failed");
    Ok(())
}

/// DRBD would go on without flushing the standby's disk.
async fn failed_flush(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let (server, epoch) = (pair.servers.guest(primary).clone(), pair.state().await?.epoch);
    pair.servers.allow_cache(standby).await?;
    pair.servers.switch_cache(standby, true).await?;
    // A flush that belongs to a node's write would fail that write, which DRBD does notice.
    pair.set_nodes_frozen(true)?;
    server.sh(&format!("xfs_io -fd -c 'pwrite -q 0 4k' {POOL}/filler; sync")).await?;
    pair.servers.disk(standby).fail_next_flush();
    server.sh(&format!("xfs_io -d -c 'pwrite -q 0 4k' {POOL}/filler")).await?;
    pair.set_nodes_frozen(false)?;
    until_logged(pair, standby, "the disk has failed a flush").await?;
    pair.until("the standby counts as stale", |now| now.epoch > epoch).await?;
    pair.expect_healed("a failed flush on the standby").await?;
    pair.servers.guest(standby).sh("grep ' wo:f ' /proc/drbd").await.map(drop)
}

/// DRBD's metadata knows nothing of the blocks that the mount has changed.
async fn mounted_by_hand(pair: &mut Mirrored<'_>) -> Result<()> {
    let standby = change_standby(pair, &format!("mount -t tmpfs other {POOL}")).await?;
    pair.until("the mount is named", |now| now.servers[standby].problem.contains("another file system"))
        .await?;
    let script = format!(
        "umount {POOL}; mount -t xfs {} {POOL}; xfs_io -f -c 'pwrite -q 0 8m' -c fsync {POOL}/stray",
        ServerPair::PARTITION
    );
    change_standby(pair, &script).await?;
    pair.expect_healed("the standby's disk was mounted by hand").await?;
    pair.expect_equal_copies().await
}
