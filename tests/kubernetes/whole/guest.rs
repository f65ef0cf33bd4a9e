//! A QEMU guest in a launcher's pod migrates live, and the leader is killed twice meanwhile. The guest sees no error, and the
//! volume has every write that the guest saw complete.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::vm::firmware;

use super::load;
use crate::cluster::kubevirt;
use crate::cluster::{Cluster, PAUSE, path};
use crate::driver::objects;

const VM: &str = "vm";
pub(super) const DISK: &str = "vm-disk";
const REPORT: &str = "/dev/shm/report";
const MONITOR_PORT: u16 = 4444;
const MIGRATION_PORT: u16 = 49_152;

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&objects::disk(DISK)).await?;
    let home = kubevirt::start_vm(cluster, VM, DISK).await?;
    let source = Qemu::start(cluster, VM, &home, "").await?;
    source.progress("").await.context("after the boot")?;

    let leader = cluster.leader().await?;
    kubevirt::start_migration(cluster, VM).await?;
    leader.kill()?;
    let away = kubevirt::copy_guest(cluster, VM).await?;
    let target = Qemu::start(cluster, VM, &away, &format!("-incoming tcp:0.0.0.0:{MIGRATION_PORT}")).await?;
    source.progress("").await.context("with the disk on two nodes")?;

    let leader = cluster.leader().await?;
    source.ask("migrate-set-parameters", json!({"downtime-limit": 5_000})).await?;
    source.ask("migrate", json!({"uri": format!("tcp:{}:{MIGRATION_PORT}", target.address)})).await?;
    leader.kill()?;
    source.migrated().await?;
    target.migrated().await?;
    let before = source.report().await?;
    kubevirt::switch_to_target(cluster, VM).await?;
    kubevirt::end_launcher(cluster, &source.pod)?;
    cluster.detached(&volume, &home).await?;
    let counts = target.progress(&before).await.context("after the migration")?;
    cluster.print(&format!("the guest has moved from {home} to {away} without an error"));

    kubevirt::delete_vm(cluster, VM).await?;
    cluster.all_detached().await?;
    load::check(cluster, &home, &[(DISK, "/dev/disk")], &counts)
}

/// QEMU in a launcher's pod, as the pod's user.
pub(super) struct Qemu<'a> {
    cluster: &'a Cluster,
    pod: String,
    address: IpAddr,
}

impl<'a> Qemu<'a> {
    pub(super) async fn start(cluster: &'a Cluster, vm: &str, node: &str, options: &str) -> Result<Self> {
        let pod = kubevirt::launcher(cluster, vm, node).await?;
        let found = cluster.api.get(&format!("{}/{pod}", path("pods"))).await?;
        let address = found["status"]["podIP"].as_str().context("a pod without an address")?.parse()?;
        let command = firmware::command(&format!("/dev/{DISK}"), REPORT);
        cluster.execute(
            &pod,
            &format!("{command} -qmp tcp:0.0.0.0:{MONITOR_PORT},server=on,wait=off -daemonize {options}"),
        )?;
        Ok(Self { cluster, pod, address })
    }

    async fn ask(&self, command: &str, arguments: Value) -> Result<Value> {
        firmware::ask(SocketAddr::new(self.address, MONITOR_PORT), command, arguments).await
    }

    async fn migrated(&self) -> Result<()> {
        self.cluster
            .eventually(&format!("the migration is completed in {}", self.pod), async || {
                let migration = self.ask("query-migrate", json!({})).await?;
                ensure!(migration["status"] == "completed", "{migration}");
                Ok(())
            })
            .await
    }

    async fn report(&self) -> Result<String> {
        self.cluster.read_in(&self.pod, &format!("cat {REPORT}")).await
    }

    /// Waits for more writes, and returns their number with those that the guest has reported `before` it came here.
    pub(super) async fn progress(&self, before: &str) -> Result<Vec<u64>> {
        self.cluster
            .progress(PAUSE, async || {
                let count = firmware::completed_writes(&format!("{before}{}", self.report().await?))?;
                Ok(vec![u64::try_from(count)?])
            })
            .await
    }
}
