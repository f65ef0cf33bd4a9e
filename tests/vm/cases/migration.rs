//! The main job: a guest migrates live, with its disk on a ReadWriteMany volume.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::requests::{PATIENCE_MS, eventually_within};
use tests::vm::{NODES, VmLab, firmware};

use super::outage::FAST_RECONNECT;
use crate::qemu::Qemu;
use crate::volume::{Kind, Volume};
use crate::writer::PROGRESS_MS;

/// Number of writes that count as progress.
const WRITES: usize = 10;

/// The guest moves to the other node while the leader is killed, and back while the server loses its power. It sees no error, and
/// the volume has every write that it saw complete.
pub(super) async fn there_and_back(lab: &mut VmLab) -> Result<()> {
    let [home, away] = NODES;
    let mut volume = Volume::create(lab, "guest", Kind::SharedBlock, &FAST_RECONNECT).await?;
    volume.bring(lab, home).await?;
    let first = Qemu::boot(lab, home, "qemu-first", &volume).await?;
    expect_progress(&[&first]).await.context("after the boot")?;

    volume.bring(lab, away).await?;
    let second = first.begin_migration(lab, away, "qemu-second", &volume).await?;
    let leader = lab.cluster().leader(Duration::from_millis(PATIENCE_MS)).await?.name;
    lab.cluster().kill(&leader)?;
    expect_progress(&[&first]).await.context("after the leader was killed")?;
    first.finish_migration(&second).await?;
    lab.cluster().start(&leader)?;
    volume.take(lab, home).await?;
    expect_progress(&[&first, &second]).await.context("after the first migration")?;

    volume.bring(lab, home).await?;
    let third = second.begin_migration(lab, home, "qemu-third", &volume).await?;
    lab.restart_target().await?;
    expect_progress(&[&first, &second]).await.context("after the power cut")?;
    second.finish_migration(&third).await?;
    volume.take(lab, away).await?;
    expect_progress(&[&first, &second, &third]).await.context("after the second migration")?;

    third.kill().await?;
    let count = completed_writes(&[&first, &second, &third]).await?.to_string();
    lab.guest(home)?.sh("echo 3 >/proc/sys/vm/drop_caches").await?;
    println!("vm: {}", lab.guest(home)?.run(&["/bin/vm-agent", "check", &volume.data(), &count]).await?);
    volume.take(lab, home).await?;
    volume.delete(lab).await
}

/// The number of writes that the guest has reported in these processes, one after the other.
async fn completed_writes(processes: &[&Qemu]) -> Result<usize> {
    let mut report = String::new();
    for qemu in processes {
        report += &qemu.report().await?;
    }
    firmware::completed_writes(&report)
}

async fn expect_progress(processes: &[&Qemu]) -> Result<()> {
    let wanted = completed_writes(processes).await? + WRITES;
    let settled = eventually_within(PROGRESS_MS, "the guest writes", async || {
        let found = completed_writes(processes).await;
        ensure!(!matches!(found, Ok(count) if count < wanted), "{found:?} of {wanted}");
        Ok(found)
    });
    settled.await?.map(drop)
}
