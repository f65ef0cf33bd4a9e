//! Runs csi-sanity on the host against a node plugin in a guest. Its paths are created and checked in the
//! guest.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tests::sanity::{self, PathCommands, Sanity};
use tests::tools;
use tests::vm::{Guest, NODES, NodeOptions, VmLab};

use crate::volume::{Kind, Volume};

/// The node's volume limit: low, as csi-sanity creates volumes until it is reached.
const MAX_VOLUMES: u32 = 4;

/// Time limit of one run, which takes 30 to 50 s, and four times as long on a busy host. Together with the plugin's restarts, it
/// is below the limit of a case.
const RUN_LIMIT_S: u64 = 450;

/// Directory of csi-sanity's staging and target paths in the guest.
const PATHS: &str = "/var/lib/kubelet/sanity";

/// Prints the type of a path, as csi-sanity expects it.
const CHECK: &str = r#"
    if [ -d "$0" ]; then echo directory
    elif [ -f "$0" ]; then echo file
    elif [ -e "$0" ]; then echo other
    else echo not_found
    fi"#;

pub(super) async fn with_routeros(lab: &mut VmLab, access_type: &'static str) -> Result<()> {
    run(lab, access_type, false).await
}

pub(super) async fn with_linux(lab: &mut VmLab, access_type: &'static str) -> Result<()> {
    run(lab, access_type, true).await
}

/// Runs csi-sanity for one access type. No traces may remain on the node or the target.
async fn run(lab: &mut VmLab, access_type: &'static str, has_snapshots: bool) -> Result<()> {
    let node = NODES[0];
    let program = tools::csi_sanity()?;
    // csi-sanity asks the node for the plugin's capabilities.
    let settings = format!("max_volumes = {MAX_VOLUMES}\nsnapshots = {has_snapshots}");
    lab.restart_node(node, &NodeOptions { settings, flags: &[] }).await?;
    let guest = lab.guest(node)?;
    guest.run(&["mkdir", "-p", PATHS]).await?;
    // csi-sanity repeats no call, and after the server's boot the leader may still pause between two logins.
    let first = Volume::create(lab, &format!("before-sanity-{access_type}"), Kind::Block, &[]).await?;
    first.delete(lab).await?;
    let before = traces(lab, &guest).await?;
    let directory = tempfile::tempdir().context("cannot create a directory")?;
    let controller = lab.cluster().controllers().into_iter().next().context("there is no controller")?;
    let cluster = lab.cluster();
    let csi = cluster.csi(&controller)?;
    let controller = format!("unix://{}", cluster.csi_socket(&controller).display());
    let advertised = sanity::advertised(&csi, &lab.csi_node(node)?).await?;
    let report = Sanity {
        program,
        node: format!("dns:///{}", lab.csi_address(node)?),
        controller,
        access_type,
        paths: PATHS.into(),
        directory: directory.path().to_owned(),
        pools: None,
        path_commands: Some(path_commands(directory.path(), &tools::vm_agent()?, &guest)?),
        limit_s: RUN_LIMIT_S,
    }
    .run()
    .await?;
    println!(
        "csi-sanity, {access_type} on NVMe/TCP: {} passed, {} failed, skipped: {:?}",
        report.passed.len(),
        report.failed.len(),
        report.skipped
    );
    report.expect_good(&advertised)?;
    let after = traces(lab, &guest).await?;
    ensure!(before == after, "csi-sanity left traces. Before:\n{before}\nAfter:\n{after}");
    lab.restart_node(node, &NodeOptions::default()).await
}

/// The connections, paths and mounts on the node, and the subsystems on the target.
async fn traces(lab: &VmLab, guest: &Guest) -> Result<String> {
    let node =
        guest.sh(&format!("ls /sys/class/nvme; ls {PATHS}; grep {PATHS} /proc/mounts || true")).await?;
    let target = lab.target().sh("ls /sys/kernel/config/nvmet/subsystems").await?;
    Ok(format!("node: {node}\ntarget: {target}"))
}

/// Creates the programs that csi-sanity calls with a path. They run in the guest, through its agent.
fn path_commands(directory: &Path, agent: &Path, guest: &Guest) -> Result<PathCommands> {
    let command = |name: &str, script: &str| -> Result<PathBuf> {
        let path = directory.join(name);
        let command = format!("exec '{}' ask {} sh -euc '{script}' \"$1\"", agent.display(), guest.agent());
        fs::write(&path, format!("#!/bin/sh\n{command}\n"))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(path)
    };
    Ok(PathCommands {
        create: command("create", r#"mkdir "$0"; echo "$0""#)?,
        remove: command("remove", r#"rmdir "$0""#)?,
        check: command("check", CHECK)?,
    })
}
