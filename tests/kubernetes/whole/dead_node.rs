//! A node loses its power while a pod writes. After the taint of docs/troubleshooting.md the server cuts it off, and the other node
//! finds each acknowledged write. The node then boots, and can use the volume again.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::load::{self, Place, Writer};
use super::{System, node};
use crate::cluster::{Cluster, VIRTUAL_NODES, elapsed_since};
use crate::driver::objects;

const PLACES: [Place; 1] = [("data", "/data")];
pub(crate) const TAINT: &str = "node.kubernetes.io/out-of-service";

pub(super) async fn run(cluster: &Cluster, system: &mut System) -> Result<()> {
    let [dead, alive] = VIRTUAL_NODES;
    let volume =
        cluster.claim(&objects::claim(PLACES[0].0, "rds-ext4", "ReadWriteOnce", "Filesystem")).await?;
    let writer = Writer { name: "victim", places: &PLACES };
    writer.start(cluster, dead)?;
    let acknowledged = writer.progress(cluster).await?;
    let exports = "ls /sys/kernel/config/nvmet/subsystems";
    let export = system.server.sh(exports).await?;
    ensure!(export.lines().count() == 1, "exports: {export}");

    let begun = Instant::now();
    system.nodes[0].cut_power()?;
    cluster.kubectl(&["taint", "node", dead, &format!("{TAINT}=nodeshutdown:NoExecute")])?;
    cluster.detached(&volume, dead).await?;
    ensure!(!system.server.sh(exports).await?.contains(export.trim()), "the server still exports {export}");
    cluster.print(&format!("{dead} is cut off {} after it lost its power", elapsed_since(begun)));
    load::check(cluster, alive, &PLACES, &acknowledged)?;

    system.nodes[0].boot().await?;
    node::wait_until_ready(cluster, dead).await?;
    cluster.kubectl(&["taint", "node", dead, &format!("{TAINT}-")])?;
    cluster.all_ready()?;
    load::check(cluster, dead, &PLACES, &acknowledged)
}
