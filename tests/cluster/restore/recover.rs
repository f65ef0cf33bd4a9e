//! Disaster recovery and import. After all replicas lost their data, the ledger is restored from a backup, or
//! rebuilt from the appliance, the Kubernetes objects and the nodes' reports. Volumes of the Go driver are
//! imported. The Kubernetes objects are files.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use csi_client::Context as CsiContext;
use csi_client::create;
use serde_json::{Value, json};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, lose_everything, server};

pub(crate) const DRIVER: &str = "rds.csi.srvlab.io";
const NODE: &str = "node-a";

/// Waits until the appliance's fence has a term that is above any term of the lost cluster, which had few
/// elections.
async fn expect_taken_over(lab: &Lab) -> Result<()> {
    let file = lab.state_directory(lab.simulator()).join("state.json");
    eventually("the appliance has the new fence", async || {
        let state: Value = serde_json::from_str(&fs::read_to_string(&file)?)?;
        let mut scripts = state["scripts"].as_array().into_iter().flatten();
        let fence: u64 =
            scripts.find_map(|script| script["source"].as_str()?.parse().ok()).context("no fence")?;
        ensure!(fence >> 32 > 1 << 16, "the appliance's fence has term {}", fence >> 32);
        Ok(())
    })
    .await
}

fn path(lab: &Lab, name: &str) -> PathBuf {
    lab.directory().join(name)
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

pub(crate) async fn holders(lab: &Lab, id: &str) -> Result<Vec<(String, u64, String)>> {
    let ledger = lab.ledger().await?;
    let found = ledger
        .into_iter()
        .find(|volume| volume.id == id)
        .with_context(|| format!("{id} is not in the ledger"))?;
    Ok(found.attachments.into_iter().map(|has| (has.node_id, has.generation, has.connection)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restores_the_ledger_and_the_attachments() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi("controller-1")?;
        let volume = ConnectedVolume::create(lab, &csi, "kept", NODE).await?;
        let idle = retry("create", || csi.create(create("idle", MIB))).await?;
        let before = holders(lab, &volume.id).await?;
        let file = path(lab, "ledger.backup");
        ctl_ok(lab, &["backup", text(&file)?]).await?;

        let live = ctl(lab, &["restore", text(&file)?]).await?;
        ensure!(!live.success && live.stderr.contains("in use"), "a ledger in use: {}", live.stderr);
        let verified = ctl_ok(lab, &["restore", text(&file)?, "--dry-run"]).await?;
        ensure!(verified.contains(&volume.id) && verified.contains("would be refused"), "{verified}");

        lose_everything(lab).await?;
        let mut damaged = fs::read(&file)?;
        let middle = damaged.len() / 2;
        damaged[middle] ^= 1;
        let damaged_file = path(lab, "damaged.backup");
        fs::write(&damaged_file, damaged)?;
        let refused = ctl(lab, &["restore", text(&damaged_file)?]).await?;
        ensure!(!refused.success && refused.stderr.contains("checksum"), "{}", refused.stderr);
        let shown = ctl_ok(lab, &["restore", text(&file)?, "--dry-run"]).await?;
        ensure!(shown.contains("Nothing was changed") && shown.contains(&volume.id), "{shown}");
        ensure!(!shown.contains("would be refused"), "{shown}");
        ensure!(lab.ledger().await?.is_empty(), "a dry run restored something");
        println!("{}", ctl_eventually_ok(lab, &["restore", text(&file)?]).await?);

        let after = holders(lab, &volume.id).await?;
        let [(node, generation, connection)] = &after[..] else { anyhow::bail!("{after:?}") };
        ensure!((node.as_str(), *generation) == (NODE, before[0].1), "{after:?}, not {before:?}");
        ensure!(connection.contains("may be connected"), "{after:?}");
        ensure!(volume.is_connected(lab), "the node was disconnected");
        volume.stage(lab).await?;

        // The appliance still has the fence of the lost cluster, which must not block the new one.
        expect_taken_over(lab).await?;
        retry("create", || csi.create(create("new", MIB))).await?;
        retry("unpublish", || csi.unpublish(&volume.id, NODE)).await?;
        ensure!(!volume.is_connected(lab), "still connected after an acknowledged unpublish");
        retry("delete", || csi.delete(&volume.id)).await?;
        retry("delete", || csi.delete(&idle.volume_id)).await?;
        lab.settle().await
    })
    .await
}

/// A PersistentVolume in the format of the Go driver's provisioner.
pub(crate) fn persistent_volume(id: &str, size_bytes: i64, path: &str) -> Value {
    json!({
        "kind": "PersistentVolume",
        "metadata": { "name": id, "creationTimestamp": "2026-01-01T00:00:00Z" },
        "spec": {
            "accessModes": ["ReadWriteMany"],
            "volumeMode": "Block",
            "capacity": { "storage": size_bytes.to_string() },
            "csi": {
                "driver": DRIVER,
                "volumeHandle": id,
                "volumeAttributes": {
                    "rdsAddress": "127.0.0.1", "nvmeAddress": "127.0.0.1", "nvmePort": "4420",
                    "nqn": format!("nqn.2000-02.com.mikrotik:{id}"), "volumePath": path,
                    "ctrlLossTmo": "-1", "reconnectDelay": "5", "keepAliveTmo": "0",
                    "migrationTimeoutSeconds": "300"
                }
            }
        }
    })
}

pub(crate) fn volume_attachment(id: &str, node: &str, second: u32, metadata: &CsiContext) -> Value {
    json!({
        "kind": "VolumeAttachment",
        "metadata": { "name": format!("csi-{id}-{node}"), "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z") },
        "spec": { "attacher": DRIVER, "nodeName": node, "source": { "persistentVolumeName": id } },
        "status": { "attached": true, "attachmentMetadata": metadata }
    })
}

