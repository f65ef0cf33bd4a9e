//! Rollbacks, with real controllers and a real pool. `src/kubectl-rds/tests` has the way from Kubernetes' names to these requests.

use std::fs;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, create};
use proto::operator::v1::{RollbackReply, RolledBack};

use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, lose_everything, server};

use super::snapshots::file;
use super::trash::{entries, expect_refusal, run_with_room};
use crate::pools::linux::cluster;

const NODE: &str = "node-a";

/// As a guest would, while the volume is attached.
pub(super) async fn write(lab: &Lab, csi: &Csi, volume: &str, data: &[u8]) -> Result<()> {
    retry("publish", || csi.publish(volume, NODE)).await?;
    file(lab, volume)?.write_all_at(data, 0)?;
    retry("unpublish", || csi.unpublish(volume, NODE)).await
}

fn expect_text(lab: &Lab, volume: &str, text: &str) -> Result<()> {
    let mut found = vec![0; text.len()];
    file(lab, volume)?.read_exact_at(&mut found, 0)?;
    ensure!(found == text.as_bytes(), "{volume} has {:?}, not {text:?}", String::from_utf8_lossy(&found));
    Ok(())
}

/// A volume with "NAME today", and its snapshot with "NAME monday".
async fn damaged(lab: &Lab, csi: &Csi, name: &str) -> Result<(String, String)> {
    let volume = retry("create", || csi.create(create(name, MIB))).await?.volume_id;
    write(lab, csi, &volume, format!("{name} monday").as_bytes()).await?;
    let snapshot = retry("snapshot", || csi.snapshot(name, &volume)).await?.snapshot_id;
    write(lab, csi, &volume, format!("{name} today").as_bytes()).await?;
    Ok((volume, snapshot))
}

