//! Power cuts during a publish, and right after a node's write has completed. The node sends no flush, and no FUA.

use anyhow::{Result, ensure};
use tests::vm::nbd::Cache;
use tests::vm::{Guest, NODES, POOL, VmLab};

use super::outage::FAST_RECONNECT;
use super::server::configure;
use crate::pool_disk::{FileSystem, PoolDisk};
use crate::volume::{Kind, Volume, retry};
use crate::writer::PROGRESS_MS;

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

pub(super) async fn encrypted(lab: &mut VmLab) -> Result<()> {
    let lost = lost_writes(lab, FileSystem::EncryptedXfs, ALL_DISKS, false).await?;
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

/// The power is cut after each request that the disk gets for a node's first attachment. A publish that was answered needs no
/// repetition, and any other one can be repeated.
pub(super) async fn during_a_publish(lab: &mut VmLab) -> Result<()> {
    let disk = PoolDisk::insert(lab, FileSystem::Xfs, ALL_DISKS[0]).await?;
    configure(lab, "").await?;
    let mut volume = Volume::create(lab, "cut-publish", Kind::Block, &FAST_RECONNECT).await?;
    let (server, node, device) = (lab.target(), lab.guest(NODE)?, volume.data());
    volume.bring(lab, NODE).await?;
    node.sh(&script(Write::First, &device, 0)).await?;
    volume.take(lab, NODE).await?;
    let has_no_host = async || server.sh(&format!("test -z \"$(ls {POOL}/.rds-csi/hosts)\"")).await;
    let await_no_key = async || server.eventually("the node's key is gone", PROGRESS_MS, &has_no_host).await;
    for &cache in ALL_DISKS {
        // This cut only changes the cache, and must not undo the key's removal. The server's process outlives a simulated cut, and
        // only a new process looks for keys that are left.
        await_no_key().await?;
        server.run(&["sync"]).await?;
        disk.cut_power(cache).await?;
        for requests in 0.. {
            await_no_key().await?;
            disk.fail_after("\"generation\"", requests).await?;
            let is_answered = volume.try_attach(lab, NODE).await?.is_ok();
            ensure!(!is_answered || requests > 0, "the disk has not failed");
            disk.cut_power(cache).await?;
            let exports = server.run(&["ls", "/sys/kernel/config/nvmet/subsystems"]).await?;
            ensure!(!is_answered || exports.contains(&volume.id), "{cache:?} has lost an answered publish");
            volume.bring(lab, NODE).await?;
            ensure!(
                has_written(&node, &device, 0, BLOCKS).await?,
                "other data after {requests} requests to {cache:?}"
            );
            volume.take(lab, NODE).await?;
            if is_answered {
                println!("vm: a publish needs {requests} requests to the disk {}", cache.name());
                break;
            }
        }
    }
    volume.delete(lab).await?;
    disk.remove().await?;
    configure(lab, "").await
}

/// A limit of the kernel's target with buffered I/O, which only btrfs gets: see docs/limits.md.
pub(super) async fn partly_cached_read(lab: &mut VmLab) -> Result<()> {
    let disk = PoolDisk::insert(lab, FileSystem::Btrfs, Cache::None).await?;
    configure(lab, "").await?;
    let mut volume = Volume::create(lab, "partly-cached", Kind::Block, &FAST_RECONNECT).await?;
    volume.bring(lab, NODE).await?;
    let (node, device) = (lab.guest(NODE)?, volume.data());
    node.sh(&script(Write::First, &device, 0)).await?;
    // Afterwards the server's cache has only the first block.
    lab.target().sh("echo 1 >/proc/sys/vm/drop_caches").await?;
    node.sh(&format!("dd if=/tmp/written of={device} bs=4k count=1 oflag=direct")).await?;
    let whole = has_written(&node, &device, 0, BLOCKS).await;
    println!("vm: a partly cached read on btrfs: {whole:?}");
    ensure!(!matches!(whole, Ok(false)), "the read has returned other data");
    ensure!(has_written(&node, &device, 0, 1).await?, "reads of single blocks have returned other data");
    volume.take(lab, NODE).await?;
    volume.delete(lab).await?;
    disk.remove().await?;
    configure(lab, "").await
}

/// Whether reads of so many blocks each return what [`script`] has last written.
async fn has_written(node: &Guest, device: &str, place: usize, blocks: usize) -> Result<bool> {
    let (kib, count) = (4 * blocks, BLOCKS / blocks);
    let read =
        format!("dd if={device} of=/tmp/read bs={kib}k skip={} count={count} iflag=direct", place * count);
    Ok(node.sh(&format!("{read}; cmp /tmp/read /tmp/written || true")).await?.is_empty())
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
    volume.await_preallocation(&lab.target()).await?;
    volume.bring(lab, NODE).await?;
    let (controller, node, device) = (lab.controller()?, lab.guest(NODE)?, volume.data());
    let cache = node
        .run(&["cat", &format!("/sys/block/{}/queue/write_cache", volume.device(lab, NODE).await?)])
        .await?;
    ensure!((cache == "write through") == (file_system != FileSystem::Btrfs), "the node's cache is {cache}");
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
        // See `partly_cached_read`.
        let blocks = if file_system == FileSystem::Btrfs { 1 } else { BLOCKS };
        if !has_written(&node, &device, place, blocks).await? {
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