pub(crate) fn list(items: Vec<Value>) -> Value {
    json!({ "kind": "List", "apiVersion": "v1", "items": items })
}

/// The verdict on a volume, and the complete row.
pub(crate) fn row(reply: &str, id: &str) -> Result<(String, String)> {
    let reply: Value = serde_json::from_str(reply).context("invalid JSON")?;
    let rows = reply["rows"].as_array().context("no rows in the JSON")?;
    let row = rows
        .iter()
        .find(|row| row["volume_id"] == id)
        .with_context(|| format!("no row for {id}: {reply}"))?;
    Ok((row["verdict"].as_str().unwrap_or_default().to_owned(), row.to_string()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_ledger_is_rebuilt_with_the_nodes_reports() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi("controller-1")?;
        let attached = ConnectedVolume::create(lab, &csi, "attached", NODE).await?;
        let unlisted = ConnectedVolume::create(lab, &csi, "unlisted", NODE).await?;
        let given = holders(lab, &attached.id).await?[0].1;
        lose_everything(lab).await?;

        // Kubernetes would take a success for a proof.
        let appliance = lab.appliance()?;
        eventually("the empty ledger refuses", async || {
            let deleted = csi.delete(&attached.id).await.map(drop);
            for result in [deleted, csi.unpublish(&attached.id, NODE).await.map(drop)] {
                ensure!(
                    result.as_ref().is_err_and(|status| status.message().contains("the ledger is empty")),
                    "{result:?}"
                );
            }
            Ok(())
        })
        .await?;
        let first = id(1);
        retry("delete", || csi.delete(&first)).await?;
        ensure!(lab.appliance()? == appliance, "a volume that is not in the ledger was changed");

        let path_of =
            |volume: &ConnectedVolume| volume.context.get("volumePath").cloned().unwrap_or_default();
        let mut items = Vec::new();
        for volume in [&attached, &unlisted] {
            let mut object = persistent_volume(&volume.id, MIB, &path_of(volume));
            object["spec"]["csi"]["volumeAttributes"] = json!(volume.context);
            items.push(object);
        }
        items.push(volume_attachment(&attached.id, NODE, 1, &attached.published));
        let objects = path(lab, "objects.json");
        fs::write(&objects, list(items).to_string())?;
        let arguments = ["rebuild", "--from-json", text(&objects)?, "-o", "json"];
        eventually("the node has reported", async || {
            let shown = ctl_ok(lab, &arguments).await?;
            let (verdict, row_text) = row(&shown, &unlisted.id)?;
            ensure!(verdict == "adopt" && row_text.contains("without a VolumeAttachment"), "{row_text}");
            ensure!(row(&shown, &attached.id)?.0 == "adopt", "{shown}");
            Ok(())
        })
        .await?;
        ensure!(lab.ledger().await?.is_empty(), "a dry run changed the ledger");
        ctl_eventually_ok(lab, &[&arguments[..], &["--apply"]].concat()).await?;
        expect_taken_over(lab).await?;
        eventually("both attachments are in the ledger", async || {
            ensure!(
                holders(lab, &attached.id).await?[0].1 == given,
                "the attachment has another generation than before"
            );
            ensure!(holders(lab, &unlisted.id).await?[0].0 == NODE, "the connected node is not attached");
            Ok(())
        })
        .await?;
        ensure!(attached.is_connected(lab) && unlisted.is_connected(lab), "a volume was disconnected");
        attached.stage(lab).await?;
        for volume in [&attached, &unlisted] {
            retry("unpublish", || csi.unpublish(&volume.id, NODE)).await?;
            ensure!(!volume.is_connected(lab), "still connected after an acknowledged unpublish");
            retry("delete", || csi.delete(&volume.id)).await?;
        }
        lab.settle().await
    })
    .await
}