/// Repeats the command until it succeeds, as its user would.
async fn roll_back(lab: &Lab, words: &[&str]) -> Result<Vec<RolledBack>> {
    let reply = ctl_eventually_ok(lab, &[&["rollback", "-o", "json"], words].concat()).await?;
    Ok(serde_json::from_str::<RollbackReply>(&reply)?.volumes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_goes_back_to_before_its_expansion_and_that_is_undone() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let (volume, snapshot) = damaged(lab, &csi, "a").await?;
        retry("expand", || csi.expand(&volume, 2 * MIB)).await?;
        file(lab, &volume)?.write_all_at(b"end", MIB as u64)?;
        let tail = |lab: &Lab| {
            let mut found = [1; 3];
            file(lab, &volume)?.read_exact_at(&mut found, MIB as u64)?;
            anyhow::Ok(found)
        };

        let (back, undo) = (format!("{volume}={snapshot}"), format!("{volume}=undo"));
        let planned = roll_back(lab, &[&back, "--dry-run"]).await?;
        ensure!(planned[0].state == "planned" && planned[0].grows, "{planned:?}");
        expect_text(lab, &volume, "a today")?;
        ensure!(entries(lab).await?.is_empty());

        let done = roll_back(lab, &[&back]).await?;
        expect_text(lab, &volume, "a monday")?;
        ensure!(tail(lab)? == [0; 3] && file(lab, &volume)?.metadata()?.len() == 2 * MIB as u64);
        // A second rollback would keep Monday's data as the one to undo to.
        ensure!(roll_back(lab, &[&back]).await?[0].state == "unchanged");
        let kept = entries(lab).await?;
        ensure!(
            kept.len() == 1 && kept[0]["id"] == done[0].kept_entry_id && kept[0]["kind"] == "replaced",
            "{kept:?}"
        );

        write(lab, &csi, &volume, b"a later").await?;
        let undone = roll_back(lab, &[&undo]).await?;
        ensure!(roll_back(lab, &[&undo]).await?[0].state == "unchanged");
        expect_text(lab, &volume, "a today")?;
        ensure!(tail(lab)? == *b"end");
        roll_back(lab, &[&format!("{volume}={}", undone[0].kept_entry_id)]).await?;
        expect_text(lab, &volume, "a later")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_unfit_volume_leaves_all_as_they_are() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let ((a, of_a), (b, of_b)) = (damaged(lab, &csi, "a").await?, damaged(lab, &csi, "b").await?);
        let (first, second, foreign) = (format!("{a}={of_a}"), format!("{b}={of_b}"), format!("{b}={of_a}"));
        retry("publish", || csi.publish(&b, NODE)).await?;
        expect_refusal(lab, &["rollback", &first, &second], NODE).await?;
        let planned = roll_back(lab, &[&first, &second, "--dry-run", "--assume-detached"]).await?;
        ensure!(planned[0].node_ids.is_empty() && planned[1].node_ids == [NODE], "{planned:?}");
        retry("unpublish", || csi.unpublish(&b, NODE)).await?;

        expect_refusal(lab, &["rollback", &first, &foreign], &of_a).await?;
        expect_refusal(lab, &["rollback", &first, &format!("{b}=undo")], &b).await?;
        retry("delete", || csi.delete_snapshot(&of_b)).await?;
        expect_refusal(lab, &["rollback", &first, &second], &of_b).await?;
        expect_text(lab, &a, "a today")?;
        expect_text(lab, &b, "b today")?;
        ensure!(entries(lab).await?.iter().all(|entry| entry["kind"] == "snapshot"));

        // As for the state of a VM that has migrated since its snapshot.
        roll_back(lab, &[&first, &foreign, "--of-any-volume", &b]).await?;
        expect_text(lab, &b, "a monday")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_disk_is_attached_until_the_next_leader_has_completed_the_rollback() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        let (leader, csi) = (lab.leader_name().await?, lab.csi(&lab.follower_name().await?)?);
        let ((a, of_a), (b, of_b)) = (damaged(lab, &csi, "a").await?, damaged(lab, &csi, "b").await?);
        let (first, second) = (format!("{a}={of_a}"), format!("{b}={of_b}"));
        // The pool passes the checks, but makes no change while it cannot read its fence.
        let fence = lab.server_config().directory.join(".rds-csi/fence");
        let lock = server::lock(&lab.server_config().directory)?;
        let number = fs::read(&fence)?;
        fs::write(&fence, "unreadable")?;
        drop(lock);
        eventually("the ledger has the rollback", async || {
            let output = ctl(lab, &["rollback", &first, &second, "--deadline=2"]).await?;
            let volumes = lab.ledger().await?;
            ensure!(
                !output.success && volumes.iter().all(|volume| volume.rolling_back_to.is_some()),
                "{output:?}"
            );
            Ok(())
        })
        .await?;
        lab.kill(&leader)?;
        eventually("the next leader refuses an attachment", async || {
            let refusal = csi.publish(&b, NODE).await.err().context("the volume was attached")?;
            ensure!(refusal.message().contains("roll"), "{refusal}");
            Ok(())
        })
        .await?;
        ensure!(lab.ledger().await?.iter().all(|volume| volume.attachments.is_empty()));

        fs::write(&fence, number)?;
        lab.start_again(&leader).await?;
        roll_back(lab, &[&first, &second]).await?;
        expect_text(lab, &a, "a monday")?;
        expect_text(lab, &b, "b monday")?;
        let kept = entries(lab).await?;
        ensure!(
            kept.len() == 2
                && kept[0]["rollback_id"] == kept[1]["rollback_id"]
                && kept[0]["rollback_volumes"] == 2,
            "{kept:?}"
        );
        roll_back(lab, &[&format!("{a}=undo"), &format!("{b}=undo")]).await?;
        expect_text(lab, &a, "a today")?;
        expect_text(lab, &b, "b today")?;
        retry("publish", || csi.publish(&b, NODE)).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_gets_deleted_data_and_its_own_outlives_the_ledger() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let ((old, _), (new, _)) = (damaged(lab, &csi, "old").await?, damaged(lab, &csi, "new").await?);
        retry("delete", || csi.delete(&old)).await?;
        let backup = lab.directory().join("backup").display().to_string();
        ctl_ok(lab, &["backup", &backup]).await?;
        let deleted = entries(lab).await?[0]["id"].as_str().context("no ID")?.to_owned();
        let kept = roll_back(lab, &[&format!("{new}={deleted}")]).await?.remove(0).kept_entry_id;
        ensure!(roll_back(lab, &[&format!("{new}={deleted}")]).await?[0].state == "unchanged");
        expect_text(lab, &new, "old today")?;

        lose_everything(lab).await?;
        ctl_eventually_ok(lab, &["restore", &backup]).await?;
        ctl_eventually_ok(lab, &["undelete-volume", "default", &kept]).await?;
        expect_text(lab, &kept, "new today")?;
        expect_text(lab, &new, "old today")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_and_its_snapshot_come_back_and_still_belong_together() -> Result<()> {
    run_with_room(cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let (volume, snapshot) = damaged(lab, &csi, "a").await?;
        retry("delete", || csi.delete_snapshot(&snapshot)).await?;
        retry("delete", || csi.delete(&volume)).await?;
        let all = entries(lab).await?;
        let id = |kind| all.iter().find(|entry| entry["kind"] == kind).and_then(|entry| entry["id"].as_str());
        let (volume, entry) = id("volume").zip(id("snapshot")).with_context(|| format!("{all:?}"))?;
        expect_refusal(lab, &["undelete-volume", "default", entry], "snapshot").await?;

        ctl_eventually_ok(lab, &["undelete-volume", "default", volume]).await?;
        let reply = ctl_eventually_ok(lab, &["undelete-snapshot", "default", entry]).await?;
        ensure!(reply == ctl_eventually_ok(lab, &["undelete-snapshot", "default", entry]).await?);
        for id in [volume, entry] {
            ctl_eventually_ok(lab, &["undelete-volume", "default", id, "--finish"]).await?;
        }
        ensure!(entries(lab).await?.is_empty());
        expect_text(lab, volume, "a today")?;
        let reply: serde_json::Value = serde_json::from_str(&reply)?;
        roll_back(lab, &[&format!("{volume}={}", reply["snapshot_id"].as_str().context("no ID")?)]).await?;
        expect_text(lab, volume, "a monday")
    })
    .await
}
