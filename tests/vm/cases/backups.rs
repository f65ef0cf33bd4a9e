//! What a backup tool does: it restores an expendable snapshot of a volume in use as ReadOnlyMany, and reads that.

use anyhow::{Context, Result, ensure};
use csi_client::of_snapshot;
use tests::ctl::ctl_ok;
use tests::vm::{NODES, POOL, VmLab};

use super::life_cycle::{expect_checksum, write_random};
use crate::volume::{Kind, Volume, retry};
use crate::writer::{PROGRESS_MS, Writer};

/// Returns the snapshot, and its restore on the node.
async fn expose(lab: &VmLab, source: &Volume, kind: Kind, node: &str) -> Result<(String, Volume)> {
    let controller = lab.controller()?;
    let take = || controller.snapshot_with("backup", &source.id, &[("reservedPercent", "10")]);
    let snapshot = retry("snapshot", take).await?.snapshot_id;
    let mut restored = Volume::read_only(lab, "restored", kind, of_snapshot(&snapshot)).await?;
    restored.bring(lab, node).await?;
    let write = [
        "dd",
        "if=/dev/zero",
        &format!("of={}", restored.data()),
        "bs=4096",
        "count=1",
        "conv=notrunc,fsync",
    ];
    let written = format!("{:?}", lab.guest(node)?.run(&write).await);
    ensure!(written.contains("Read-only file system") || written.contains("not permitted"), "{written}");
    Ok((snapshot, restored))
}

async fn clean_up(lab: &VmLab, snapshot: &str, volumes: [(Volume, &str); 2]) -> Result<()> {
    for (mut volume, node) in volumes {
        volume.take(lab, node).await?;
        volume.delete(lab).await?;
    }
    let controller = lab.controller()?;
    retry("delete the snapshot", || controller.delete_snapshot(snapshot)).await.map(drop)
}

/// The read-only mount has everything that was synced, also what was only in the journal.
pub(super) async fn file_systems(lab: &mut VmLab) -> Result<()> {
    for (kind, node) in [(Kind::Ext4, NODES[0]), (Kind::Xfs, NODES[1])] {
        let mut source = Volume::create(lab, "source", kind, &[]).await?;
        source.bring(lab, node).await?;
        let checksum = write_random(lab, node, &format!("{}/random", source.target())).await?;
        let writer = Writer::start(lab, node, &source).await?;
        let acknowledged = writer.acknowledged().await?.to_string();
        let (snapshot, restored) = expose(lab, &source, kind, node).await?;
        writer.stop().await?;
        expect_checksum(lab, node, &format!("{}/random", restored.target()), &checksum).await?;
        lab.guest(node)?.run(&["/bin/vm-agent", "check", &restored.data(), &acknowledged]).await?;
        clean_up(lab, &snapshot, [(restored, node), (source, node)]).await?;
    }
    Ok(())
}

/// A guest's writes make the pool run short. They all succeed, and the reader gets an error, not an early end of its device.
pub(super) async fn given_up(lab: &mut VmLab) -> Result<()> {
    for (writing, reading) in [(NODES[0], NODES[1]), (NODES[1], NODES[0])] {
        let mut source = Volume::create(lab, "source", Kind::Block, &[]).await?;
        source.bring(lab, writing).await?;
        let (guest, reader) = (lab.guest(writing)?, lab.guest(reading)?);
        let overwrite =
            format!("dd if=/dev/zero of={} bs=1M count=32 oflag=direct conv=fsync", source.data());
        guest.sh(&overwrite).await?;
        let checksum = write_random(lab, writing, &source.data()).await?;
        let (snapshot, restored) = expose(lab, &source, Kind::Block, reading).await?;
        // As Velero does it: the device stays open, and is read to its end. The reader is busy while the snapshot is given up.
        let read = format!(
            "exec <{}; rm -f /tmp/go-on; dd bs=1M count=1 of=/dev/null; until [ -e /tmp/go-on ]; do sleep 1; done
            dd bs=1M of=/dev/null && echo the reader saw no error",
            restored.data()
        );
        expect_checksum(lab, reading, &restored.data(), &checksum).await?;
        reader.spawn("reader", &["sh", "-c", &read]).await?;

        tests::ctl::empty_trash(lab.cluster()).await?;
        // The margin of this pool is a tenth of it. 8 MiB are left above that.
        let fill = format!(
            "set -- $(stat -fc '%a %b %S' {POOL}); xfs_io -fc \"falloc 0 $((($1 - $2 / 10) * $3 - 8388608))\" {POOL}/other"
        );
        lab.target().sh(&fill).await?;
        ensure!(!ctl_ok(lab.cluster(), &["snapshots"]).await?.contains("given up"));
        guest.sh(&overwrite).await?;
        let cluster = &*lab.cluster();
        let is_reported = async || {
            let status = tests::ctl::ctl(cluster, &["status"]).await?;
            ensure!(
                format!("{status:?}").contains(&format!("snapshot {snapshot} was given up")),
                "{status:?}"
            );
            Ok(())
        };
        guest.eventually("the loss is reported", PROGRESS_MS, is_reported).await?;
        let is_refused = async || {
            let read = reader
                .sh(&format!("dd if={} of=/dev/null bs=4096 count=1 iflag=direct", restored.data()))
                .await;
            read.err().context("it can be read")
        };
        reader.eventually("the data is gone", PROGRESS_MS, is_refused).await?;
        reader.sh("touch /tmp/go-on").await?;
        reader.wait_for_end("reader").await?;
        let log = reader.log("reader").await?;
        ensure!(log.contains("Input/output error") && !log.contains("saw no error"), "{reading}: {log}");
        lab.target().sh(&format!("rm {POOL}/other /var/lib/rds-csi-server/given-up-*")).await?;
        clean_up(lab, &snapshot, [(restored, reading), (source, writing)]).await?;
    }
    Ok(())
}