/// The exports on the server stay as they are, and are cut later, also one that the new ledger knows by another generation.
#[tokio::test(flavor = "multi_thread")]
async fn a_ledger_is_restored_and_rebuilt_on_a_linux_server() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let in_backup = ConnectedVolume::create(lab, &csi, "in-backup", NODE).await?;
        let (backup, objects) = (path(lab, "ledger.backup"), path(lab, "objects.json"));
        ctl_ok(lab, &["backup", text(&backup)?]).await?;
        let later = ConnectedVolume::create(lab, &csi, "later", NODE).await?;
        let mut object = persistent_volume(&later.id, MIB, "");
        object["spec"]["csi"]["volumeAttributes"] = json!(later.context);
        fs::write(
            &objects,
            list(vec![object, volume_attachment(&later.id, NODE, 1, &CsiContext::new())]).to_string(),
        )?;
        lose_everything(lab).await?;

        ctl_eventually_ok(lab, &["restore", text(&backup)?]).await?;
        eventually("the later volume is imported", async || {
            ctl_ok(lab, &["rebuild", "--from-json", text(&objects)?, "--apply"]).await?;
            holders(lab, &later.id).await
        })
        .await?;
        ensure!(server::offered(lab)?.len() == 2, "an export in use was changed");
        for mut volume in [in_backup, later] {
            volume.published = retry("publish", || csi.publish(&volume.id, NODE)).await?;
            volume.stage(lab).await?;
            retry("unpublish", || csi.unpublish(&volume.id, NODE)).await?;
        }
        ensure!(server::offered(lab)?.is_empty(), "an export outlasts its attachment");
        Ok(())
    })
    .await
}

/// Neither export has a VolumeAttachment, but only one node is known to be off.
#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_ends_only_the_former_exports_of_the_named_nodes() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| {
        let (csi, objects) = (lab.csi("controller-1")?, path(lab, "objects.json"));
        let running = ConnectedVolume::create(lab, &csi, "running", NODE).await?;
        let off = ConnectedVolume::create(lab, &csi, "off", "node-b").await?;
        let items = [&running, &off].map(|volume| {
            let mut object = persistent_volume(&volume.id, MIB, "");
            object["spec"]["csi"]["volumeAttributes"] = json!(volume.context);
            object
        });
        fs::write(&objects, list(items.to_vec()).to_string())?;
        lab.kill("node-b")?;
        lose_everything(lab).await?;

        let flags = ["--apply", "--end-former-exports", "--former-nodes=node-b"];
        ctl_eventually_ok(lab, &[&["rebuild", "--from-json", text(&objects)?], &flags[..]].concat()).await?;
        let offered = format!("{:?}", server::offered(lab)?);
        ensure!(offered.contains(&running.id) && !offered.contains(&off.id), "{offered}");
        ensure!(holders(lab, &off.id).await?.is_empty(), "the node that is off has its volume");
        lab.start_again("node-b").await
    })
    .await
}

/// Adds disks to the simulated appliance as the Go driver creates them: without `mount-filesystem=no`.
async fn add_disks(lab: &mut Lab, disks: &[(String, i64, String)]) -> Result<()> {
    let simulator = lab.simulator();
    lab.kill(simulator)?;
    let file = lab.state_directory(simulator).join("state.json");
    let mut state: Value = serde_json::from_str(&fs::read_to_string(&file)?)?;
    for (number, (slot, size_bytes, file_path)) in (900u64..).zip(disks) {
        state["disks"][number.to_string()] = json!({
            "slot": slot, "file_path": file_path, "size_bytes": size_bytes, "mount_filesystem": true,
            "compress": false, "exported": true, "nvme_port": 4420, "nqn": format!("nqn.2000-02.com.mikrotik:{slot}"),
        });
        state["files"][file_path.trim_start_matches('/')] = json!(size_bytes);
    }
    state["next_id"] = json!(1000);
    fs::write(&file, state.to_string())?;
    lab.start_again(simulator).await
}

