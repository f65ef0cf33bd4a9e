//! `helm upgrade` from the chart and the program of 0.1.0, with their data, under a running pod.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::cluster::images;
use crate::cluster::program::{run as run_command, tree};
use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver;
use crate::driver::objects;
use crate::volumes::disruption::{CLAIM, pod};

const RELEASED: &str = "bf9d5ca";
const FENCE: &str = "rds.fenceName=before-the-upgrade";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    cluster.import(&[images::of_driver(RELEASED)?])?;
    let chart = released_chart(cluster, RELEASED)?;
    let image = format!("image.tag={RELEASED}");
    cluster.helm_apply_as_released("install", &chart, &[FENCE, &image])?;
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    cluster.start_pod(&pod("upgraded", NODES[0]))?;
    cluster.write_data("upgraded")?;
    cluster.print(&format!("release {RELEASED} is installed, and a pod uses a volume"));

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

/// Extracts the chart of a commit.
pub(crate) fn released_chart(cluster: &Cluster, commit: &str) -> Result<PathBuf> {
    let source = cluster.directory.join(commit);
    fs::create_dir_all(&source)?;
    let archive = source.join("chart.tar");
    let export = ["archive", commit, "deploy/chart", "--output"];
    run_command(Command::new("git").arg("-C").arg(tree()).args(export).arg(&archive))?;
    run_command(
        Command::new("tar").arg("--extract").arg("--directory").arg(&source).arg("--file").arg(archive),
    )?;
    Ok(source.join("deploy/chart"))
}
