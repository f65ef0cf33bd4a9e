//! Two bare servers become a mirrored pair by the commands of docs/pair.md. Two pods and a QEMU guest write through the replacement
//! of the ledger and of the SSH key, through a switch-over, and through the automatic takeover after a power cut. The recovery of dead
//! nodes is on, and must not take the nodes' lost connections for a death. A claim that was deleted before all that then comes back,
//! and each acknowledged write is found.
//!
//! It replaces the server and the installation, because the first copy of that server's large disk would take too long.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::vm::{Artifacts, DebianMachine, Role};

use super::System;
use super::guest::{DISK, Qemu};
use super::load::{self, Place, Writer};
use crate::cluster::{Cluster, NAMESPACE, NODES, VIRTUAL_NODES, WAIT};
use crate::cluster::{kubevirt, network};
use crate::driver::objects;

const PAGE: &str = "docs/pair.md";
const VM: &str = "mirrored";
const FILES: Place = ("files", "/files");
const BLOCK: Place = ("block", "/dev/records");
const GUEST: Place = (DISK, "/dev/disk");
const DELETED: Place = ("deleted", "/deleted");
/// One on each of [`VIRTUAL_NODES`].
const WRITERS: [Writer<'static>; 2] =
    [Writer { name: "files-0", places: &[FILES] }, Writer { name: "block-0", places: &[BLOCK] }];
/// At ten records a second, a writer needs more than 40 minutes to fill it.
const CLAIM_SIZE: &str = "128Mi";
/// The pool can promise all four claims, so it need not empty its trash.
const SERVER: Role = Role::ServerWith { disk_mib: 768 };

pub(super) async fn run(cluster: &Cluster, system: &mut System) -> Result<()> {
    uninstall(cluster)?;
    system.server.cut_power()?;
    let servers = system.pair.insert(start_servers(cluster).await?);
    cluster.section(PAGE, "Make a pair", &[])?.run_next()?;
    install(cluster)?;
    primary(cluster, "mirrored", 2).await.context("the first copy")?;

    let in_trash = write_and_delete(cluster).await?;
    let guest = start_load(cluster).await?;
    progress(cluster, &guest).await.context("before the switch-over")?;
    replace_ledger_and_key(cluster).await?;
    progress(cluster, &guest).await.context("with a new ledger")?;
    expect_recovery_on(cluster).await?;
    let before = holders(cluster).await?;

    switch_over(cluster).await.context("the switch-over")?;
    progress(cluster, &guest).await.context("after the switch-over")?;
    take_over(cluster, servers).await.context("the takeover")?;
    let acknowledged = progress(cluster, &guest).await.context("after the takeover")?;
    expect_no_recovery(cluster, &before).await?;

    cluster.in_namespace(&["delete", "statefulsets", "--all", WAIT])?;
    kubevirt::delete_vm(cluster, VM).await?;
    cluster.all_detached().await?;
    expect_in_trash(cluster).await.context("after the takeover")?;
    cluster.print(cluster.shell(&format!("kubectl rds undelete {NAMESPACE}/{}", DELETED.0))?.trim_end());
    load::check(
        cluster,
        VIRTUAL_NODES[1],
        &[FILES, BLOCK, GUEST, DELETED],
        &[acknowledged, in_trash].concat(),
    )
}

/// Also removes the ledgers' volumes, as the ledger would refuse another pool.
fn uninstall(cluster: &Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.in_release(&["delete", "pvc", "--all", WAIT])?;
    cluster.shell("kubectl get pv --output=name | grep /rds-csi-ledger- | xargs kubectl delete")?;
    cluster.print("the driver is uninstalled");
    Ok(())
}

/// Leaves both with the program and the controllers' key, and gives the shell root's login on them.
async fn start_servers(cluster: &Cluster) -> Result<[DebianMachine; 2]> {
    let artifacts = Artifacts::find()?;
    let (first, second) = tokio::try_join!(
        DebianMachine::start(&artifacts, "server-0", SERVER, network::SERVERS[0]),
        DebianMachine::start(&artifacts, "server-1", SERVER, network::SERVERS[1]),
    )?;
    let config = cluster.directory.join("pair_ssh_config");
    let both = [fs::read_to_string(first.ssh_config())?, fs::read_to_string(second.ssh_config())?];
    fs::write(&config, both.concat())?;
    for name in ["ssh", "scp"] {
        cluster.define_command(name, &format!(r#"exec /usr/bin/{name} -F '{}' "$@""#, config.display()))?;
    }
    let servers = [first, second];
    for (server, port) in servers.iter().zip(network::SERVERS) {
        // What `hdparm -W0` is for a SATA disk.
        server.sh("echo 'write through' >/sys/block/vdb/cache_type").await?;
        cluster.shell(&format!("scp target/install/rds-csi rds-csi.pub root@{}:", port.address))?;
    }
    cluster.print("2 bare servers have booted");
    Ok(servers)
}

fn install(cluster: &Cluster) -> Result<()> {
    cluster.shell(&format!(
        "helm install rds-csi target/install/rds-csi.tgz --namespace rds-csi --values server.yaml --wait {WAIT} \
         --set-file appliance.privateKey=rds-csi --set 'raftData.nodes={{{}}}' --set raftData.directory=/var/lib/rds-csi/pair \
         --set appliance.pair.automaticTakeover=true,recovery.enabled=true",
        NODES.join(",")
    ))?;
    cluster.all_ready()?;
    cluster.print("the driver is installed with the pair");
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Waits until the pair serves in this phase, and returns the primary's index in [`network::SERVERS`].
async fn primary(cluster: &Cluster, phase: &str, copies: u64) -> Result<usize> {
    let find = async || {
        let pair = cluster.ctl(&["pair"], None)?["default"].take();
        let is_settled = pair["phase"] == phase && pair["current_copies"] == copies;
        // A standby with a problem would not be promoted.
        let is_ready = copies == 1 || pair["problem"] == "";
        let serving =
            items(&pair["servers"]).find(|one| one["role"] == "primary" && one["is_serving"] == true);
        let address = serving.filter(|_| is_settled && is_ready).and_then(|one| one["address"].as_str());
        let address = address.with_context(|| pair.to_string())?;
        cluster.print(&format!("{address} serves: {phase}, epoch {}", pair["epoch"]));
        let address: Ipv4Addr = address.parse()?;
        network::SERVERS.iter().position(|port| port.address == address).context("an unknown server")
    };
    cluster.eventually_slowly(&format!("the pair is {phase}"), find).await
}

/// The changes of the primary then show that both servers follow the new ledger, and accept the new key.
async fn replace_ledger_and_key(cluster: &Cluster) -> Result<()> {
    let before = primary(cluster, "mirrored", 2).await?;
    for command in ["recover-ledger --outdated", "rotate-key rds-csi-new"] {
        cluster.print(&cluster.shell(&format!("kubectl rds {command} --yes"))?);
    }
    ensure!(primary(cluster, "mirrored", 2).await? == before, "the primary has changed");
    Ok(())
}

async fn switch_over(cluster: &Cluster) -> Result<()> {
    let patient = [("pair switch-over", "pair switch-over --deadline 300")];
    let old = primary(cluster, "mirrored", 2).await?;
    cluster.section(PAGE, "Switch over for maintenance", &patient)?.run_next()?;
    cluster.print(&cluster.shell("kubectl rds pair")?);
    ensure!(primary(cluster, "mirrored", 2).await? != old, "the primary is the same");
    Ok(())
}

async fn take_over(cluster: &Cluster, servers: &mut [DebianMachine; 2]) -> Result<()> {
    let old = primary(cluster, "mirrored", 2).await?;
    servers[old].cut_power()?;
    cluster.print("the primary has lost its power");
    ensure!(primary(cluster, "alone", 1).await? != old, "the primary is the same");
    Ok(())
}

/// With one of the chart's default classes.
async fn create_claim(cluster: &Cluster, (name, path): Place) -> Result<()> {
    let mut claim = if path.starts_with("/dev/") {
        objects::disk(name)
    } else {
        objects::claim(name, "rds-ext4", "ReadWriteOnce", "Filesystem")
    };
    claim["spec"]["resources"]["requests"]["storage"] = json!(CLAIM_SIZE);
    cluster.claim(&claim).await.map(drop)
}

/// Returns the number of records in [`DELETED`].
async fn write_and_delete(cluster: &Cluster) -> Result<Vec<u64>> {
    create_claim(cluster, DELETED).await?;
    let writer = Writer { name: "deleted-0", places: &[DELETED] };
    writer.create_set(cluster, VIRTUAL_NODES[0])?;
    writer.ready(cluster).await?;
    let acknowledged = writer.progress(cluster).await?;
    cluster.in_namespace(&["delete", "statefulsets,pvc", "--all", WAIT])?;
    cluster.all_detached().await?;
    cluster.all_deleted().await?;
    expect_in_trash(cluster).await?;
    Ok(acknowledged)
}

async fn expect_in_trash(cluster: &Cluster) -> Result<()> {
    let list = async || {
        let trash = cluster.ctl(&["trash"], None)?;
        ensure!(trash["problems"] == json!({}), "{trash}");
        Ok(trash)
    };
    let trash = cluster.eventually_slowly("the server lists its trash", list).await?;
    ensure!(items(&trash["entries"]).any(|entry| entry["names"]["claim"] == DELETED.0), "{trash}");
    cluster.print("the trash has the deleted claim");
    Ok(())
}

async fn start_load(cluster: &Cluster) -> Result<Qemu<'_>> {
    for place in [FILES, BLOCK, GUEST] {
        create_claim(cluster, place).await?;
    }
    for (writer, node) in WRITERS.iter().zip(VIRTUAL_NODES) {
        writer.create_set(cluster, node)?;
    }
    let node = kubevirt::start_vm(cluster, VM, DISK).await?;
    for writer in &WRITERS {
        writer.ready(cluster).await?;
    }
    Qemu::start(cluster, VM, &node, "").await
}

/// Waits for more writes of both pods and of the guest, and returns their numbers in that order.
async fn progress(cluster: &Cluster, guest: &Qemu<'_>) -> Result<Vec<u64>> {
    let [files, block] = &WRITERS;
    let counts =
        [files.progress(cluster).await?, block.progress(cluster).await?, guest.progress("").await?].concat();
    cluster.print(&format!("the pods and the guest write: {counts:?} records"));
    Ok(counts)
}

/// The leader would recover each writer by itself if it found the writer's node dead.
async fn expect_recovery_on(cluster: &Cluster) -> Result<()> {
    let settings = cluster.in_release(&[
        "get",
        "configmap/rds-csi-controller",
        r"--output=jsonpath={.data.controller\.toml}",
    ])?;
    ensure!(settings.contains(r#"mode = "automatic""#), "{settings}");
    let is_on = async || {
        let nodes = cluster.ctl(&["nodes"], None)?;
        for (writer, node) in WRITERS.iter().zip(VIRTUAL_NODES) {
            let is_watched = |one: &Value| one["id"] == node && one["storage_addresses"][0].is_string();
            ensure!(items(&nodes["nodes"]).any(is_watched), "{nodes}");
            let plan = cluster.ctl(&["recover", node, "--dry-run"], None)?;
            let is_recoverable = |pod: &Value| pod["name"] == writer.name && pod["state"] == "recoverable";
            ensure!(items(&plan["pods"]).any(is_recoverable), "{plan}");
        }
        Ok(())
    };
    cluster.eventually_slowly("the recovery of dead nodes is on", is_on).await
}

/// What a recovery or a cut would change: the pods with their containers, and the attachments.
async fn holders(cluster: &Cluster) -> Result<String> {
    let columns = "--output=custom-columns=NAME:.metadata.name,UID:.metadata.uid,DELETED:.metadata.deletionTimestamp,\
                   RESTARTS:.status.containerStatuses[*].restartCount";
    let mut lines = vec![cluster.in_namespace(&["get", "pods", columns])?];
    let volumes =
        cluster.eventually("the volumes are listed", async || cluster.ctl(&["volumes"], None)).await?;
    for volume in items(&volumes["volumes"]) {
        let attachment = &volume["attachments"][0];
        ensure!(attachment["phase"] == "Granted" && volume["cut_off_nodes"] == json!([]), "{volume}");
        lines.push(format!("{} {} {}", volume["id"], attachment["node_id"], attachment["generation"]));
    }
    Ok(lines.join("\n"))
}

async fn expect_no_recovery(cluster: &Cluster, before: &str) -> Result<()> {
    for reason in ["NodeFoundDead", "PodRecovered", "PodNotRecovered"] {
        let events = cluster.kubectl(&[
            "get",
            "events",
            "--all-namespaces",
            &format!("--field-selector=reason={reason}"),
        ])?;
        ensure!(events.is_empty(), "{events}");
    }
    let now = holders(cluster).await?;
    ensure!(now == before, "the pods and attachments were\n{before}\nand are\n{now}");
    expect_recovery_on(cluster).await?;
    cluster.print("the recovery of dead nodes is on, and has deleted no pod and cut off no node");
    Ok(())
}
