//! The server's disk holds one write, and the node then writes that block again. The disk is simulated
//! (`tests/vm-agent/holding_disk.rs`); NVMe/TCP and XFS are real. Both nodes, and so both kernels, do this at once.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tests::ctl::ctl_ok;
use tests::requests::eventually_within;
use tests::vm::{Guest, NODES, NodeOptions, VmLab};
use tokio::time::sleep;

use super::outage::FAST_RECONNECT;
use super::server::configure;
use crate::pool_disk::PoolDisk;
use crate::volume::{Kind, Volume};
use crate::writer::PROGRESS_MS;

/// Four times the kernel's default timeout.
const HELD_FOR: Duration = Duration::from_secs(120);
const NO_BARRIER: &str = "reconnect_barrier = false";
const NEWER: &str = "newer";
/// `put TEXT` writes the first block of the device `$0`.
const PUT: &str = r#"put() { echo "$1" | dd of="$0" bs=4k count=1 conv=sync oflag=direct status=none; }"#;
const TIMEOUTS: &str = "/sys/class/nvme/nvme*/nvme*n*/queue/io_timeout";

/// A volume on a node, whose first block is written twice.
struct Block {
    volume: Volume,
    node: &'static str,
    guest: Guest,
    server: Guest,
}

impl Block {
    async fn on_each_node(lab: &VmLab, name: &str) -> Result<Vec<Self>> {
        let mut blocks = Vec::new();
        for node in NODES {
            let mut volume =
                Volume::create(lab, &format!("{name}-{node}"), Kind::Block, &FAST_RECONNECT).await?;
            volume.bring(lab, node).await?;
            let guest = lab.guest(node)?;
            // XFS lets only overwrites pass each other.
            guest.run(&["sh", "-euc", &format!("{PUT}; put first"), &volume.data()]).await?;
            blocks.push(Self { volume, node, guest, server: lab.target() });
        }
        Ok(blocks)
    }

    /// Returns when the disk holds the older write. The newer one follows as soon as the node has an answer to that.
    async fn write_twice(&self) -> Result<()> {
        let id = &self.volume.id;
        let script = format!("{PUT}; put 'hold {id}'; put {NEWER}");
        self.guest.spawn(id, &["sh", "-euc", &script, &self.volume.data()]).await?;
        wait_for(&self.server, &format!("test -e /tmp/held-{id}")).await
    }

    async fn expect_written(&self) -> Result<()> {
        let how = self.guest.wait_for_end(&self.volume.id).await?;
        ensure!(how == "exit status: 0", "{}: {how}: {}", self.node, self.guest.log(&self.volume.id).await?);
        Ok(())
    }

    /// Lets the older write land, and returns the block's text once both writes have ended.
    async fn release(&self) -> Result<String> {
        self.server.sh(&format!("rm /tmp/held-{}", self.volume.id)).await?;
        wait_for(&self.server, &format!("test -e /tmp/landed-{}", self.volume.id)).await?;
        self.expect_written().await?;
        first_line(&self.guest, &self.volume.data()).await
    }

    /// Detaches the volume, after which nothing can land. Returns the block's text on the disk.
    async fn finish(mut self, lab: &VmLab) -> Result<String> {
        self.volume.take(lab, self.node).await?;
        let text = first_line(&self.server, &self.volume.file()).await?;
        self.volume.delete(lab).await.map(|()| text)
    }
}

async fn first_line(guest: &Guest, path: &str) -> Result<String> {
    guest.sh(&format!("dd if={path} bs=4k count=1 iflag=direct status=none | head -n 1")).await
}

async fn wait_for(guest: &Guest, script: &str) -> Result<()> {
    guest.eventually(script, PROGRESS_MS, async || guest.sh(script).await).await.map(drop)
}

/// Releases all writes. Fails unless each block has the newer data at once, and for good.
async fn expect_newer(lab: &VmLab, blocks: Vec<Block>) -> Result<()> {
    let mut found = Vec::new();
    for block in &blocks {
        found.push((block.node, block.release().await?));
    }
    for block in blocks {
        found.push((block.node, block.finish(lab).await?));
    }
    ensure!(found.iter().all(|(_, text)| text == NEWER), "a late write has landed: {found:?}");
    Ok(())
}

/// The connection lives. There is no barrier, as on RouterOS and older servers, so this rests on the node alone.
pub(super) async fn slow_disk(lab: &mut VmLab) -> Result<()> {
    let disk = PoolDisk::insert_holding(lab).await?;
    configure(lab, NO_BARRIER).await?;
    let blocks = Block::on_each_node(lab, "slow").await?;
    // Simulates an upgrade of one plugin while its volume is in use.
    let upgraded = lab.guest(NODES[1])?;
    let as_staged_before =
        format!("kill -STOP $(pidof rds-csi); for file in {TIMEOUTS}; do echo 30000 >$file; done");
    upgraded.sh(&as_staged_before).await?;
    lab.restart_node(NODES[1], &NodeOptions::default()).await?;
    wait_for(&upgraded, &format!("! grep -x 30000 {TIMEOUTS}")).await?;

    for block in &blocks {
        block.write_twice().await?;
    }
    sleep(HELD_FOR).await;
    let outcome = expect_newer(lab, blocks).await;
    configure(lab, "").await?;
    disk.remove().await.and(outcome)
}

