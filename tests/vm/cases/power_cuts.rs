//! Power cuts right after a node's write has completed. The node sends no flush, and no FUA.

use anyhow::{Result, ensure};
use tests::vm::nbd::Cache;
use tests::vm::{NODES, VmLab};

use super::outage::FAST_RECONNECT;
use super::server::configure;
use crate::pool_disk::{FileSystem, PoolDisk};
use crate::volume::{Kind, Volume, retry};

pub(super) const ALL_DISKS: &[Cache] = &Cache::ALL;
const NODE: &str = NODES[0];
/// The size of each write, in blocks of 4 KiB.
const BLOCKS: usize = 32;

/// Each kind has its own power cut, as the flush for a later write would hide that an earlier one was not durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Write {
    First,
    Over,
    AfterSnapshot,
    Zeros,
}

pub(super) async fn xfs(lab: &mut VmLab, is_preallocated: bool) -> Result<()> {
    let lost = lost_writes(lab, FileSystem::Xfs, ALL_DISKS, is_preallocated).await?;
    ensure!(lost.is_empty(), "lost in a power cut: {lost:?}");
    Ok(())
}

/// btrfs keeps everything but zeroed ranges: see docs/limits.md.
pub(super) async fn btrfs(lab: &mut VmLab, caches: &[Cache]) -> Result<()> {
    let lost = lost_writes(lab, FileSystem::Btrfs, caches, false).await?;
    println!("vm: btrfs lost {lost:?}");
    ensure!(lost.iter().all(|(_, write)| *write == Write::Zeros), "lost in a power cut: {lost:?}");
    Ok(())
}

/// Tries each kind of write with each cache, and returns those whose data was not there after the power cut.
async fn lost_writes(
    lab: &VmLab,
    file_system: FileSystem,
    caches: &[Cache],
    is_preallocated: bool,
) -> Result<Vec<(Cache, Write)>> {
    let writes = [Write::First, Write::Over, Write::AfterSnapshot, Write::Zeros];
    let trials: Vec<_> = caches.iter().flat_map(|cache| writes.map(|write| (*cache, write))).collect();
    let disk = PoolDisk::insert(lab, file_system, caches[0]).await?;
    configure(lab, "").await?;
    let parameters =
        [&FAST_RECONNECT[..], is_preallocated.then_some(("preallocated", "true")).as_slice()].concat();
    let mut volume = Volume::create(lab, "power-cuts", Kind::Block, &parameters).await?;
    volume.bring(lab, NODE).await?;
    let (controller, node, device) = (lab.controller()?, lab.guest(NODE)?, volume.data());
    let cache = node
        .run(&["cat", &format!("/sys/block/{}/queue/write_cache", volume.device(lab, NODE).await?)])
        .await?;
    ensure!((cache == "write through") == (file_system == FileSystem::Xfs), "the node's cache is {cache}");
    let (mut lost, mut snapshots) = (Vec::new(), Vec::new());
    for (index, &(cache, write)) in trials.iter().enumerate() {
        if write == Write::AfterSnapshot {
            let name = format!("power-cut-{index}");
            snapshots.push(retry("snapshot", || controller.snapshot(&name, &volume.id)).await?.snapshot_id);
        }
        // Each cache has its own place on the volume.
        let place = index / writes.len();
        node.sh(&script(write, &device, place)).await?;
        disk.cut_power(trials.get(index + 1).map_or(cache, |(next, _)| *next)).await?;
        let compare = format!(
            "dd if={device} of=/tmp/read bs={}k skip={place} count=1 iflag=direct; cmp /tmp/read /tmp/written || true",
            4 * BLOCKS
        );
        if !node.sh(&compare).await?.is_empty() {
            lost.push((cache, write));
        }
    }
    for snapshot in &snapshots {
        retry("delete the snapshot", || controller.delete_snapshot(snapshot)).await?;
    }
    volume.take(lab, NODE).await?;
    volume.delete(lab).await?;
    disk.remove().await?;
    configure(lab, "").await?;
    Ok(lost)
}

/// Writes to the device, and leaves the same data in `/tmp/written`.
fn script(write: Write, device: &str, place: usize) -> String {
    let (bytes, first_block) = (4096 * BLOCKS, place * BLOCKS);
    match write {
        Write::First | Write::Over | Write::AfterSnapshot => format!(
            "head -c {bytes} /dev/urandom >/tmp/written; dd if=/tmp/written of={device} bs=4k seek={first_block} oflag=direct"
        ),
        Write::Zeros => format!(
            "head -c {bytes} /dev/zero >/tmp/written; /usr/sbin/blkdiscard --zeroout -o {} -l {bytes} {device}",
            place * bytes
        ),
    }
}
