//! A node is rebooted without a drain while a pod writes. Neither a new plugin nor a stray signal releases its volumes before.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use tests::vm::DebianMachine;

use super::machines::{ELSEWHERE, NESTED};
use crate::cluster::{Cluster, WAIT};
use crate::driver::objects;
use crate::whole::node;

const PLACES: [(&str, &str); 2] = [("files", "/data"), ("disk", "/dev/disk")];
/// Nothing in the loop is synced, and neither is the last line.
const WRITER: &str =
    "trap 'echo farewell >>/data/log; printf farewell >/dev/disk; exit' TERM; exec 3>/dev/disk
    while :; do date >>/data/log; date >&3; sleep 1 & wait; done";
const GUARDS: &str =
    "systemctl list-units --plain --no-legend --state=running 'rds-csi-shutdown-*' | cut -d ' ' -f 1";
/// Of the time that the same node's reboot takes without a volume.
const LONGEST_RATIO: f64 = 1.5;
/// A unit that does not stop costs 90 s.
const LONGEST_SHUTDOWN: Duration = Duration::from_secs(60);

/// From the command to reboot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reboot {
    off: Duration,
    up: Duration,
}

pub(super) async fn idle(cluster: &Cluster, machine: &mut DebianMachine) -> Result<Reboot> {
    only_guard(cluster, machine, "").await?;
    let took = reboot(cluster, machine).await?;
    cluster.print(&format!("without a volume, {ELSEWHERE} takes {took:.1?}"));
    Ok(took)
}

/// Returns the guard's scope.
pub(super) async fn start_writer(cluster: &Cluster, machine: &DebianMachine) -> Result<String> {
    cluster.claim(&objects::claim("files", "rds-ext4", "ReadWriteOnce", "Filesystem")).await?;
    cluster.claim(&objects::claim("disk", "rds-vm", "ReadWriteOnce", "Block")).await?;
    let mut pod = objects::pod("writer", ELSEWHERE, &PLACES);
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", WRITER]);
    cluster.start_pod(&pod)?;
    only_guard(cluster, machine, "").await
}

/// The plugin has been replaced since `earlier` was its guard.
pub(super) async fn expect_nothing_released(
    cluster: &Cluster,
    machine: &DebianMachine,
    earlier: &str,
) -> Result<()> {
    let guard = only_guard(cluster, machine, earlier).await?;
    machine.sh(&format!("systemctl stop {guard}")).await?;
    only_guard(cluster, machine, &guard).await?;
    let states = machine.sh("cat /sys/class/nvme/*/state").await?;
    ensure!(states == "live\nlive\n", "the connections: {states}");
    let log = cluster.read_in("writer", "sync; cat /data/log").await?;
    ensure!(!log.is_empty() && !log.contains("farewell"), "{log}");
    cluster.print("a new plugin and a stopped guard have released nothing");
    Ok(())
}

pub(super) async fn under_writer(
    cluster: &Cluster,
    machine: &mut DebianMachine,
    server: &DebianMachine,
    idle: Reboot,
) -> Result<()> {
    let took = reboot(cluster, machine).await?;
    let ratio = took.up.div_duration_f64(idle.up);
    cluster.print(&format!("under a writer, it takes {took:.1?}, which is {ratio:.2} times as long"));
    // The bit `needs_recovery` in ext4's superblock.
    let volume = cluster.in_namespace(&["get", "pvc", "files", "--output=jsonpath={.spec.volumeName}"])?;
    let features = server.sh(&format!("od -An -j1120 -N1 -tu1 /srv/rds-csi/volumes/{volume}.img")).await?;
    let features: u8 = features.trim().parse()?;
    ensure!(features != 0 && features & 4 == 0, "the journal was not closed: {features}");
    ensure!(ratio <= LONGEST_RATIO && took.off <= LONGEST_SHUTDOWN, "the reboot took too long");

    cluster.in_namespace(&["delete", "pod", "writer", WAIT])?;
    cluster.start_pod(&objects::pod("reader", NESTED, &PLACES))?;
    let found = cluster.read_in("reader", "tail -n 1 /data/log; head -c 8 /dev/disk").await?;
    ensure!(found == "farewell\nfarewell", "the writer's last words: {found:?}");
    cluster.print("the other node reads what the writer has written at its SIGTERM");
    Ok(())
}

/// Waits until the node has one guard, which is not `earlier`.
async fn only_guard(cluster: &Cluster, machine: &DebianMachine, earlier: &str) -> Result<String> {
    cluster
        .eventually_slowly("the node has one new guard", async || {
            let guards = machine.sh(GUARDS).await?;
            ensure!(guards.lines().count() == 1 && guards.trim() != earlier, "{guards}");
            Ok(guards.trim().to_owned())
        })
        .await
}

async fn reboot(cluster: &Cluster, machine: &mut DebianMachine) -> Result<Reboot> {
    let boot = machine.sh("cat /proc/sys/kernel/random/boot_id").await?;
    // The connection may end before the command's status arrives, and without a packet that says so.
    machine.sh("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot").await?;
    let begun = Instant::now();
    machine.wait_until_off().await?;
    let off = begun.elapsed();
    machine.boot().await?;
    let took = Reboot { off, up: begun.elapsed() };
    cluster
        .eventually_slowly("kubelet reports the new boot", async || {
            let known = cluster.kubectl(&[
                "get",
                "node",
                ELSEWHERE,
                "--output=jsonpath={.status.nodeInfo.bootID}",
            ])?;
            ensure!(known != boot.trim(), "it has the old one");
            Ok(())
        })
        .await?;
    node::wait_until_ready(cluster, ELSEWHERE).await?;
    only_guard(cluster, machine, "").await?;
    cluster.all_ready()?;
    Ok(took)
}
