//! Volumes that move between nodes with their content.

use anyhow::{Result, ensure};
use tests::vm::{NODES, VmLab};

use crate::volume::{Kind, Volume};

const WRITTEN_MIB: u64 = 4;

/// Writes random data to `path`, makes it durable, and checks that the appliance has it. Returns the checksum
/// of the data before it was written.
pub(super) async fn write_random(lab: &VmLab, node: &str, path: &str) -> Result<String> {
    let script = r#"
        set -o pipefail
        dd if=/dev/urandom of=/tmp/random bs=1M count="$1"
        dd if=/tmp/random of="$0" bs=1M conv=notrunc,fsync
        sha256sum </tmp/random
        rm /tmp/random"#;
    let written = lab.guest(node)?.run(&["sh", "-euc", script, path, &WRITTEN_MIB.to_string()]).await?;
    expect_checksum(lab, node, path, &written).await?;
    Ok(written)
}

/// The checksum of the data of [`write_random`], read from the appliance instead of the node's page cache.
async fn checksum(lab: &VmLab, node: &str, path: &str) -> Result<String> {
    let script = r#"
        set -o pipefail
        sync
        echo 3 >/proc/sys/vm/drop_caches
        dd if="$0" bs=1M count="$1" | sha256sum"#;
    lab.guest(node)?.run(&["sh", "-euc", script, path, &WRITTEN_MIB.to_string()]).await
}

/// Fails unless the data at `path` has this checksum.
pub(super) async fn expect_checksum(lab: &VmLab, node: &str, path: &str, wanted: &str) -> Result<()> {
    let found = checksum(lab, node, path).await?;
    ensure!(found == wanted, "{path} on {node} has the checksum {found}, expected {wanted}");
    Ok(())
}

/// Fails unless the node's metrics have exactly one [`write_random`]. The kernels count on different devices.
async fn expect_counted(lab: &VmLab, node: &str, volume: &str) -> Result<()> {
    let metrics = lab.metrics(node).await?;
    let end = format!(r#"direction="write",volume="{volume}"}} {}"#, WRITTEN_MIB << 20);
    let is_counted = |line: &str| line.starts_with("rds_csi_volume_io_bytes_total") && line.ends_with(&end);
    ensure!(metrics.lines().any(is_counted), "{node} has not counted its writes: {metrics}");
    Ok(())
}

/// A file system is created only once, and its files are available on another node.
pub(super) async fn filesystem(lab: &mut VmLab) -> Result<()> {
    let [new_kernel, old_kernel] = NODES;
    for (name, kind, first, second) in
        [("life-ext4", Kind::Ext4, new_kernel, old_kernel), ("life-xfs", Kind::Xfs, old_kernel, new_kernel)]
    {
        let mut volume = Volume::create(lab, name, kind, &[]).await?;
        let file = format!("{}/data", volume.target());
        volume.bring(lab, first).await?;
        // kubelet may repeat calls that succeeded.
        volume.stage(lab, first).await?;
        volume.publish(lab, first).await?;
        let written = write_random(lab, first, &file).await?;
        volume.take(lab, first).await?;
        volume.bring(lab, second).await?;
        expect_checksum(lab, second, &file, &written).await?;
        volume.take(lab, second).await?;
        volume.delete(lab).await?;
    }
    Ok(())
}

/// A block volume is a device at its target path, with the same content on every node.
pub(super) async fn block(lab: &mut VmLab) -> Result<()> {
    let [first, second] = NODES;
    let mut volume = Volume::create(lab, "life-block", Kind::Block, &[]).await?;
    let target = volume.target();
    volume.bring(lab, second).await?;
    volume.publish(lab, second).await?;
    lab.guest(second)?.run(&["test", "-b", &target]).await?;
    let size = lab.guest(second)?.run(&["blockdev", "--getsize64", &target]).await?;
    ensure!(size == Kind::Block.size_bytes().to_string(), "the device has {size} bytes");
    let written = write_random(lab, second, &target).await?;
    volume.take(lab, second).await?;
    volume.bring(lab, first).await?;
    expect_checksum(lab, first, &target, &written).await?;
    volume.take(lab, first).await?;
    volume.delete(lab).await
}

/// During the migration of a VM, both nodes can read each other's writes. The target keeps the volume when
/// the source detaches it.
pub(super) async fn shared_block(lab: &mut VmLab) -> Result<()> {
    let [source, target_node] = NODES;
    let mut volume = Volume::create(lab, "shared", Kind::SharedBlock, &[]).await?;
    let target = volume.target();
    volume.bring(lab, source).await?;
    volume.bring(lab, target_node).await?;
    let written = write_random(lab, source, &target).await?;
    expect_checksum(lab, target_node, &target, &written).await?;
    let written = write_random(lab, target_node, &target).await?;
    expect_checksum(lab, source, &target, &written).await?;
    for node in NODES {
        expect_counted(lab, node, &volume.id).await?;
    }
    volume.take(lab, source).await?;
    expect_checksum(lab, target_node, &target, &written).await?;
    volume.take(lab, target_node).await?;
    volume.delete(lab).await
}
