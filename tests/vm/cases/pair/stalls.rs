//! A primary that runs, but is of no use to the nodes. Automatic takeover is off.

use anyhow::{Result, ensure};
use tests::vm::{FLOATING_ADDRESS, MEMBER, POOL, VmLab};

use crate::mirrored::{Choices, Mirrored};

pub(in crate::cases) async fn end_in_a_takeover(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices { class: &[], ..Choices::MANUAL }).await?;
    let result = async {
        for index in 0..2 {
            pair.servers.guest(index).sh("echo 0 >/proc/sys/kernel/hung_task_timeout_secs").await?;
        }
        hung_disk(&mut pair).await?;
        shut_down_file_system(&mut pair).await?;
        frozen_file_system(&mut pair).await?;
        lost_storage_network(&mut pair).await?;
        deposed_without_its_service(&mut pair).await?;
        hung_disk_of_the_standby(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

async fn hung_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.disk(primary).hold_flushes(true);
    pair.until_served_by(standby).await?;
    pair.expect_progress().await?;
    pair.until("the deposed server names its disk", |now| {
        now.servers[primary].problem.contains("reset the server")
    })
    .await?;
    pair.servers.disk(primary).hold_flushes(false);
    pair.expect_healed("a hung disk of the primary").await
}

/// The primary's writes wait just as long, but it has to stay.
async fn hung_disk_of_the_standby(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.disk(standby).hold_flushes(true);
    pair.until_alone().await?;
    pair.expect_progress().await?;
    pair.servers.disk(standby).hold_flushes(false);
    pair.expect_healed("a hung disk of the standby").await?;
    ensure!(pair.roles().await? == (primary, standby));
    Ok(())
}

/// The nodes stand still until the port is closed: a request before that fails, as on one server.
async fn shut_down_file_system(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.set_nodes_frozen(true)?;
    let finish_requests = format!("fsfreeze --freeze {POOL}; fsfreeze --unfreeze {POOL}; sync");
    pair.servers.guest(primary).sh(&format!("{finish_requests}; xfs_io -x -c shutdown {POOL}")).await?;
    let closed = pair.until_on(primary, &has_closed()).await;
    pair.set_nodes_frozen(false).and(closed)?;
    pair.until_served_by(standby).await?;
    pair.expect_healed("a file system that has shut down").await
}

/// DRBD sees no request, so only the pool's own write shows this.
async fn frozen_file_system(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.guest(primary).sh(&format!("fsfreeze --freeze {POOL}")).await?;
    pair.until_served_by(standby).await?;
    pair.expect_healed("a file system that stays frozen").await
}

/// The interface stays up, as behind a switch with a wrong VLAN.
async fn lost_storage_network(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let server = pair.servers.guest(primary).clone();
    let cut = "nft 'add table netdev cut; add chain netdev cut input { type filter hook ingress device eth1 priority 0; policy drop; }'";
    server.sh(cut).await?;
    pair.until_served_by(standby).await?;
    pair.expect_progress().await?;
    pair.until("the new standby says what it lacks", |now| now.problem.contains("check the storage network"))
        .await?;
    server.sh("nft delete table netdev cut").await?;
    pair.expect_healed("a primary without the storage network").await?;
    ensure!(pair.roles().await? == (standby, primary));
    Ok(())
}

/// Afterwards a network manager gives the server the address again.
async fn deposed_without_its_service(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, _) = pair.roles().await?;
    pair.servers.guest(primary).kill(MEMBER).await?;
    pair.until("the primary is silent", |now| now.servers[primary].link.is_empty()).await?;
    pair.ctl(&["take-over"]).await?;
    pair.until_on(primary, &has_closed()).await?;
    pair.servers.start_member(primary).await?;
    pair.until_whole().await?;
    pair.servers.guest(primary).sh(&format!("ip addr add {FLOATING_ADDRESS}/24 dev eth1")).await?;
    pair.until_on(primary, &has_closed()).await?;
    pair.expect_healed("a takeover from a primary without its service, and a stray address").await
}

fn has_closed() -> String {
    format!(
        "nft list table inet rds_csi_pair_4420 | grep 'dport 4420 drop'; ! ip addr | grep {FLOATING_ADDRESS}"
    )
}
