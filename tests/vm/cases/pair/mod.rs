//! A mirrored pair under faults. After each one, no write has failed and none is lost.

pub(super) mod caches;
pub(super) mod disks;
pub(super) mod maintenance;
pub(super) mod mistakes;
pub(super) mod pauses;
pub(super) mod recovery;
pub(super) mod stalls;
pub(super) mod verification;

use std::time::Duration;

use anyhow::{Result, ensure};
use csi_client::of_snapshot;
use proto::operator::v1::Pair;
use tests::ctl::{ctl, ctl_eventually_ok};
use tests::requests::PATIENCE_MS;
use tests::vm::{FLOATING_ADDRESS, Kernel, MEMBER, NODES, PAIR, POOL, ServerPair, VmLab};

use crate::mirrored::{Choices, Mirrored, is_alone};
use crate::volume::{Kind, Volume, retry};
use crate::writer::{PROGRESS_MS, Writer};

fn awaits_takeover(pair: &Pair) -> bool {
    pair.problem.contains("is current: run")
}

/// Without automatic takeover.
pub(super) async fn loses_a_server(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::MANUAL).await?;
    let result = async {
        pair.expect_refused(&["take-over"], "use a switch-over").await?;
        pair.ctl(&["switch-over"]).await?;
        ensure!(pair.roles().await? == (1, 0));
        pair.expect_healed("a switch-over").await?;
        cut_and_snapshot_hold(&mut pair).await?;
        frozen_primary(&mut pair).await?;
        cut_link(&mut pair).await?;
        killed_members(&mut pair).await?;
        pair.ctl(&["adopt"]).await?;
        pair.expect_healed("an adoption").await?;
        pair.expect_equal_copies().await
    };
    let result = result.await;
    pair.finish(result).await
}

/// The gate's case.
pub(super) async fn takes_over(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::AUTOMATIC).await?;
    let result = async {
        switch_and_take_over(&mut pair).await?;
        pair.expect_equal_copies().await
    };
    let result = result.await;
    pair.finish(result).await
}

/// Linux 6.1 has FUA where 6.12 has an empty flush, and cannot authenticate nodes. The class has the default timeouts.
pub(super) async fn with_old_kernel(lab: &mut VmLab) -> Result<()> {
    let mut pair =
        Mirrored::start(lab, Choices { kernel: Kernel::Old, class: &[], ..Choices::AUTOMATIC }).await?;
    let result = async {
        switch_and_take_over(&mut pair).await?;
        both_without_power(&mut pair, true).await?;
        pair.expect_equal_copies().await
    };
    let result = result.await;
    pair.finish(result).await
}

