//! A Linux server cuts nodes off.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use backend::BackendError;
use state_machine::{NodeId, Nqn, VolumeId};
use tests::ctl::ctl_eventually_ok;
use tests::requests::{PATIENCE_MS, eventually};
use tests::server;
use tests::vm::{NODES, VmLab};

use super::life_cycle::{expect_checksum, write_random};
use super::outage::FAST_RECONNECT;
use crate::volume::{Kind, Volume};
use crate::writer::Writer;

/// Writes and reads the last block of a volume until the first error. Records never get there.
const OTHER_IO: &str = r#"while :; do
    dd if=/dev/urandom of="$0" bs=4k seek=16383 count=1 oflag=direct status=none
    dd if="$0" of=/dev/null bs=4k skip=16383 count=1 iflag=direct status=none
done"#;

/// The checksum of the blocks around the record `next`, as the server has them.
async fn checksum_on_server(lab: &VmLab, volume: &Volume, next: u64) -> Result<String> {
    let read = format!("dd if={} bs=4k skip={} count=100 iflag=direct", volume.file(), next - 10);
    lab.target().sh(&format!("set -o pipefail; {read} | md5sum")).await
}

/// Each kernel is cut off while it writes: its write fails, and nothing lands after the proof, not even when the node gets the
/// volume again. The other side of the migration notices nothing.
pub(super) async fn while_writing(lab: &mut VmLab) -> Result<()> {
    for (node, other) in [(NODES[0], NODES[1]), (NODES[1], NODES[0])] {
        let mut volume =
            Volume::create(lab, &format!("cut-{node}"), Kind::SharedBlock, &FAST_RECONNECT).await?;
        volume.bring(lab, node).await?;
        volume.bring(lab, other).await?;
        let bystander = lab.guest(other)?;
        bystander.spawn("other-io", &["sh", "-euc", OTHER_IO, &volume.data()]).await?;
        let writer = Writer::start(lab, node, &volume).await?;

        // The command waits only some seconds for the proof, and succeeds once that is there.
        ctl_eventually_ok(lab.cluster(), &["detach", &volume.id, node, "--cut", "--yes"]).await?;
        let next = writer.acknowledged().await?;
        let at_proof = checksum_on_server(lab, &volume, next).await?;
        writer.expect_failure().await?;
        // One confirmation may have been on its way to the writer.
        let acknowledged = writer.acknowledged().await?;
        ensure!(
            acknowledged <= next + 1,
            "{next} records were acknowledged at the proof, {acknowledged} later"
        );
        ensure!(bystander.ended("other-io").await?.is_none(), "I/O failed on {other}");
        bystander.kill("other-io").await?;

        volume.take(lab, node).await?;
        volume.bring(lab, node).await?;
        ensure!(checksum_on_server(lab, &volume, next).await? == at_proof, "a write landed after the proof");
        writer.check(lab, node, acknowledged).await?;
        volume.take(lab, node).await?;
        volume.take(lab, other).await?;
        volume.delete(lab).await?;
    }
    Ok(())
}

/// Does what Kubernetes does for a lost node, until `to` has written the volume's first block. Prints the times.
async fn take_over(lab: &VmLab, volume: &mut Volume, from: &str, to: &str) -> Result<()> {
    let begun = Instant::now();
    volume.detach(lab, from).await?;
    let freed = begun.elapsed();
    volume.bring(lab, to).await?;
    lab.guest(to)?.sh(&format!("dd if={0} of={0} bs=4k count=1 oflag=direct", volume.data())).await?;
    println!(
        "vm: unpublish from {from}: free after {freed:.2?}, written by {to} after {:.2?}",
        begun.elapsed()
    );
    Ok(())
}

/// A single-writer volume leaves a frozen machine, whose writes fail when it continues, and then one without power.
pub(super) async fn silent_node(lab: &mut VmLab) -> Result<()> {
    let [killed, frozen] = NODES;
    let mut volume = Volume::create(lab, "silent", Kind::Block, &FAST_RECONNECT).await?;
    volume.bring(lab, frozen).await?;
    let writer = Writer::start(lab, frozen, &volume).await?;
    let acknowledged = writer.acknowledged().await?;
    lab.set_frozen(frozen, true)?;
    let overwritten = async {
        take_over(lab, &mut volume, frozen, killed).await?;
        writer.check(lab, killed, acknowledged).await?;
        write_random(lab, killed, &volume.data()).await
    };
    let written = overwritten.await;
    lab.set_frozen(frozen, false)?;
    let written = written?;
    writer.expect_failure().await?;
    volume.take(lab, frozen).await?;

    lab.power_off_node(killed).await?;
    take_over(lab, &mut volume, killed, frozen).await?;
    expect_checksum(lab, frozen, &volume.data(), &written).await?;
    volume.take(lab, frozen).await?;
    volume.delete(lab).await?;
    lab.boot_node(killed).await
}

/// An SSH connection of the last term stays open beside the new leader's.
pub(super) async fn deposed_leader(lab: &mut VmLab) -> Result<()> {
    let node = NODES[0];
    let mut volume = Volume::create(lab, "deposed", Kind::Block, &[]).await?;
    volume.bring(lab, node).await?;
    let writer = Writer::start(lab, node, &volume).await?;
    let deposed = server::client(lab.cluster())?;
    let term = deposed.fencing.highest_term().await?;
    let identity = deposed.identity().await?.unwrap_or_default();
    let cluster = identity.owner.ok_or_else(|| anyhow::anyhow!("the pool has no owner"))?;
    deposed.require_ownership()?.act_for(backend::Claimant { cluster, pool: identity.pool });
    deposed.fencing.begin_term(term).await?;

    let leader = lab.cluster().leader(Duration::from_millis(PATIENCE_MS)).await?.name;
    lab.cluster().kill(&leader)?;
    lab.cluster().start(&leader)?;
    eventually("the server has the new term", async || {
        ensure!(deposed.fencing.highest_term().await? > term);
        Ok(())
    })
    .await?;

    let (id, nqn) = (VolumeId::parse(&volume.id)?, Nqn::parse(&volume.publish_context(node)?["nvme_nqn"])?);
    let directory = deposed
        .volumes
        .list()
        .await?
        .iter()
        .find_map(backend::Disk::directory)
        .ok_or_else(|| anyhow::anyhow!("no volume"))?;
    for late in [
        deposed.require_attachment_exports()?.cut(&id, &NodeId::parse(node)?, &nqn).await,
        deposed.volumes.remove(&id, &directory).await,
    ] {
        ensure!(matches!(late, Err(BackendError::StaleTerm { .. })), "{late:?}");
    }
    writer.expect_progress().await?;
    writer.stop().await?;
    volume.take(lab, node).await?;
    volume.delete(lab).await
}
