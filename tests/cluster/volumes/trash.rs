//! Deleted volumes, with real controllers and a real pool. Kubernetes and the kernel's target are simulated.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::ClusterBuilder;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::{Value, json};
use state_machine::CLUSTER_VERSION;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::kubernetes::{SimulatedApiServer, objects, watch_simulated};
use tests::requests::{MIB, eventually, expect_refused, retry};
use tests::{Lab, lose_everything};
use tonic::Code;

use super::rollback::write;
use crate::nodes::sessions::wait_for_metric;
use crate::pools::linux::cluster;

const VOLUME: &str = "pvc-00000000-0000-4000-8000-000000000001";

/// A nearly full file system has no trash, so the pool is not on this machine's disk.
pub(super) async fn run_with_room(
    builder: ClusterBuilder,
    test: impl AsyncFnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    let directory = tempfile::tempdir()?;
    mount("tmpfs", directory.path(), "tmpfs", MountFlags::empty(), c"size=1g")
        .context("this test needs root")?;
    let result = Lab::run_on(builder.directory(directory.path()), test).await;
    unmount(directory.path(), UnmountFlags::DETACH)?;
    result
}

fn file_of(lab: &Lab, volume: &str) -> PathBuf {
    lab.server_config().directory.join(format!("own/{volume}.img"))
}

async fn use_and_delete(lab: &Lab, seconds: &str) -> Result<()> {
    let (csi, mut request) = (lab.csi(&lab.follower_name().await?)?, create(VOLUME, MIB));
    request.parameters.extend(
        [("trashSeconds", seconds), ("volumePath", "/own")].map(|(key, value)| (key.into(), value.into())),
    );
    retry("create", || csi.create(request.clone())).await?;
    retry("publish", || csi.publish(VOLUME, "node-a")).await?;
    File::options().write(true).open(file_of(lab, VOLUME))?.write_all(b"data")?;
    retry("unpublish", || csi.unpublish(VOLUME, "node-a")).await?;
    retry("delete", || csi.delete(VOLUME)).await?;
    ensure!(lab.ledger().await?.is_empty());
    Ok(())
}

pub(super) async fn entries(lab: &Lab) -> Result<Vec<Value>> {
    eventually("the server lists its trash", async || {
        let reply: Value = serde_json::from_str(&ctl_ok(lab, &["trash", "-o", "json"]).await?)?;
        ensure!(reply["problems"] == json!({}), "{reply}");
        reply["entries"].as_array().cloned().context("no list")
    })
    .await
}

