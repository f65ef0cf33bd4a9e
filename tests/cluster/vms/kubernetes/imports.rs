//! PersistentVolumes that differ from the ledger: in their name, their size or their storage address.

use std::fs;

use anyhow::{Context, Result, ensure};
use csi_client::{CreateOptions, Csi, create, file_system, rwx_block};
use proto::csi::v1::Volume;
use serde_json::{Value, json};
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::kubernetes::objects::bound_claim;
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::{MIB, created, eventually, retry};
use tests::{Lab, lose_everything};

use super::{SOURCE, reasons};

const OLD: &str = "127.0.0.1";
const NEW: &str = "127.0.0.2";

/// Runs `ctl` with PersistentVolumes of these names, and returns the verdicts in the same order.
async fn import(lab: &Lab, arguments: &[&str], volumes: &[(&str, &Volume)]) -> Result<Vec<String>> {
    let object = |(name, volume): &(&str, &Volume)| {
        let [mut object, _] = bound_claim(&volume.volume_id, name);
        object["spec"]["capacity"] = json!({"storage": volume.capacity_bytes.to_string()});
        object["spec"]["csi"]["volumeAttributes"] = json!(volume.volume_context);
        object
    };
    let file = lab.directory().join("objects.json");
    fs::write(
        &file,
        json!({"kind": "List", "items": Vec::from_iter(volumes.iter().map(object))}).to_string(),
    )?;
    let file = file.to_string_lossy();
    let shown = ctl_eventually_ok(lab, &[arguments, &["--from-json", &file, "-o", "json"]].concat()).await?;
    println!("{shown}");
    let reply: Value = serde_json::from_str(&shown)?;
    let rows = reply["rows"].as_array().context("no rows")?;
    let verdict = |(_, volume): &(&str, &Volume)| {
        let row = rows.iter().find(|row| row["volume_id"] == volume.volume_id);
        row.and_then(|row| row["verdict"].as_str()).unwrap_or("no row").to_owned()
    };
    Ok(volumes.iter().map(verdict).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_imports_by_handle_and_corrects_the_size_of_an_old_backup() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let mut grown = created(&csi, create("grown", MIB)).await?;
        let backup = lab.directory().join("ledger.backup").to_string_lossy().into_owned();
        ctl_ok(lab, &["backup", &backup]).await?;
        grown.capacity_bytes =
            retry("expand", || csi.expand(&grown.volume_id, 2 * MIB)).await?.capacity_bytes;
        let later = created(&csi, create("later", MIB)).await?;
        lose_everything(lab).await?;
        ctl_eventually_ok(lab, &["restore", &backup]).await?;

        let volumes = [("grown", &grown), ("database", &later)];
        let sizes =
            async || anyhow::Ok(lab.ledger().await?.iter().map(|volume| volume.size_bytes).sum::<u64>());
        ensure!(import(lab, &["rebuild"], &volumes).await?[1] == "adopt");
        ensure!(lab.ledger().await?.len() == 1, "a dry run has imported a volume");
        eventually("the ledger has both, with their sizes", async || {
            import(lab, &["rebuild", "--apply"], &volumes).await?;
            ensure!(sizes().await? == 3 * MIB.unsigned_abs());
            Ok(())
        })
        .await?;
        ensure!(import(lab, &["rebuild"], &volumes).await? == ["known", "known"]);
        ensure!(address_for_node(&csi, &later).await? == OLD);

        // An earlier release has created smaller file systems than this one does.
        let mut request = create("small", 2 * MIB).with_capability(file_system(""));
        let mut limited = request.clone();
        limited.capacity_range.get_or_insert_default().limit_bytes = 2 * MIB;
        request.capacity_range.get_or_insert_default().limit_bytes = 0;
        for request in [limited, request.clone()] {
            ensure!(created(&csi, request).await?.capacity_bytes == 2 * MIB);
        }
        request.name = "new".to_owned();
        ensure!(created(&csi, request).await?.capacity_bytes == 8 * MIB);
        Ok(())
    })
    .await
}

/// The address that a node gets for the volume.
async fn address_for_node(csi: &Csi, volume: &Volume) -> Result<String> {
    let known = csi_client::Volume::new(volume.clone(), rwx_block());
    let mut published = retry("publish", || csi.publish_with(&known, SOURCE)).await?;
    retry("unpublish", || csi.unpublish(&volume.volume_id, SOURCE)).await?;
    published.remove("nvme_address").context("no address")
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_follow_a_new_storage_address() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi("controller-1")?;
        let kept = created(&csi, create("kept", MIB)).await?;
        let mut rewritten = created(&csi, create("rewritten", MIB)).await?;
        rewritten.volume_context.insert("nvmeAddress".to_owned(), NEW.to_owned());
        for name in lab.controllers() {
            let mut settings: toml::Table = fs::read_to_string(lab.config_path(&name))?.parse()?;
            let volumes = settings["volumes"].as_table_mut().context("no table of volumes")?;
            volumes.insert("nvme_address".to_owned(), NEW.into());
            volumes.insert("allowed_nvme_addresses".to_owned(), vec![NEW].into());
            fs::write(lab.config_path(&name), settings.to_string())?;
        }
        let server = SimulatedApiServer::start(bound_claim(&kept.volume_id, "kept")).await?;
        watch_simulated(lab, &server, "").await?;

        eventually("the PersistentVolume's address is used, and the other one is reported", async || {
            ensure!(address_for_node(&csi, &rewritten).await? == NEW);
            ensure!(address_for_node(&csi, &kept).await? == OLD);
            ensure!(reasons(&server, "kept").contains(&"StorageAddressDiffers".to_owned()));
            Ok(())
        })
        .await?;
        let volumes = [("kept", &kept), ("rewritten", &rewritten)];
        ensure!(import(lab, &["adopt"], &volumes).await? == ["update", "known"]);
        ensure!(address_for_node(&csi, &kept).await? == OLD, "a dry run has changed the address");
        import(lab, &["adopt", "--apply"], &volumes).await?;
        ensure!(address_for_node(&csi, &kept).await? == NEW);
        ensure!(import(lab, &["adopt"], &volumes).await? == ["known", "known"]);
        Ok(())
    })
    .await
}
