//! A noisy and a quiet writer share a modelled disk of 32 writes a second (`tests/vm-agent/holding_disk.rs`). It is that slow so
//! that the emulated processor is not the limit. NVMe/TCP and the cgroups are real.

use std::ops::RangeInclusive;

use anyhow::{Result, bail, ensure};
use tests::vm::{Guest, NODES, NodeOptions, VmLab};

use super::outage::FAST_RECONNECT;
use crate::pool_disk::PoolDisk;
use crate::volume::{Kind, Volume, retry};
use crate::writer::PROGRESS_MS;

const NODE: &str = NODES[0];
const PODS: &str = "/sys/fs/cgroup/kubepods";
const PREPARE: &str = "[ -e /sys/fs/cgroup/cgroup.procs ] || mount -t cgroup2 none /sys/fs/cgroup
    cd /sys/fs/cgroup; mkdir -p kubepods/writers
    echo +io >cgroup.subtree_control; echo +io >kubepods/cgroup.subtree_control
    yes slowish | head -c 2097152 >/tmp/slowish";
/// Of a write of 8 KiB.
const SECTORS: f64 = 16.0;
/// A quarter of the disk.
const LIMIT: [(&str, &str); 1] = [("writeBytesPerSecond", "64Ki")];
/// In writes a second.
const WITHIN_5_PERCENT: RangeInclusive<f64> = 7.6..=8.4;
const QUIET_SHARE: f64 = 0.7;
const WINDOW_SECONDS: u32 = 10;
/// A stall of the emulator spoils a measurement.
const MAX_WINDOWS: usize = 3;

struct Writers {
    guest: Guest,
    /// The `stat` files of the noisy and of the quiet volume.
    counters: String,
}

impl Writers {
    /// Each `part` of a volume has a writer with one request in flight.
    async fn start(&self, volume: &Volume, part: u32) -> Result<()> {
        let write = format!("of={} oflag=direct conv=notrunc status=none", volume.data());
        // A first write would also wait for the pool's journal.
        self.guest.sh(&format!("dd if=/dev/zero bs=2M count=1 seek={part} {write}")).await?;
        let seek = part * 256;
        let script = format!(
            "echo $$ >{PODS}/writers/cgroup.procs; while :; do dd if=/tmp/slowish bs=8k seek={seek} {write}; done"
        );
        self.guest.spawn(&format!("{}-{part}", volume.id), &["sh", "-euc", &script]).await
    }

    /// The writes a second of the noisy and of the quiet volume, by the node's clock.
    async fn rates(&self, when: &str) -> Result<(f64, f64)> {
        let sample = format!("awk '{{ print (NR == 1 ? $1 : $7) }}' /proc/uptime {}", self.counters);
        let printed = self.guest.sh(&format!("sleep 1; {sample}; sleep {WINDOW_SECONDS}; {sample}")).await?;
        let numbers = printed.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        ensure!(numbers.len() == 6, "{printed}");
        let rate = |at: usize| (numbers[at + 3] - numbers[at]) / SECTORS / (numbers[3] - numbers[0]);
        println!(
            "vm: {when}: the noisy volume has {:.2} writes a second, the quiet one {:.2}",
            rate(1),
            rate(2)
        );
        Ok((rate(1), rate(2)))
    }

    /// Returns the quiet volume's rate.
    async fn expect_rates(
        &self,
        when: &str,
        of_noisy: RangeInclusive<f64>,
        least_of_quiet: f64,
    ) -> Result<f64> {
        for _ in 0..MAX_WINDOWS {
            let (noisy, quiet) = self.rates(when).await?;
            if of_noisy.contains(&noisy) && quiet >= least_of_quiet {
                return Ok(quiet);
            }
        }
        bail!("{when}: expected {of_noisy:?} and at least {least_of_quiet:.2} writes a second")
    }

    async fn wait_for(&self, script: &str) -> Result<()> {
        self.guest.eventually(script, PROGRESS_MS, async || self.guest.sh(script).await).await.map(drop)
    }
}

pub(super) async fn protect_a_neighbour(lab: &mut VmLab) -> Result<()> {
    let disk = PoolDisk::insert_holding(lab).await?;
    let mut writers = Writers { guest: lab.guest(NODE)?, counters: String::new() };
    writers.guest.sh(PREPARE).await?;
    let mut volumes = Vec::new();
    for name in ["noisy", "quiet"] {
        let mut volume = Volume::create(lab, name, Kind::Block, &FAST_RECONNECT).await?;
        volume.bring(lab, NODE).await?;
        // Older kernels count only on the device's path.
        writers.counters +=
            &format!(" /sys/block/{}/stat", volume.device(lab, NODE).await?.replace("n1", "c*n1"));
        volumes.push(volume);
    }
    let measured = measure(lab, &writers, &volumes[0], &volumes[1]).await;
    writers
        .wait_for(&format!("echo 1 >{PODS}/writers/cgroup.kill; rmdir {PODS}/writers; rm /tmp/slowish"))
        .await?;
    for mut volume in volumes {
        volume.take(lab, NODE).await?;
        volume.delete(lab).await?;
    }
    // The next volume gets the same device number.
    writers.wait_for(&format!("! grep . {PODS}/io.max")).await?;
    disk.remove().await?;
    measured
}

async fn measure(lab: &mut VmLab, writers: &Writers, noisy: &Volume, quiet: &Volume) -> Result<()> {
    writers.start(quiet, 0).await?;
    let (_, alone) = writers.rates("alone").await?;
    writers.start(noisy, 0).await?;
    writers.start(noisy, 1).await?;
    let (_, crowded) = writers.rates("without a limit").await?;
    ensure!(crowded < QUIET_SHARE * alone, "the disk is not the bottleneck");

    let controller = lab.controller()?;
    retry("modify", || controller.modify(&noisy.id, &LIMIT)).await?;
    writers.wait_for(&format!("grep wbps=65536 {PODS}/io.max")).await?;
    let protected = writers.expect_rates("with the limit", WITHIN_5_PERCENT, QUIET_SHARE * alone).await?;
    let (without, with) = (crowded / alone, protected / alone);
    println!(
        "vm: the quiet volume has {without:.2} of its rate alone without the limit, and {with:.2} with it"
    );

    writers.guest.sh("ip link set eth1 down").await?;
    let lost = writers.wait_for("! grep live /sys/class/nvme/*/state").await;
    writers.guest.sh("ip link set eth1 up").await?;
    lost?;
    lab.restart_node(NODE, &NodeOptions::default()).await?;
    writers.wait_for("! grep -v live /sys/class/nvme/*/state").await?;
    writers.expect_rates("after a reconnect and a restart of the plugin", WITHIN_5_PERCENT, 0.0).await?;

    let of_operations = [("writeBytesPerSecond", "unlimited"), ("writeIops", "10")];
    retry("modify", || controller.modify(&noisy.id, &of_operations)).await?;
    writers.wait_for(&format!("grep 'wbps=max.*wiops=10' {PODS}/io.max")).await?;
    // The kernel rounds down to whole operations in each slice of time.
    writers.expect_rates("with 10 writes a second", 7.5..=10.5, 0.0).await.map(drop)
}
