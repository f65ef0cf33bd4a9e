//! A guest that writes to a hotplugged disk gets two more at once, and loses them again, without a pause or an error. That is done
//! with block volumes, and with images in file systems.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::data_volumes::{blank_block, blank_file, create};
use super::site::other_than;
use super::vm::{Changes, ROOT, Vm};
use crate::cluster::kubevirt;
use crate::cluster::{Cluster, WAIT, elapsed_since};
use crate::driver::objects;

const LIMITED_CLASS: &str = "rds-limited";
/// At the limit of 1 MiB a second.
const TIMED_MIB: u64 = 8;

pub(super) async fn files(cluster: &Cluster) -> Result<()> {
    const DISKS: [&str; 3] = ["image-1", "image-2", "image-3"];
    let vm = Vm::writing(cluster).await?;
    create(cluster, &DISKS.map(blank_file))?;
    plug_one_then_two(&vm, DISKS).await?;
    replug(&vm, &DISKS[1..]).await?;
    vm.verify(&[ROOT, DISKS[0]]).await?;
    vm.records("stop", &DISKS[..1]).await?;
    unplug(&vm, &DISKS).await?;
    delete(&vm, &DISKS).await
}

/// The guest also migrates with its disks, of which one has an I/O limit, and gives one to another VM.
pub(super) async fn block(cluster: &Cluster) -> Result<()> {
    const DISKS: [&str; 3] = ["limited", "staying", "leaving"];
    let [limited, staying, leaving] = DISKS;
    let vm = Vm::writing(cluster).await?;
    create(cluster, &[limited_block(cluster, limited)?, blank_block(staying), blank_block(leaving)])?;
    plug_one_then_two(&vm, DISKS).await?;
    expect_limit(&vm, limited, staying).await?;
    vm.migrate().await?;
    vm.verify(&[ROOT, limited, staying, leaving]).await?;
    expect_limit(&vm, limited, staying).await?;

    let written = replug(&vm, &[staying, leaving]).await?;
    hand_over(&vm, leaving, written[1]).await?;
    vm.verify(&[ROOT, limited]).await?;
    vm.records("stop", &[limited]).await?;
    unplug(&vm, &[limited, staying]).await?;
    delete(&vm, &DISKS).await
}

fn limited_block(cluster: &Cluster, name: &str) -> Result<Value> {
    cluster.apply(&[objects::class(LIMITED_CLASS, &json!({"writeBytesPerSecond": "1Mi"}))])?;
    let mut volume = blank_block(name);
    // Only the chart's classes have a StorageProfile with the modes.
    volume["spec"]["storage"] = objects::claim(name, LIMITED_CLASS, "ReadWriteMany", "Block")["spec"].take();
    Ok(volume)
}

/// Leaves a writer on each disk.
async fn plug_one_then_two(vm: &Vm<'_>, disks: [&str; 3]) -> Result<()> {
    for some in [&disks[..1], &disks[1..]] {
        plug(vm, some).await?;
        vm.write(some).await?;
    }
    vm.verify(&[&[ROOT], &disks[..]].concat()).await
}

/// Stops the writers, takes the disks away, and finds their records when they are back. Returns the numbers of records.
async fn replug(vm: &Vm<'_>, disks: &[&str]) -> Result<Vec<u64>> {
    vm.records("stop", disks).await?;
    let written = vm.acknowledged(disks).await?;
    unplug(vm, disks).await?;
    plug(vm, disks).await?;
    vm.check(disks, &written).await?;
    Ok(written)
}

/// The CSI driver of a nested cluster adds a disk to the next VM once the first one no longer lists it. It does not wait for the
/// detachment.
async fn hand_over(vm: &Vm<'_>, disk: &str, written: u64) -> Result<()> {
    let cluster = vm.cluster;
    let node = other_than(&vm.node().await?);
    let next = Vm::create_as(cluster, "next", Changes { node: Some(node), ..Changes::default() }).await?;
    vm.request("removevolume", &json!({"name": disk})).await?;
    let is_unlisted = async || {
        let vmi = kubevirt::vmi_of(cluster, vm.name).await?;
        let mut listed = vmi["status"]["volumeStatus"].as_array().into_iter().flatten();
        ensure!(listed.all(|volume| volume["name"] != disk), "it is listed");
        Ok(())
    };
    cluster.eventually(&format!("{disk} has left the first VM"), is_unlisted).await?;
    plug(&next, &[disk]).await?;
    next.check(&[disk], &[written]).await?;
    next.expect_never_paused()?;
    cluster.print(&format!("{disk} has moved to a VM on {node}"));
    next.delete()
}

async fn expect_limit(vm: &Vm<'_>, limited: &str, unlimited: &str) -> Result<()> {
    let guest = vm.guest().await?;
    let time_of = async |disk: &str| {
        let path = vm.records("path", &[disk]).await?;
        let begun = Instant::now();
        // Far behind the records.
        guest.sh(&format!("dd if=/dev/zero of={path} bs=1M seek=512 count={TIMED_MIB} oflag=direct")).await?;
        anyhow::Ok(begun.elapsed())
    };
    let slow = time_of(limited).await?;
    let fast = time_of(unlimited).await?;
    vm.cluster.print(&format!("{TIMED_MIB} MiB took {slow:.1?} with the limit, and {fast:.1?} without"));
    ensure!(slow >= Duration::from_secs(TIMED_MIB - 1) && slow > fast, "{limited} is not limited");
    Ok(())
}

async fn plug(vm: &Vm<'_>, disks: &[&str]) -> Result<()> {
    let cluster = vm.cluster;
    let (begun, node) = (Instant::now(), vm.node().await?);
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
            let pods = kubevirt::attachment_pods(cluster).await?;
            let pods = pods
                .iter()
                .filter(|pod| pod["spec"]["nodeName"] == node || pod["spec"]["nodeName"].is_null())
                .count();
            ensure!(pods == 1, "{pods} attachment pods");
            Ok(())
        })
        .await?;
    cluster.print(&format!("the guest has {disks:?} after {}", elapsed_since(begun)));
    Ok(())
}

async fn unplug(vm: &Vm<'_>, disks: &[&str]) -> Result<()> {
    let cluster = vm.cluster;
    let (begun, node) = (Instant::now(), vm.node().await?);
    try_join_all(disks.iter().map(async |name| vm.request("removevolume", &json!({"name": name})).await))
        .await?;
    for disk in disks {
        cluster.detached(&cluster.volume_of(disk)?, &node).await?;
        let left = vm.sh(&format!("records path {disk} >/dev/null 2>&1 && echo there || true")).await?;
        ensure!(left.is_empty(), "{disk} is detached, but the guest still has it");
    }
    cluster.print(&format!("{disks:?} are unplugged and detached after {}", elapsed_since(begun)));
    Ok(())
}

async fn delete(vm: &Vm<'_>, disks: &[&str]) -> Result<()> {
    vm.cluster.in_namespace(&[&["delete", "dv", WAIT], disks].concat())?;
    vm.expect_no_stall().await?;
    vm.verify(&[ROOT]).await
}