fn id(number: u32) -> String {
    format!("pvc-00000000-0000-4000-8000-{number:012}")
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_of_the_go_driver_are_imported_only_if_appliance_and_kubernetes_agree() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi("controller-1")?;
        let own = retry("create", || csi.create(create("own", MIB))).await?;
        let directory = own.volume_context.get("volumePath").context("no volumePath")?.clone();
        let file_of = |id: &str| format!("{directory}/{id}.img");
        let disk = |number: u32, size: i64| (id(number), size, file_of(&id(number)));
        let other_path = (id(4), MIB, format!("{directory}/elsewhere/{}.img", id(4)));
        add_disks(
            lab,
            &[disk(1, MIB), disk(2, MIB), disk(3, 2 * MIB), other_path, disk(5, MIB), disk(7, MIB)],
        )
        .await?;

        let pv = |number: u32| persistent_volume(&id(number), MIB, &directory);
        let mut items: Vec<Value> = [1, 2, 3, 4, 6, 7].into_iter().map(pv).collect();
        // VolumeAttachments of the Go driver have no generation.
        let none = CsiContext::new();
        items.push(volume_attachment(&id(1), "node-a", 2, &none));
        items.push(volume_attachment(&id(1), "node-b", 1, &none));
        items.push(volume_attachment(&id(7), "node-z", 1, &none));
        let mut own_object = persistent_volume(&own.volume_id, MIB, &directory);
        own_object["spec"]["csi"]["volumeAttributes"] = json!(own.volume_context);
        own_object["metadata"]["name"] = json!("own");
        items.push(own_object);
        let objects = path(lab, "objects.json");
        fs::write(&objects, list(items).to_string())?;

        let before = lab.appliance()?;
        let arguments = ["adopt", "--from-json", text(&objects)?, "-o", "json"];
        let shown = eventually("the appliance is listed", async || ctl_ok(lab, &arguments).await).await?;
        let expected = [
            (id(1), "adopt", "from node-b to node-a"),
            (id(2), "adopt", "mount-filesystem=no"),
            (id(3), "refused", "size in bytes"),
            (id(4), "refused", "its file"),
            (id(5), "refused", "no PersistentVolume"),
            (id(6), "refused", "the pool does not have it"),
            (id(7), "refused", "node-z has it and has not registered"),
            (own.volume_id.clone(), "known", ""),
        ];
        for (id, verdict, word) in &expected {
            let (found, row_text) = row(&shown, id)?;
            ensure!(
                found == *verdict && row_text.contains(word),
                "{id}: expected {verdict} ({word}): {row_text}"
            );
        }
        println!("{}", ctl_ok(lab, &["adopt", "--from-json", text(&objects)?]).await?);
        ensure!(lab.ledger().await?.len() == 1, "a dry run changed the ledger");

        ctl_eventually_ok(lab, &[&arguments[..], &["--apply", "--allow-refused"]].concat()).await?;
        // The volume without a PersistentVolume may be another installation's, so it does not count.
        let repeated = ctl(lab, &[&arguments[..], &["--apply"]].concat()).await?;
        ensure!(
            !repeated.success && repeated.stderr.contains("incomplete: 4 refused"),
            "{}",
            repeated.stderr
        );
        ensure!(lab.appliance()? == before, "the import changed the appliance");
        ensure!(lab.ledger().await?.len() == 3, "{:?}", lab.ledger().await?);
        let migrating = id(1);
        let mounted = id(2);
        let holders: Vec<String> =
            holders(lab, &migrating).await?.into_iter().map(|(node, ..)| node).collect();
        ensure!(holders == ["node-a", "node-b"], "{holders:?}");
        let found = retry("get", || csi.get(&migrating)).await?;
        let published = found.status.unwrap_or_default().published_node_ids;
        // The external-attacher publishes again only if the node is not listed here.
        ensure!(published.is_empty(), "listed as published: {published:?}");
        let again = retry("publish again", || csi.publish(&migrating, "node-a")).await?;
        ensure!(again.contains_key("generation"), "{again:?}");
        retry("publish", || csi.publish(&mounted, NODE)).await?;
        for node in ["node-b", "node-a"] {
            retry("unpublish", || csi.unpublish(&migrating, node)).await?;
        }
        retry("delete", || csi.delete(&migrating)).await?;
        Ok(())
    })
    .await
}