/// Returns when each node has lost its connection while the disk held a write, and can reach the server again.
async fn hold_and_lose_links(blocks: &[Block]) -> Result<()> {
    for block in blocks {
        block.write_twice().await?;
        block.guest.sh("dmesg -c >/dev/null; ip link set eth1 down").await?;
    }
    for block in blocks {
        wait_for(&block.guest, "grep -x connecting /sys/class/nvme/*/state").await?;
        block.guest.sh("ip link set eth1 up").await?;
    }
    Ok(())
}

/// Without the barrier the older write wins, which also shows that this case can see that.
pub(super) async fn lost_link(lab: &mut VmLab) -> Result<()> {
    let (disk, server) = (PoolDisk::insert_holding(lab).await?, lab.target());
    // The end of the old connection waits for the disk, for longer on a busy host.
    server.sh("echo 0 >/proc/sys/kernel/hung_task_timeout_secs").await?;
    configure(lab, NO_BARRIER).await?;
    let blocks = Block::on_each_node(lab, "open").await?;
    hold_and_lose_links(&blocks).await?;
    for block in blocks {
        block.expect_written().await?;
        let found = block.release().await?;
        ensure!(found.starts_with("hold"), "{}: without the barrier, the block has {found:?}", block.node);
        block.finish(lab).await?;
    }

    configure(lab, "").await?;
    let blocks = Block::on_each_node(lab, "barred").await?;
    // As a reload of the server's firewall does.
    server.sh("nft flush ruleset").await?;
    wait_for(&server, "nft list tables | grep barrier").await?;
    hold_and_lose_links(&blocks).await?;
    for block in &blocks {
        // 385 is "controller busy". A node that took it as final would not try a second time.
        wait_for(&block.guest, "test $(dmesg | grep -c 'failed to connect queue: 0 ret=385') -ge 3").await?;
    }
    expect_newer(lab, blocks).await?;
    server.sh("echo 120 >/proc/sys/kernel/hung_task_timeout_secs").await?;
    disk.remove().await
}

/// Drops all packets, for good, of each connection to the server that carries a block with the text `lose`.
const LOSE_QUEUES: &str = "nft 'add table ip lossy; add set ip lossy queues { type ipv4_addr . inet_service; flags dynamic; }
    add chain ip lossy in { type filter hook input priority -10; }; add chain ip lossy out { type filter hook output priority -10; }
    add rule ip lossy in tcp dport 4420 @ih,576,32 0x6c6f7365 add @queues { ip saddr . tcp sport }
    add rule ip lossy in ip saddr . tcp sport @queues drop; add rule ip lossy out ip daddr . tcp dport @queues drop'";

/// Commands time out while keep-alives are answered: on one volume of each node the disk holds a write, and on another the
/// packets of the I/O queue are lost. The second heals by itself, and the first gets no late write.
pub(super) async fn lost_queue(lab: &mut VmLab) -> Result<()> {
    let disk = PoolDisk::insert_holding(lab).await?;
    let server = lab.target();
    let held = Block::on_each_node(lab, "held").await?;
    let lost = Block::on_each_node(lab, "lost").await?;
    let machines = Vec::from_iter(held.iter().map(|block| block.guest.clone()).chain([server.clone()]));
    for machine in &machines {
        machine.sh("echo 0 >/proc/sys/kernel/hung_task_timeout_secs; dmesg -c >/dev/null").await?;
    }
    server.sh(LOSE_QUEUES).await?;
    let begun = Instant::now();
    for (held, lost) in held.iter().zip(&lost) {
        held.write_twice().await?;
        let script = format!("{PUT}; put lose; put {NEWER}");
        lost.guest.spawn(&lost.volume.id, &["sh", "-euc", &script, &lost.volume.data()]).await?;
    }
    eventually_within(PROGRESS_MS, "the status names the stalls", async || {
        sleep(Duration::from_secs(2)).await;
        let status = ctl_ok(lab.cluster(), &["status"]).await?;
        let names_all = held.iter().chain(&lost).all(|block| status.contains(&block.volume.id));
        ensure!(status.contains("io_stalled") && names_all, "{status}");
        Ok(())
    })
    .await?;
    // The next connections may carry the block.
    server
        .sh("nft 'flush chain ip lossy in; add rule ip lossy in ip saddr . tcp sport @queues drop'")
        .await?;
    for block in &lost {
        let has_ended = async || block.guest.ended(&block.volume.id).await?.context("it still writes");
        block.guest.eventually("the writes end", PROGRESS_MS, has_ended).await?;
        block.expect_written().await?;
        println!("vm: {} wrote again {:.0?} after it lost a queue", block.node, begun.elapsed());
    }
    for block in &held {
        wait_for(&block.guest, "grep -x connecting /sys/class/nvme/*/state").await?;
    }
    expect_newer(lab, held).await?;
    server.sh("nft delete table ip lossy").await?;
    for block in lost {
        ensure!(block.finish(lab).await? == NEWER, "a write is missing");
    }
    for machine in &machines {
        machine.sh("echo 120 >/proc/sys/kernel/hung_task_timeout_secs").await?;
    }
    disk.remove().await
}