/// Begins with automatic takeover, which must never choose a copy that lacks something.
pub(super) async fn loses_power_leaders_and_disks(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::AUTOMATIC).await?;
    let result = async {
        both_without_power(&mut pair, true).await?;
        both_without_power(&mut pair, false).await?;
        deaths_during_a_resynchronization(&mut pair).await?;
        pair.expect_equal_copies().await?;
        killed_leaders(&mut pair).await?;
        pair.servers.set_automatic_takeover(pair.lab, false).await?;
        failed_disk(&mut pair).await?;
        damaged_copy(&mut pair).await?;
        forced_takeover(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

async fn switch_and_take_over(pair: &mut Mirrored<'_>) -> Result<()> {
    pair.ctl(&["switch-over"]).await?;
    pair.expect_healed("a switch-over").await?;
    let (primary, standby) = pair.roles().await?;
    pair.servers.cut_power(primary)?;
    pair.expect_records().await?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("an automatic takeover").await?;
    ensure!(pair.roles().await? == (standby, primary));
    Ok(())
}

async fn killed_leaders(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let access = pair.lab.cluster().operator_access();
    let mut command = tokio::process::Command::new(tests::tools::rds_csi()?);
    command.arg("ctl").arg("--config").arg(access).args(["pair", "switch-over"]).kill_on_drop(true);
    let epoch = pair.state().await?.epoch;
    let mut switch = command.spawn()?;
    kill_leaders(pair, epoch, |now| now.current_copies == 2 && now.phase == "mirrored").await?;
    switch.wait().await?;
    ensure!(pair.roles().await? == (standby, primary), "the switch-over was given up");
    pair.expect_healed("a switch-over with a new leader in each step").await?;

    let epoch = pair.state().await?.epoch;
    pair.servers.cut_power(standby)?;
    kill_leaders(pair, epoch, is_alone).await?;
    pair.expect_records().await?;
    let epoch = pair.state().await?.epoch;
    pair.servers.boot(pair.lab, standby).await?;
    kill_leaders(pair, epoch, |now| now.current_copies == 2).await?;
    pair.expect_healed("a takeover and a return with a new leader in each step").await?;

    let epoch = pair.state().await?.epoch;
    pair.servers.cut_power(standby)?;
    kill_leaders(pair, epoch, is_alone).await?;
    pair.servers.boot(pair.lab, standby).await?;
    pair.expect_healed("the loss of the standby and of the leader").await
}

/// Kills the leader after each change of the record.
async fn kill_leaders(pair: &mut Mirrored<'_>, mut epoch: u64, is_done: fn(&Pair) -> bool) -> Result<()> {
    let first = epoch;
    loop {
        let now = pair
            .until("the record changes", |now| now.epoch > epoch || epoch > first && is_done(now))
            .await?;
        if now.epoch == epoch {
            return Ok(());
        }
        epoch = now.epoch;
        let cluster = pair.lab.cluster();
        let leader = cluster.leader(Duration::from_millis(PATIENCE_MS)).await?.name;
        cluster.kill(&leader)?;
        println!("vm: killed the leader in the phase {}, {} changes on", now.phase, epoch - first);
        cluster.start(&leader)?;
        cluster.wait_until_ready(&leader).await?;
    }
}

/// The primary is killed.
async fn cut_and_snapshot_hold(pair: &mut Mirrored<'_>) -> Result<()> {
    let (node, (primary, standby)) = (NODES[0], pair.roles().await?);
    let mut volume = pair.volume("cut", ("preallocated", "false")).await?;
    volume.bring(pair.lab, node).await?;
    let writer = Writer::start(pair.lab, node, &volume).await?;
    let (controller, acknowledged) = (pair.lab.controller()?, writer.acknowledged().await?);
    let snapshot = retry("snapshot", || controller.snapshot("before", &volume.id)).await?.snapshot_id;
    ctl_eventually_ok(pair.lab.cluster(), &["detach", &volume.id, node, "--cut", "--yes"]).await?;
    let read = "cat /sys/kernel/config/nvmet/hosts/*/dhchap_key /srv/rds-csi/.rds-csi/identity.json";
    let keys = pair.servers.guest(primary).sh(read).await?;

    pair.servers.cut_power(primary)?;
    pair.until("I/O waits for the operator", awaits_takeover).await?;
    let status = ctl(pair.lab.cluster(), &["pair"]).await?.stdout;
    ensure!(status.contains("current copies: 1"), "{status}");
    pair.ctl(&["take-over"]).await?;
    pair.expect_records().await?;
    let server = pair.servers.guest(standby);
    ensure!(keys.contains("DHHC") && server.sh(read).await? == keys, "the keys or the identity have changed");
    let exports = server.sh("ls /sys/kernel/config/nvmet/subsystems").await?;
    ensure!(!exports.contains(&volume.id), "the cut is undone: {exports}");
    writer.expect_failure().await?;
    volume.take(pair.lab, node).await?;
    volume.delete(pair.lab).await?;

    let mut restored =
        Volume::copy_in(pair.lab, PAIR, "restored", Kind::Block, of_snapshot(&snapshot)).await?;
    restored.bring(pair.lab, node).await?;
    pair.lab
        .guest(node)?
        .run(&["/bin/vm-agent", "check", &restored.data(), &acknowledged.to_string()])
        .await?;
    restored.take(pair.lab, node).await?;
    restored.delete(pair.lab).await?;
    retry("delete the snapshot", || controller.delete_snapshot(&snapshot)).await?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("a cut, a snapshot, and the primary's death").await
}

/// One node keeps sending to the frozen machine. What that acknowledged after waking would be missing on the other one.
async fn frozen_primary(pair: &mut Mirrored<'_>) -> Result<()> {
    let ((primary, _), loyal) = (pair.roles().await?, pair.lab.guest(NODES[1])?);
    loyal.sh(&format!("arp -s {FLOATING_ADDRESS} {}", ServerPair::hardware_address(primary))).await?;
    pair.servers.set_frozen(primary, true)?;
    pair.until("I/O waits for the operator", awaits_takeover).await?;
    pair.ctl(&["take-over"]).await?;
    pair.writers[0].1.expect_progress().await?;
    let before = pair.writers[1].1.acknowledged().await?;
    pair.servers.set_frozen(primary, false)?;
    pair.until("the woken server is the standby", |now| now.current_copies == 2).await?;
    let after = pair.writers[1].1.acknowledged().await?;
    // One confirmation may have been on its way out when the machine froze.
    ensure!(after <= before + 1, "the deposed primary has acknowledged {} writes", after - before);
    let state =
        pair.servers.guest(primary).sh("ip addr; ls /sys/kernel/config/nvmet/subsystems; mount").await?;
    ensure!([FLOATING_ADDRESS, "nqn.", POOL].iter().all(|part| !state.contains(part)), "{state}");
    loyal.sh(&format!("arp -d {FLOATING_ADDRESS}")).await?;
    pair.expect_healed("a frozen primary that wakes").await
}

/// Without a quorum, the primary has no permission to go on.
async fn cut_link(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let (server, other) = (pair.servers.guest(primary).clone(), pair.servers.guest(standby).clone());
    let paused = Vec::from_iter(pair.lab.cluster().controllers().into_iter().skip(1));
    paused.iter().try_for_each(|name| pair.lab.cluster().kill(name))?;
    other.sh("ip link set eth2 down").await?;
    let is_closed = format!("grep -q ' s---' /proc/drbd; ! ip addr | grep -q {FLOATING_ADDRESS}");
    server.eventually("the primary waits", PROGRESS_MS, async || server.sh(&is_closed).await).await?;
    other.sh("ip link set eth2 up").await?;
    pair.expect_progress().await?;

    other.sh("ip link set eth2 down").await?;
    server.eventually("the primary waits", PROGRESS_MS, async || server.sh(&is_closed).await).await?;
    paused.iter().try_for_each(|name| pair.lab.cluster().start(name))?;
    pair.until_alone().await?;
    pair.expect_refused(&["take-over"], "the standby is stale").await?;
    pair.expect_progress().await?;
    other.sh("ip link set eth2 up").await?;
    pair.expect_healed("a cut link, with and without a quorum").await
}

/// A kill of the process changes nothing. A stop, as at a shutdown, is like a death for the other server.
async fn killed_members(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    for index in [primary, standby] {
        pair.servers.guest(index).kill(MEMBER).await?;
        pair.expect_progress().await?;
        pair.servers.start_member(index).await?;
    }
    pair.expect_healed("a kill of both servers' programs").await?;
    for index in [standby, primary] {
        let how = pair.servers.guest(index).terminate(MEMBER).await?;
        ensure!(how == "exit status: 0", "{how}");
        pair.servers.start_member(index).await?;
        pair.expect_progress().await?;
        pair.until_whole().await?;
    }
    pair.expect_healed("a stop of each server's program").await
}

pub(super) async fn both_without_power(pair: &mut Mirrored<'_>, standby_is_first: bool) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.set_frozen(standby, true)?;
    pair.servers.cut_power(primary)?;
    pair.servers.cut_power(standby)?;
    if standby_is_first {
        pair.servers.boot(pair.lab, standby).await?;
        pair.until("the standby is refused", |now| now.problem.contains("has rebooted")).await?;
        pair.expect_refused(&["take-over"], "--lose-acknowledged-writes").await?;
    }
    pair.servers.boot(pair.lab, primary).await?;
    if !standby_is_first {
        pair.until("the primary waits", |now| now.problem.contains("only the standby")).await?;
        pair.servers.boot(pair.lab, standby).await?;
    }
    pair.expect_healed(&format!("both without power; the standby returns first: {standby_is_first}")).await?;
    ensure!(pair.roles().await? == (primary, standby));
    Ok(())
}

/// The standby's disk loses blocks that DRBD has crossed off. Then the primary dies, and I/O has to wait for it.
async fn deaths_during_a_resynchronization(pair: &mut Mirrored<'_>) -> Result<()> {
    const WRITTEN_BYTES: u64 = 24 << 20;
    let (primary, standby) = pair.roles().await?;
    pair.servers.allow_cache(standby).await?;
    pair.servers.cut_power(standby)?;
    pair.servers.boot_with_cache(standby, true);
    pair.until_alone().await?;
    let write =
        format!("xfs_io -fd -c 'pwrite -q -b 1m 0 {WRITTEN_BYTES}' -c fsync {POOL}/filler; rm {POOL}/filler");
    pair.servers.guest(primary).sh(&write).await?;
    pair.servers.boot_machine(pair.lab, standby).await?;
    // Each write of a node would flush the standby's disk.
    pair.set_nodes_frozen(true)?;
    pair.servers.start_member(standby).await?;
    let is_copying = |below_bytes| {
        move |now: &Pair| {
            now.servers[primary].link == "copying" && now.servers[primary].differing_bytes < below_bytes
        }
    };
    pair.until("a part is copied", is_copying(WRITTEN_BYTES * 3 / 4)).await?;
    pair.servers.cut_power(standby)?;
    pair.set_nodes_frozen(false)?;
    pair.expect_progress().await?;

    pair.servers.boot(pair.lab, standby).await?;
    pair.until("the next resynchronization has begun", is_copying(u64::MAX)).await?;
    pair.servers.cut_power(primary)?;
    pair.until("I/O waits for the primary", |now| now.problem.contains("Bring the primary back")).await?;
    pair.expect_refused(&["take-over"], "the standby is stale").await?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("each server's death during a resynchronization").await?;
    pair.servers.switch_cache(standby, false).await
}

async fn failed_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    pair.until_whole().await?;
    let (primary, standby) = pair.roles().await?;
    pair.servers.disk(primary).set_broken(true);
    pair.until("the standby has taken over", |now| now.servers[standby].is_serving).await?;
    pair.expect_records().await?;
    pair.servers.disk(primary).set_broken(false);
    pair.expect_healed("a failure of the primary's disk").await
}

async fn damaged_copy(pair: &mut Mirrored<'_>) -> Result<()> {
    let (_, standby) = pair.roles().await?;
    let before = pair.state().await?.epoch;
    pair.servers.disk(standby).damage_block_before(ServerPair::POOL_BYTES)?;
    let printed = pair.verify().await?;
    ensure!(printed.contains("the copies differ in 4 KiB"), "{printed}");
    pair.repair(1 - standby).await?;
    ensure!(pair.state().await?.epoch == before, "the pool was not mirrored all the time");
    pair.expect_healed("a damaged block on the standby").await?;
    pair.expect_equal_copies().await
}

/// The standby has rebooted, so only the operator's word makes it the primary. The writers are stopped, so it lacks nothing.
async fn forced_takeover(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.guest(primary).sh(&format!("fsfreeze --freeze {POOL}")).await?;
    pair.servers.guest(standby).sh("sync /dev/vda").await?;
    pair.servers.cut_power(primary)?;
    pair.servers.cut_power(standby)?;
    pair.servers.boot(pair.lab, standby).await?;
    pair.until("the standby is refused", |now| now.problem.contains("has rebooted")).await?;
    pair.ctl(&["take-over", "--to", &ServerPair::address(standby), "--lose-acknowledged-writes"]).await?;
    pair.expect_records().await?;
    pair.servers.boot(pair.lab, primary).await?;
    pair.expect_healed("a forced takeover").await
}
