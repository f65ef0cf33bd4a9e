//! Runs those parts of `lab/validate-on-hardware.sh` that need a real Linux server. The test is the person at its power cords.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::System;
use crate::cluster::Cluster;
use crate::cluster::images;
use crate::cluster::program::tree;

const PARTS: [&str; 2] = ["server", "power-cut"];

pub(super) async fn run(cluster: &Cluster, system: &mut System) -> Result<()> {
    for part in PARTS {
        let line = format!(
            "{} --yes --server 'ssh root@10.0.0.2' --ctl 'kubectl rds' --class-fs rds-ext4 --image {} {part} 2>&1",
            tree().join("lab/validate-on-hardware.sh").display(),
            images::BUSYBOX,
        );
        let mut script =
            Command::from(cluster.shell_command(&line)?).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(script.stdout.take().context("no output")?).lines();
        let mut printed = String::new();
        while let Some(line) = lines.next_line().await? {
            printed += &format!("{line}\n");
            if line.starts_with("DO  pull the server's power") {
                system.server.cut_power()?;
                system.server.boot().await?;
            } else if line.starts_with("PASS ") || line.starts_with("NOTE ") {
                cluster.print(&line);
            }
        }
        let has_passed = script.wait().await?.success() && printed.contains("\nPASS ");
        ensure!(has_passed && !printed.contains("\nSKIP "), "{printed}");
    }
    Ok(())
}