pub(super) async fn expect_refusal(lab: &Lab, words: &[&str], part: &str) -> Result<()> {
    let output = ctl(lab, words).await?;
    ensure!(!output.success && output.stderr.contains(part), "{words:?}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_disk_comes_back_with_its_names_after_the_loss_of_the_ledger() -> Result<()> {
    let [mut volume, claim] = objects::bound_claim(VOLUME, "root");
    volume["spec"]["storageClassName"] = "rds-vm".into();
    let server = SimulatedApiServer::start([volume, claim].into_iter().chain(objects::running_vm(
        "web",
        "node-a",
        &["root"],
    )))
    .await?;
    run_with_room(cluster(), async |lab| {
        watch_simulated(lab, &server, "").await?;
        use_and_delete(lab, "7200").await?;
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_trash_volumes 1").await?;
        lose_everything(lab).await?;
        let entry = entries(lab).await?.pop().context("the trash is empty")?;
        let found = json!([
            entry["names"]["claim"],
            entry["names"]["vms"],
            entry["storage_class"],
            entry["access_modes"]
        ]);
        ensure!(found == json!(["root", ["web"], "rds-vm", ["ReadWriteMany"]]), "{entry}");
        ensure!(entry["left_ms"].as_u64().is_some_and(|ms| (3_600_000..=7_200_000).contains(&ms)), "{entry}");

        let id = entry["id"].as_str().context("no ID")?;
        let undeletion = ["undelete-volume", "default", id];
        expect_refusal(lab, &undeletion, "rebuild --pool default").await?;
        let nothing = tempfile::NamedTempFile::new()?;
        fs::write(&nothing, r#"{"items": []}"#)?;
        let from = format!("--from-json={}", nothing.path().display());
        ctl_eventually_ok(lab, &["rebuild", "--apply", "--appliance=default", &from]).await?;
        let reply = ctl_eventually_ok(lab, &undeletion).await?;
        ensure!(reply == ctl_eventually_ok(lab, &undeletion).await? && reply.contains("7200"), "{reply}");
        expect_refusal(lab, &["purge", id, "--yes"], "has left the trash").await?;
        ctl_eventually_ok(lab, &["undelete-volume", "default", id, "--finish"]).await?;
        ensure!(entries(lab).await?.is_empty() && fs::read(file_of(lab, id))?.starts_with(b"data"));

        // As in a copy of the pool from before the undeletion.
        let records = lab.server_config().directory.join(".rds-csi");
        fs::rename(file_of(lab, id), records.join(format!("trash/{id}.img")))?;
        fs::remove_file(records.join(format!("volumes/{id}.json")))?;
        eventually("the leader takes it out again", async || Ok(fs::metadata(file_of(lab, id))?)).await?;

        let csi = lab.csi("controller-0")?;
        let published = retry("publish", || csi.publish(id, "node-a")).await?;
        let context =
            serde_json::from_value(serde_json::from_str::<Value>(&reply)?["volume_attributes"].take())?;
        ConnectedVolume { id: id.to_owned(), node: "node-a".to_owned(), published, context }.stage(lab).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_expires_or_is_purged_by_its_whole_id() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        for seconds in ["7200", "1", "0"] {
            use_and_delete(lab, seconds).await?;
        }
        let id = eventually("one entry is left", async || {
            let [entry] = &entries(lab).await?[..] else { anyhow::bail!("not one") };
            entry["id"].as_str().map(str::to_owned).context("no ID")
        })
        .await?;
        expect_refusal(lab, &["purge", VOLUME, "--yes"], "the whole ID").await?;
        expect_refusal(lab, &["purge", &id], "add --yes").await?;
        ctl_ok(lab, &["purge", &id, "--yes"]).await?;
        ensure!(fs::read_dir(lab.server_config().directory.join(".rds-csi/trash"))?.count() == 0);
        expect_refusal(lab, &["undelete-volume", "default", &id], "is not in the trash").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_young_entry_gives_way_only_to_a_vms_state_and_then_stays_listed() -> Result<()> {
    // Too large for the pool's reserve, from which a usual state gets its room.
    const SIZE: i64 = 96 * MIB;
    run_with_room(cluster().pool_bytes(SIZE as u64), async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let claim = |name: &str| {
            let mut request = create(name, SIZE);
            request.parameters.insert("csi.storage.k8s.io/pvc/name".into(), name.into());
            request.parameters.insert("csi.storage.k8s.io/pvc/namespace".into(), "shop".into());
            request
        };
        let volume = retry("create", || csi.create(claim("database"))).await?.volume_id;
        write(lab, &csi, &volume, &vec![1; SIZE as usize]).await?;
        retry("delete", || csi.delete(&volume)).await?;
        let entry = entries(lab).await?.pop().context("the trash is empty")?;
        let id = entry["id"].as_str().context("no ID")?;
        ensure!(entry["held_ms"].as_u64() > Some(0), "{entry}");
        eventually("the refusal names the way out", async || {
            expect_refused(csi.create(claim("successor")).await, Code::ResourceExhausted, &[id, "purge"])
        })
        .await?;
        ensure!(entries(lab).await?[0]["early_removal"].is_null());

        retry("create", || csi.create(claim("persistent-state-for-web-a"))).await?;
        ensure!(entries(lab).await?[0]["early_removal"]["reason"].is_string());
        expect_refusal(lab, &["undelete-volume", "default", id], "removed").await?;
        eventually("the removal is a problem", async || {
            let status = ctl(lab, &["status", "-o", "json"]).await?.stdout;
            ensure!(status.contains("trash_removed_early") && status.contains(id), "{status}");
            Ok(())
        })
        .await?;
        ctl_ok(lab, &["purge", id, "--yes"]).await?;
        ensure!(entries(lab).await?.is_empty());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn routeros_keeps_a_volume_only_if_its_class_asks() -> Result<()> {
    Lab::run(async |lab| {
        // A new cluster refuses the parameter until its leader has asked each member for its version.
        eventually("the cluster version has risen", async || {
            let version = lab.status(&lab.leader_name().await?).await?.cluster_version;
            ensure!(version == CLUSTER_VERSION, "it is {version}");
            Ok(())
        })
        .await?;
        let (csi, mut request) = (lab.csi("controller-1")?, create(VOLUME, MIB));
        request.parameters.insert("trashSeconds".into(), "7200".into());
        retry("create", || csi.create(request.clone())).await?;
        let plain = retry("create", || csi.create(create("plain", MIB))).await?.volume_id;
        for volume in [VOLUME, &plain] {
            retry("delete", || csi.delete(volume)).await?;
        }
        let found = entries(lab).await?;
        ensure!(matches!(&found[..], [entry] if entry["id"] == VOLUME), "{found:?}");
        ensure!(!ctl_eventually_ok(lab, &["orphans"]).await?.contains(VOLUME));

        let reply = ctl_eventually_ok(lab, &["undelete-volume", "default", VOLUME]).await?;
        ensure!(reply.contains("7200"), "{reply}");
        ctl_eventually_ok(lab, &["undelete-volume", "default", VOLUME, "--finish"]).await?;
        retry("publish", || csi.publish(VOLUME, "node-a")).await?;
        retry("unpublish", || csi.unpublish(VOLUME, "node-a")).await?;
        retry("delete", || csi.delete(VOLUME)).await?;
        ctl_ok(lab, &["purge", VOLUME, "--yes"]).await?;
        ensure!(ctl_ok(lab, &["trash"]).await?.contains("has no trash"));
        let volume = retry("create", || csi.create(create("a", MIB))).await?.volume_id;
        expect_refusal(lab, &["rollback", &format!("{volume}={VOLUME}")], "RouterOS").await
    })
    .await
}
