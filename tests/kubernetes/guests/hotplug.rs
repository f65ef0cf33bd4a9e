//! A guest that writes to a hotplugged disk gets two more at once, and loses them again, without a pause or an error. That is done
//! with block volumes, with which the guest also migrates, and with images in file systems.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::json;

use super::data_volumes::{blank_block, blank_file, create};
use super::vm::{ROOT, Vm};
use crate::cluster::{Cluster, elapsed_since};
use crate::kubevirt;

const DISKS: [&str; 3] = ["disk-1", "disk-2", "disk-3"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mode {
    Block,
    Filesystem,
}

pub(super) async fn run(cluster: &Cluster, mode: Mode) -> Result<()> {
    create(cluster, &DISKS.map(if mode == Mode::Block { blank_block } else { blank_file }))?;
    let vm = Vm::create(cluster).await?;
    let (first, pair) = DISKS.split_at(1);
    let (all, remaining) = ([&[ROOT], &DISKS[..]].concat(), [ROOT, DISKS[0]]);
    plug(cluster, &vm, first).await?;
    vm.write(&remaining).await?;
    plug(cluster, &vm, pair).await?;
    vm.write(pair).await?;
    vm.verify(&all).await?;
    if mode == Mode::Block {
        vm.migrate(async || Ok(())).await?;
        vm.verify(&all).await?;
    }

    let written = vm.progress(pair).await?;
    vm.records("stop", pair).await?;
    unplug(cluster, &vm, pair).await?;
    plug(cluster, &vm, pair).await?;
    vm.check(pair, &written).await?;
    vm.verify(&remaining).await
}

async fn plug(cluster: &Cluster, vm: &Vm<'_>, disks: &[&str]) -> Result<()> {
    let begun = Instant::now();
    try_join_all(disks.iter().map(async |name| {
        let volume = json!({"name": name, "disk": {"serial": name, "disk": {"bus": "scsi"}},
                            "volumeSource": {"dataVolume": {"name": name, "hotpluggable": true}}});
        vm.request("addvolume", &volume).await
    }))
    .await?;
    cluster
        .eventually_slowly(&format!("the guest has {disks:?}"), async || {
            vm.records("path", disks).await?;
            // Until then, KubeVirt can still take the pod of a disk away.
            let pods = kubevirt::attachment_pods(cluster).await?.len();
            ensure!(pods == 1, "{pods} attachment pods");
            Ok(())
        })
        .await?;
    cluster.print(&format!("the guest has {disks:?} after {}", elapsed_since(begun)));
    Ok(())
}

async fn unplug(cluster: &Cluster, vm: &Vm<'_>, disks: &[&str]) -> Result<()> {
    let (begun, node) = (Instant::now(), vm.node().await?);
    try_join_all(disks.iter().map(async |name| vm.request("removevolume", &json!({"name": name})).await))
        .await?;
    for disk in disks {
        let volume = cluster.in_namespace(&["get", "pvc", disk, "--output=jsonpath={.spec.volumeName}"])?;
        cluster.detached(&volume, &node).await?;
        let left = vm.sh(&format!("records path {disk} >/dev/null 2>&1 && echo there || true")).await?;
        ensure!(left.is_empty(), "{disk} is detached, but the guest still has it");
    }
    cluster.print(&format!("{disks:?} are unplugged and detached after {}", elapsed_since(begun)));
    Ok(())
}
