//! I/O limits, with real controllers and node plugins. A directory stands in for the cgroups.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use csi_client::{CreateOptions, create, of_snapshot, of_volume};
use proto::csi::v1::CreateVolumeRequest;
use serde_json::{Value, json};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, lose_everything};
use tonic::Code;

use crate::nodes::sessions::wait_for_metric;

const NODES: [&str; 2] = ["node-a", "node-b"];
const CONTROLLER: &str = "controller-1";
/// The kernel's entry for a volume of [`limited`].
const AS_CREATED: &str = "riops=100 wiops=200 rbps=max wbps=max";
const UNLIMITED: &str = "riops=max wiops=max rbps=max wbps=max";

fn limited() -> CreateVolumeRequest {
    let mut request = create("limited", MIB).with_parameters(&[("readIops", "100"), ("writeIops", "100")]);
    request.mutable_parameters.insert("writeIops".to_owned(), "200".to_owned());
    request
}

/// Returns the node's `io.max`.
fn create_cgroup(lab: &Lab, node: &str) -> Result<PathBuf> {
    let root = lab.state_directory(node).join("cgroup");
    fs::create_dir_all(root.join("kubepods"))?;
    for name in ["cgroup.controllers", "kubepods/io.max"] {
        fs::write(root.join(name), "")?;
    }
    Ok(root.join("kubepods/io.max"))
}

/// No other volume may have an entry.
fn expect_entry(files: &[PathBuf], id: &str, entry: &str) -> Result<()> {
    for file in files {
        let text = fs::read_to_string(file)?;
        ensure!(
            text.trim_end().ends_with(entry) && text.lines().all(|line| line.contains(id)),
            "{file:?}: {text}"
        );
    }
    Ok(())
}

async fn modify(lab: &Lab, id: &str, class: &[(&str, &str)]) -> Result<()> {
    let csi = lab.csi(CONTROLLER)?;
    retry("modify", || csi.modify(id, class)).await
}

async fn expect_shown(lab: &Lab, command: &[&str], part: &str) -> Result<()> {
    eventually(part, async || {
        let text = ctl_ok(lab, command).await?;
        ensure!(text.contains(part), "{text}");
        Ok(())
    })
    .await
}

