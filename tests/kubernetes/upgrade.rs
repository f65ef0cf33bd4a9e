//! `helm upgrade` from the released chart and program, with their data, under a running pod.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::disruption::{CLAIM, pod};
use crate::driver;
use crate::images;
use crate::objects;
use crate::program::{run as run_command, tree};

const FENCE: &str = "rds.fenceName=before-the-upgrade";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    let source = cluster.directory.join("released");
    fs::create_dir_all(&source)?;
    let archive = source.join("chart.tar");
    let export = ["archive", images::RELEASED, "deploy/chart", "--output"];
    run_command(Command::new("git").arg("-C").arg(tree()).args(export).arg(&archive))?;
    run_command(
        Command::new("tar").arg("--extract").arg("--directory").arg(&source).arg("--file").arg(archive),
    )?;
    let image = format!("image.tag={}", images::RELEASED);
    cluster.helm_apply_as_released("install", &source.join("deploy/chart"), &[FENCE, &image])?;
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    cluster.start_pod(&pod("upgraded", NODES[0]))?;
    cluster.write_data("upgraded")?;
    cluster.print(&format!("release {} is installed, and a pod uses a volume", images::RELEASED));

    let begun = Instant::now();
    cluster.helm_apply_as_released("upgrade", &driver::chart(), &[FENCE])?;
    cluster.print(&format!("upgraded after {}", elapsed_since(begun)));
    cluster.expect_data("upgraded")?;
    cluster.stop_pod("upgraded").await?;
    cluster.start_pod(&pod("next", NODES[1]))?;
    cluster.expect_data("next")?;
    cluster.print("the pod kept its volume, and the next one on another node has its data");
    cluster.stop_pod("next").await?;
    cluster.delete_claims().await
}
