//! Writes to a read-only restore by NVMe's ioctl, as a pod with the block claim can send them.

use anyhow::{Result, ensure};
use csi_client::{of_snapshot, of_volume};
use tests::vm::{NODES, POOL, VmLab};

use super::life_cycle::{expect_checksum, write_random};
use crate::volume::{Kind, Volume, retry};
use crate::writer::PROGRESS_MS;

/// Writes without any capability, through a device node of the pod's own, as a container runtime makes one. Returns the error.
async fn write_as_pod(lab: &VmLab, node: &str, volume: &Volume, mib: u32) -> Result<String> {
    let script = format!(
        "rm -f /dev/of-pod; mknod -m 666 /dev/of-pod b $(tr : ' ' </sys/block/{}/dev)
        /usr/bin/setpriv --reuid=1000 --regid=1000 --clear-groups /bin/vm-agent nvme-zero /dev/of-pod {mib} 2>&1 || true",
        volume.device(lab, node).await?
    );
    lab.guest(node)?.sh(&script).await
}

pub(super) async fn written_by_ioctl(lab: &mut VmLab) -> Result<()> {
    let ([node, with_old_kernel], server, controller) = (NODES, lab.target(), lab.controller()?);
    let mut source = Volume::create(lab, "source", Kind::Block, &[]).await?;
    source.bring(lab, node).await?;
    let error = write_as_pod(lab, node, &source, 1).await?;
    ensure!(error.is_empty(), "the ioctl does not even write to a writable volume: {error}");
    let checksum = write_random(lab, node, &source.data()).await?;
    let snapshot = retry("snapshot", || controller.snapshot("kept", &source.id)).await?.snapshot_id;
    let mut restored = Volume::read_only(lab, "restored", Kind::Block, of_snapshot(&snapshot)).await?;

    // 0x20 is the target's "namespace is write protected".
    for (node, refusal) in [(with_old_kernel, "Permission denied"), (node, "NVMe status 0x20")] {
        restored.bring(lab, node).await?;
        let error = write_as_pod(lab, node, &restored, 1).await?;
        ensure!(error.contains(refusal), "{node}: the write ended with {error:?}");
        expect_checksum(lab, node, &restored.data(), &checksum).await?;
        if node == with_old_kernel {
            restored.take(lab, node).await?;
        }
    }

    // The target forgets the protection, and the plugin renews it. Then it forgets it while the plugin is stopped.
    let (guest, restart) = (lab.guest(node)?, "rds-csi storage-server stop; rds-csi storage-server restore");
    server.sh(restart).await?;
    let is_protected = async || {
        let error = write_as_pod(lab, node, &restored, 1).await?;
        ensure!(error.contains("NVMe status 0x20"), "the write ended with {error:?}");
        Ok(())
    };
    guest.eventually("the protection is renewed", PROGRESS_MS, is_protected).await?;
    guest.sh("kill -STOP $(pidof rds-csi)").await?;
    server.sh(restart).await?;
    guest.sh(&format!("dd if={} of=/dev/null bs=4k count=1 iflag=direct", restored.data())).await?;

    // The pool has promised all of its space, and the restore is the last copy of its data.
    retry("delete the snapshot", || controller.delete_snapshot(&snapshot)).await?;
    tests::ctl::empty_trash(lab.cluster()).await?;
    let fill = format!(
        "set -- $(stat -fc '%a %S' {POOL}); xfs_io -fc \"falloc 0 $(($1 * $2 - (100 << 20)))\" {POOL}/other"
    );
    server.sh(&fill).await?;
    // It may end with an error, as the restore is revoked meanwhile.
    write_as_pod(lab, node, &restored, 64).await?;
    guest.sh("kill -CONT $(pidof rds-csi)").await?;
    let cluster = &*lab.cluster();
    let is_reported = async || {
        let status = format!("{:?}", tests::ctl::ctl(cluster, &["status"]).await?);
        ensure!(status.contains(&format!("restore {} was revoked", restored.id)), "{status}");
        Ok(())
    };
    server.eventually("the restore is revoked", PROGRESS_MS, is_reported).await?;
    // The file system has room for this only without the restore's writes.
    guest.sh(&format!("/usr/sbin/blkdiscard -f --zeroout {}", source.data())).await?;
    let read = guest.sh(&format!("dd if={} of=/dev/null bs=4k count=1 iflag=direct", restored.data())).await;
    ensure!(format!("{read:?}").contains("Input/output error"), "{read:?}");

    server.sh(&format!("rm {POOL}/other")).await?;
    let mut clone = Volume::copy(lab, "clone", Kind::Block, of_volume(&restored.id)).await?;
    clone.bring(lab, node).await?;
    expect_checksum(lab, node, &clone.data(), &checksum).await?;
    for mut volume in [clone, restored, source] {
        volume.take(lab, node).await?;
        volume.delete(lab).await?;
    }
    Ok(())
}
