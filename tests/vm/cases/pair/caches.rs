//! A pair that 0.3.0 has set up on disks with a volatile cache, from its upgrade until the caches are off.

use anyhow::{Context, Result, ensure};
use tests::ctl::{ctl, ctl_ok};
use tests::requests::{eventually, eventually_within};
use tests::vm::{MEMBER, NODES, Origin, ServerPair, VmLab};

use crate::cases::pair::both_without_power;
use crate::mirrored::{CACHE_PROBLEM, Choices, Mirrored};
use crate::volume::Volume;
use crate::writer::{PROGRESS_MS, Writer};

const STUCK: &str = "will never complete";

pub(in crate::cases) async fn released(lab: &mut VmLab) -> Result<()> {
    let choices = Choices { origin: Origin::Released, class: &[], ..Choices::MANUAL };
    let mut pair = Mirrored::start(lab, choices).await?;
    let result = async {
        upgrade(&mut pair).await?;
        let mut idle = pair.volume("idle", ("preallocated", "false")).await?;
        idle.bring(pair.lab, NODES[0]).await?;
        stop_during_a_flush(&mut pair, &idle).await?;
        idle.take(pair.lab, NODES[0]).await?;
        idle.delete(pair.lab).await?;
        both_without_power(&mut pair, true).await?;
        way_out(&mut pair).await?;
        deposed_with_a_hung_disk(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

async fn hold_a_flush(pair: &Mirrored<'_>, index: usize) -> Result<()> {
    let disk = pair.servers.disk(index);
    disk.hold_flushes(true);
    eventually("the disk is in a flush", async || disk.is_holding_a_flush().then_some(()).context("not yet"))
        .await
}

/// One server at a time. The old primary and the new standby also have to find each other again.
async fn upgrade(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let problem = format!("{CACHE_PROBLEM} on {} and {}", ServerPair::address(0), ServerPair::address(1));
    eventually("the ledger has the problem", async || {
        let status = ctl_ok(pair.lab.cluster(), &["status"]).await?;
        ensure!(status.contains(&problem) && status.contains("power-loss protection"), "{status}");
        Ok(())
    })
    .await?;
    pair.servers.upgrade(standby).await?;
    pair.until_on(standby, &format!("grep cached_in {}", ServerPair::kept("note.json"))).await?;
    pair.expect_healed("an upgrade of the standby").await?;
    power_cut_during_a_flush(pair).await?;
    pair.servers.upgrade(primary).await?;
    pair.expect_healed("an upgrade of the primary").await?;
    ensure!(pair.state().await?.problem.starts_with(&problem), "the problem has ended");
    Ok(())
}

/// The standby has acknowledged the barrier, so DRBD's bitmap lacks the writes that the flush was for.
async fn power_cut_during_a_flush(pair: &mut Mirrored<'_>) -> Result<()> {
    let (_, standby) = pair.roles().await?;
    // A lost block that is written again would be copied.
    pair.stop_overwriting().await?;
    hold_a_flush(pair, standby).await?;
    pair.servers.cut_power(standby)?;
    pair.until_alone().await?;
    pair.start_overwriting().await?;
    pair.servers.boot(pair.lab, standby).await?;
    pair.expect_healed("a power cut of the standby during a flush").await
}

/// The flush ends while I/O is suspended. A volume that was idle then must not notice the standby's return.
async fn stop_during_a_flush(pair: &mut Mirrored<'_>, idle: &Volume) -> Result<()> {
    let ((primary, standby), node) = (pair.roles().await?, NODES[0]);
    let server = pair.servers.guest(primary).clone();
    server.sh("echo 0 >/proc/sys/kernel/hung_task_timeout_secs").await?;
    // The member would resume I/O before the flush is released.
    server.kill(MEMBER).await?;
    hold_a_flush(pair, primary).await?;
    // The flush that is held may be a part of a write of the log, which DRBD does release.
    server.spawn("flush", &["sync", "/dev/drbd4420"]).await?;
    pair.until_on(primary, "grep -q '^State:.D' /proc/$(pidof sync)/status").await?;
    pair.servers.guest(standby).terminate(MEMBER).await?;
    pair.until_on(primary, "grep ' s---' /proc/drbd").await?;
    pair.servers.disk(primary).hold_flushes(false);
    pair.until_on(primary, "grep ' lo:0 ' /proc/drbd").await?;
    pair.servers.start_member(primary).await?;
    pair.until_alone().await?;

    pair.servers.start_member(standby).await?;
    pair.until("the standby is admitted, and the primary has decided", |now| {
        now.servers[standby].link == "waiting"
            && (now.problem.contains(STUCK) || now.servers[primary].link != "off")
    })
    .await?;
    let writer = Writer::start(pair.lab, node, idle).await.context("another volume is frozen")?;
    for _ in 0..3 {
        writer.expect_progress().await.context("another volume is frozen")?;
    }
    let now = pair.state().await?;
    ensure!(now.problem.contains("reset the server") && now.servers[primary].link == "off", "{now:?}");
    writer.stop().await?;

    // The end of an export could wait for the flush, with the target's lock.
    ctl(pair.lab.cluster(), &["detach", &idle.id, node, "--cut", "--yes"]).await?;
    eventually_within(PROGRESS_MS, "the cut is refused", async || {
        let shown = ctl_ok(pair.lab.cluster(), &["volume", &idle.id]).await?;
        ensure!(shown.contains(STUCK), "{shown}");
        Ok(())
    })
    .await?;

    pair.servers.cut_power(primary)?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("a stop of the standby during a flush of the primary, and a reset").await
}

/// A switch-over, which the replacement of a disk needs, works in spite of the problem.
async fn way_out(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.switch_cache(standby, false).await?;
    let left = format!("{CACHE_PROBLEM} on {},", ServerPair::address(primary));
    pair.until("one cache is left", |now| now.problem.starts_with(&left)).await?;
    pair.ctl(&["switch-over"]).await?;
    pair.servers.switch_cache(primary, false).await?;
    pair.until("the problem has ended", |now| now.problem.is_empty()).await?;
    pair.expect_healed("both caches are switched off").await
}

/// A forced detach would make the kernel panic when the disk answers.
async fn deposed_with_a_hung_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.guest(primary).sh("echo 0 >/proc/sys/kernel/hung_task_timeout_secs").await?;
    pair.servers.guest(primary).kill(MEMBER).await?;
    hold_a_flush(pair, primary).await?;
    pair.until("the primary is silent", |now| now.servers[primary].link.is_empty()).await?;
    pair.ctl(&["take-over"]).await?;
    pair.servers.start_member(primary).await?;
    let server = pair.servers.guest(primary);
    eventually_within(PROGRESS_MS, "the deposed primary has tried to detach its disk", async || {
        let has_waited = pair.servers.console(primary).contains("does not complete its requests");
        ensure!(has_waited || server.sh("cat /proc/drbd").await?.contains("ds:Failed"), "not yet");
        Ok(())
    })
    .await?;
    pair.expect_progress().await?;
    pair.servers.disk(primary).hold_flushes(false);
    pair.until("the deposed primary is the standby", |now| now.current_copies == 2).await?;
    ensure!(!pair.servers.console(primary).contains("Kernel panic"), "the kernel has panicked");
    ensure!(pair.roles().await? == (standby, primary));
    pair.expect_healed("a takeover from a primary whose disk hangs").await
}