async fn expect_write_iops(lab: &Lab, id: &str, expected: Option<&str>) -> Result<()> {
    let volume = lab.ledger().await?.into_iter().find(|volume| volume.id == id).context("no such volume")?;
    ensure!(volume.parameters.get("writeIops").map(String::as_str) == expected, "{volume:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn both_nodes_of_a_migration_follow_the_ledger() -> Result<()> {
    Lab::run(async |lab| {
        let (csi, files) =
            (lab.csi(CONTROLLER)?, [create_cgroup(lab, NODES[0])?, create_cgroup(lab, NODES[1])?]);
        ConnectedVolume::create(lab, &csi, "neighbour", NODES[0]).await?;
        let volume = ConnectedVolume::requested(lab, &csi, limited(), NODES[0]).await?;
        let id = ConnectedVolume::requested(lab, &csi, limited(), NODES[1]).await?.id;
        expect_entry(&files, &id, AS_CREATED)?;
        expect_shown(lab, &["top"], "0 % of 100 reads, 0 % of 200 writes").await?;
        let metrics = lab.metrics(NODES[0]).await?;
        let is_limit =
            |line: &str| line.starts_with("rds_csi_volume_io_operations_limit{") && line.ends_with(" 200");
        ensure!(metrics.lines().any(is_limit), "{metrics}");

        let refusal =
            csi.modify(&id, &[("writeIops", "50"), ("readIops", "0")]).await.err().context("accepted")?;
        ensure!(
            refusal.code() == Code::InvalidArgument && refusal.message().contains("[readIops]"),
            "{refusal}"
        );
        modify(lab, &id, &[("readIops", "unlimited"), ("writeBytesPerSecond", "1Mi")]).await?;
        let changed = "riops=max wiops=200 rbps=max wbps=1048576";
        eventually("both nodes have the change", async || expect_entry(&files, &id, changed)).await?;
        volume.stage(lab).await?;
        expect_entry(&files, &id, changed)
            .context("after a stage with the volume context of the creation")?;

        lab.kill(NODES[0])?;
        modify(lab, &id, &[("writeIops", "unlimited"), ("writeBytesPerSecond", "unlimited")]).await?;
        lab.start_again(NODES[0]).await?;
        eventually("the limits are gone", async || expect_entry(&files, &id, UNLIMITED)).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unstage_is_not_limited() -> Result<()> {
    Lab::run(async |lab| {
        let files = [create_cgroup(lab, NODES[0])?];
        let volume = ConnectedVolume::requested(lab, &lab.csi(CONTROLLER)?, limited(), NODES[0]).await?;
        eventually("unstage", async || Ok(volume.kubelet(lab)?.unstage().await?)).await?;
        expect_entry(&files, &volume.id, UNLIMITED)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_enforce_limits_says_so() -> Result<()> {
    Lab::run(async |lab| {
        let id = ConnectedVolume::requested(lab, &lab.csi(CONTROLLER)?, limited(), NODES[0]).await?.id;
        let problem = "NOT enforced: the node does not use cgroup v2";
        expect_shown(lab, &["volume", &id], problem).await?;
        expect_shown(lab, &["top"], problem).await?;
        wait_for_metric(lab, NODES[0], "rds_csi_node_unenforced_limit_volumes 1").await?;
        ensure!(!lab.metrics(NODES[0]).await?.contains("operations_limit{"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_outlast_the_plugin_and_the_ledger() -> Result<()> {
    Lab::run(async |lab| {
        let files = [create_cgroup(lab, NODES[0])?];
        let id = ConnectedVolume::requested(lab, &lab.csi(CONTROLLER)?, limited(), NODES[0]).await?.id;
        let backup = lab.directory().join("ledger.backup").display().to_string();
        ctl_ok(lab, &["backup", &backup]).await?;
        lab.kill(NODES[0])?;
        lose_everything(lab).await?;
        lab.start_again(NODES[0]).await?;
        ctl_eventually_ok(lab, &["restore", &backup]).await?;
        expect_shown(lab, &["top"], "of 200 writes").await?;
        let written = fs::read_to_string(&files[0])?;
        ensure!(written.lines().count() == 1, "{written}");
        expect_entry(&files, &id, AS_CREATED)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_stay_with_their_volume_through_a_rebuild_copies_and_the_trash() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| {
        let csi = lab.csi(CONTROLLER)?;
        let created = retry("create", || csi.create(limited())).await?;
        let (id, objects) = (created.volume_id, lab.directory().join("objects.json").display().to_string());
        // The trash keeps only volumes that were attached.
        retry("publish", || csi.publish(&id, NODES[0])).await?;
        retry("unpublish", || csi.unpublish(&id, NODES[0])).await?;
        let list = json!({"items": [{"kind": "PersistentVolume", "metadata": {"name": "limited"}, "spec": {
            "accessModes": ["ReadWriteMany"], "volumeMode": "Block", "capacity": {"storage": "1Mi"},
            "volumeAttributesClassName": "slow",
            "csi": {"driver": "rds.csi.srvlab.io", "volumeHandle": id, "volumeAttributes": created.volume_context},
        }}]});
        fs::write(&objects, list.to_string())?;
        lose_everything(lab).await?;
        let rebuild = ["rebuild", "--from-json", &objects, "--apply"];
        expect_shown(lab, &rebuild[..3], "VolumeAttributesClass").await?;
        ctl_eventually_ok(lab, &rebuild).await?;
        expect_write_iops(lab, &id, Some("200")).await?;
        modify(lab, &id, &[("writeIops", "300")]).await?;
        let again = ctl_eventually_ok(lab, &rebuild).await?;
        ensure!(!again.contains("writeIops"), "{again}");

        let snapshot = retry("snapshot", || csi.snapshot("snapshot", &id)).await?.snapshot_id;
        for (name, source, own) in [("clone", of_volume(&id), None), ("restore", of_snapshot(&snapshot), Some("50"))] {
            let mut request = create(name, MIB).with_source(source);
            request.mutable_parameters.extend(own.map(|rate| ("writeIops".to_owned(), rate.to_owned())));
            let copy = retry("copy", || csi.create(request.clone())).await?.volume_id;
            expect_write_iops(lab, &copy, own).await?;
        }

        retry("delete", || csi.delete(&id)).await?;
        let trash: Value = serde_json::from_str(&ctl_ok(lab, &["trash", "-o", "json"]).await?)?;
        let entry = trash["entries"][0]["id"].as_str().context("the trash is empty")?;
        ctl_eventually_ok(lab, &["undelete-volume", "default", entry]).await?;
        expect_write_iops(lab, entry, Some("300")).await
    })
    .await
}
