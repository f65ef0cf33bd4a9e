//! Snapshots and clones of volumes that are being written.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::{of_snapshot, of_volume};
use tests::vm::{NODES, POOL, VmLab};

use super::grow::size_bytes;
use super::life_cycle::{expect_checksum, write_random};
use super::server::configure;
use crate::volume::{Kind, Volume, retry};
use crate::writer::{PROGRESS_MS, Writer};

/// The journal of a restored file system is replayed, beside its source on one node, and the file system grows. A clone of a
/// clone of it has the same data when all its sources are gone.
pub(super) async fn file_systems(lab: &mut VmLab) -> Result<()> {
    let controller = lab.controller()?;
    let random = |volume: &Volume| format!("{}/random", volume.target());
    for (kind, node) in [(Kind::Ext4, NODES[0]), (Kind::Xfs, NODES[1])] {
        let mut source = Volume::create(lab, "source", kind, &[]).await?;
        source.bring(lab, node).await?;
        let checksum = write_random(lab, node, &random(&source)).await?;
        let writer = Writer::start(lab, node, &source).await?;
        let acknowledged = writer.acknowledged().await?.to_string();
        let snapshot = retry("snapshot", || controller.snapshot("in-use", &source.id)).await?.snapshot_id;
        writer.expect_progress().await?;
        writer.stop().await?;
        write_random(lab, node, &random(&source)).await?;

        let mut restored = Volume::copy(lab, "restored", kind, of_snapshot(&snapshot)).await?;
        retry("delete the snapshot", || controller.delete_snapshot(&snapshot)).await?;
        restored.bring(lab, node).await?;
        let size = size_bytes(lab, node, &restored, false).await?;
        ensure!(size > kind.size_bytes(), "the file system has not grown: {size} bytes");
        let clone = Volume::copy(lab, "clone", kind, of_volume(&restored.id)).await?;
        let mut last = Volume::copy(lab, "clone-of-clone", kind, of_volume(&clone.id)).await?;
        clone.delete(lab).await?;
        for mut volume in [source, restored] {
            volume.take(lab, node).await?;
            volume.delete(lab).await?;
        }

        last.bring(lab, node).await?;
        expect_checksum(lab, node, &random(&last), &checksum).await?;
        lab.guest(node)?.run(&["/bin/vm-agent", "check", &last.data(), &acknowledged]).await?;
        last.take(lab, node).await?;
        last.delete(lab).await?;
    }
    Ok(())
}

/// A process writes each record to one volume, and then to the other. So the first has as many as the second, or one more.
pub(super) async fn group(lab: &mut VmLab) -> Result<()> {
    let node = NODES[0];
    let guest = lab.guest(node)?;
    // The writes may pause for longer than a sidecar's timeout.
    let controller = lab.controller()?.within(Duration::from_secs(120));
    let mut volumes = Vec::new();
    for name in ["first", "second"] {
        let mut volume = Volume::create(lab, name, Kind::Block, &[]).await?;
        volume.bring(lab, node).await?;
        volumes.push(volume);
    }
    let ids = [volumes[0].id.as_str(), &volumes[1].id];
    configure(lab, "max_group_pause_ms = 1").await?;
    let refused = retry("snapshot", || controller.snapshot_group("too-slow", &ids)).await;
    ensure!(format!("{refused:?}").contains("max_group_pause_ms"), "{refused:?}");

    // In emulation, nft alone can take a second.
    configure(lab, "max_group_pause_ms = 12000").await?;
    guest
        .spawn("in-turn", &["/bin/vm-agent", "write-in-turn", &volumes[0].data(), &volumes[1].data()])
        .await?;
    let mut last = 0;
    for _ in 0..3 {
        let next = format!("\n{}\n", last + 10);
        guest
            .eventually("records are written", PROGRESS_MS, async || {
                guest.log("in-turn").await?.find(&next).context("not yet")
            })
            .await?;
        let group = retry("snapshot", || controller.snapshot_group("both", &ids)).await?;
        let count = async |id: &str| -> Result<u64> {
            let file = format!("{POOL}/.rds-csi/snapshots/{}/{id}.img", group.group_snapshot_id);
            Ok(lab.target().run(&["/bin/vm-agent", "count", &file]).await?.parse()?)
        };
        let (first, second) = (count(ids[0]).await?, count(ids[1]).await?);
        ensure!(
            second > last + 10 && (second..=second + 1).contains(&first),
            "{first} and {second} records, after {last}"
        );
        last = second;
        retry("delete the group", || controller.delete_group(&group)).await?;
    }
    ensure!(guest.ended("in-turn").await?.is_none(), "a write has failed");
    guest.kill("in-turn").await?;
    for mut volume in volumes {
        volume.take(lab, node).await?;
        volume.delete(lab).await?;
    }
    configure(lab, "").await
}
