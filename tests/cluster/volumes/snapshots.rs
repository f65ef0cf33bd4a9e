//! Snapshots and clones beyond what csi-sanity covers: data, groups, failover, orphans and recovery.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use csi_client::{CreateOptions, Csi, create, file_system, of_snapshot, of_volume, read_only, rwx_block};
use proto::csi::v1::{ListSnapshotsRequest, Snapshot, VolumeGroupSnapshot};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use serde_json::json;
use state_machine::AppliancePath;
use tempfile::TempDir;
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::{MIB, eventually, expect_refused, retry};
use tests::{Lab, lose_everything, server};
use tonic::Code;

use crate::pools::linux::cluster;

pub(crate) fn file(lab: &Lab, volume: &str) -> Result<File> {
    let path = lab.server_config().directory.join(format!("storage-pool/rds-csi/{volume}.img"));
    Ok(File::options().read(true).write(true).open(path)?)
}

/// A volume that begins with its own ID.
async fn marked(lab: &Lab, csi: &Csi, name: &str) -> Result<String> {
    let id = retry("create", || csi.create(create(name, MIB))).await?.volume_id;
    file(lab, &id)?.write_all_at(id.as_bytes(), 0)?;
    Ok(id)
}

async fn expect_restores(lab: &Lab, csi: &Csi, snapshot: &str, mark: &str) -> Result<()> {
    let request = create("restored", 0).with_source(of_snapshot(snapshot));
    let volume = retry("restore", || csi.create(request.clone())).await?;
    ensure!(
        volume.capacity_bytes == MIB && volume.content_source == request.volume_content_source,
        "{volume:?}"
    );
    let mut found = vec![0; mark.len()];
    file(lab, &volume.volume_id)?.read_exact_at(&mut found, 0)?;
    ensure!(found == mark.as_bytes(), "{snapshot} has other data");
    retry("delete", || csi.delete(&volume.volume_id)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_completes_a_group_whose_members_are_listed_and_restored_alone() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let (leader, follower) = (lab.leader_name().await?, lab.follower_name().await?);
        let csi = lab.csi(&follower)?;
        let (a, b) = (marked(lab, &csi, "a").await?, marked(lab, &csi, "b").await?);
        let both = [a.as_str(), &b];
        expect_refused(
            csi.snapshot_group("g", &[&a, &a]).await,
            Code::InvalidArgument,
            &["source_volume_ids[1]"],
        )?;
        expect_refused(
            csi.snapshot_group("g", &[a.as_str(); 33]).await,
            Code::InvalidArgument,
            &["at most 32"],
        )?;
        expect_refused(
            csi.snapshot_group("g", &[&a, "../b"]).await,
            Code::InvalidArgument,
            &["source_volume_ids[1]"],
        )?;
        expect_refused(csi.snapshot_group("g", &[&a, "pvc-none"]).await, Code::NotFound, &["pvc-none"])?;

        let lock = server::lock(&lab.server_config().directory)?;
        let kill_leader = async {
            eventually("the intent is recorded", async || {
                ctl_ok(lab, &["snapshots"]).await?.find("Creating").context("not yet")
            })
            .await?;
            lab.kill(&leader)?;
            drop(lock);
            lab.start_again(&leader).await
        };
        let (group, ()) = tokio::try_join!(retry("create", || csi.snapshot_group("g", &both)), kill_leader)?;
        expect_refused(csi.snapshot_group("g", &[&a]).await, Code::AlreadyExists, &["another source"])?;

        let mut page = ListSnapshotsRequest { max_entries: 1, ..Default::default() };
        for member in &group.snapshots {
            retry("delete", || csi.delete(&member.source_volume_id)).await?;
            expect_restores(lab, &csi, &member.snapshot_id, &member.source_volume_id).await?;
            let listed = lab.csi(&follower)?.controller().list_snapshots(page.clone()).await?.into_inner();
            let alone = Snapshot { group_snapshot_id: String::new(), ..member.clone() };
            ensure!(member.group_snapshot_id == group.group_snapshot_id, "{member:?}");
            ensure!(
                listed.entries.iter().map(|entry| entry.snapshot.as_ref()).eq([Some(&alone)]),
                "{listed:?}"
            );
            page.starting_token = listed.next_token;
        }
        ensure!(group.snapshots.len() == 2 && page.starting_token.is_empty());
        ensure!(retry("create again", || csi.snapshot_group("g", &both)).await? == group);

        let half = VolumeGroupSnapshot { snapshots: group.snapshots[..1].to_vec(), ..group.clone() };
        expect_refused(csi.delete_group(&half).await, Code::InvalidArgument, &["snapshot_ids"])?;
        retry("delete", || csi.delete_group(&group)).await?;
        server::expect_empty(lab, lab::dev::Appliance::Linux).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_a_group_are_deleted_one_by_one() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let volumes =
            [marked(lab, &csi, "a").await?, marked(lab, &csi, "b").await?, marked(lab, &csi, "c").await?];
        let all = volumes.each_ref().map(String::as_str);
        let (group, other) = (
            retry("create", || csi.snapshot_group("g", &all)).await?,
            retry("create", || csi.snapshot_group("h", &all)).await?,
        );
        let [first, second, last] = [0, 1, 2].map(|position| &group.snapshots[position]);
        let delete_member =
            async |member: &Snapshot| retry("delete", || csi.delete_snapshot(&member.snapshot_id)).await;
        tokio::try_join!(delete_member(second), delete_member(first))?;
        delete_member(&other.snapshots[0]).await?;
        retry("delete a partly deleted group", || csi.delete_group(&other)).await?;
        let stored = server::client(lab)?.snapshots().await?;
        ensure!(
            stored.len() == 1
                && stored[0].data_bytes.keys().map(|id| id.as_str()).eq([&last.source_volume_id]),
            "{stored:?}"
        );

        let backup = lab.directory().join("backup").display().to_string();
        ctl_ok(lab, &["backup", &backup]).await?;
        lose_everything(lab).await?;
        ctl_eventually_ok(lab, &["restore", &backup]).await?;
        let listed = ctl_eventually_ok(lab, &["snapshots"]).await?;
        ensure!(listed.contains(&last.snapshot_id) && !listed.contains(&first.snapshot_id), "{listed}");
        expect_restores(lab, &csi, &last.snapshot_id, &last.source_volume_id).await?;
        for volume in &volumes {
            retry("delete", || csi.delete(volume)).await?;
        }

        let objects = lab.directory().join("objects").display().to_string();
        fs::write(&objects, r#"{"kind": "List", "items": []}"#)?;
        lose_everything(lab).await?;
        ctl_eventually_ok(lab, &["rebuild", "--from-json", &objects, "--apply"]).await?;
        let request = ListSnapshotsRequest::default();
        let listed =
            lab.csi("controller-1")?.controller().list_snapshots(request).await?.into_inner().entries;
        let listed: Vec<_> =
            listed.into_iter().filter_map(|entry| Some(entry.snapshot?.snapshot_id)).collect();
        ensure!(listed == [last.snapshot_id.as_str()], "after a rebuild: {listed:?}");

        for member in &group.snapshots {
            retry("delete", || csi.delete_snapshot(&member.snapshot_id)).await?;
        }
        server::expect_empty(lab, lab::dev::Appliance::Linux).await?;
        retry("delete a deleted group", || csi.delete_group(&group)).await
    })
    .await
}

/// A file system whose free space does not depend on the rest of this machine.
struct OwnFileSystem(TempDir);

impl OwnFileSystem {
    fn mount() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        mount("none", directory.path(), "tmpfs", MountFlags::empty(), c"size=1g").context("cannot mount")?;
        Ok(Self(directory))
    }
}

impl Drop for OwnFileSystem {
    fn drop(&mut self) {
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_restore_of_a_backups_snapshot_stays_read_only_through_a_rebuild() -> Result<()> {
    // Such a snapshot is refused unless a share of the whole file system is free.
    let own = OwnFileSystem::mount()?;
    Lab::run_on(cluster().directory(own.0.path()), async |lab| {
        let csi = lab.csi("controller-1")?;
        let source = marked(lab, &csi, "a").await?;
        let snapshot = retry("snapshot", || csi.snapshot_with("s", &source, &[("reservedPercent", "10")])).await?;
        let listed = ctl_ok(lab, &["snapshots"]).await?;
        ensure!(listed.contains(" 10% "), "{listed}");
        let readers = read_only(rwx_block());
        let writable =
            create("copy", 0).with_source(of_snapshot(&snapshot.snapshot_id));
        let request = writable.clone().with_capability(readers.clone());
        let (server, directory) = (server::client(lab)?, AppliancePath::parse("/storage-pool")?);
        let before = server.volumes.capacity(&directory).await?;
        let copy = retry("restore", || csi.create(request.clone())).await?;
        ensure!(server.volumes.capacity(&directory).await?.free_bytes == before.free_bytes);
        expect_refused(csi.create(writable).await, Code::AlreadyExists, &["access mode"])?;

        let (id, objects) = (&copy.volume_id, lab.directory().join("objects").display().to_string());
        let object = json!({"kind": "PersistentVolume", "metadata": {"name": "copy"},
            "spec": {"capacity": {"storage": "1Mi"}, "accessModes": ["ReadOnlyMany"], "volumeMode": "Block",
                     "csi": {"driver": "rds.csi.srvlab.io", "volumeHandle": id, "volumeAttributes": copy.volume_context}}});
        fs::write(&objects, json!({"kind": "List", "items": [object]}).to_string())?;
        lose_everything(lab).await?;
        // The source has no PersistentVolume.
        ctl_eventually_ok(lab, &["rebuild", "--from-json", &objects, "--apply", "--allow-refused"]).await?;
        let read = csi_client::Volume { capability: readers, ..csi_client::Volume::rwx_block(id) };
        eventually("it is attached", async || Ok(csi.publish_with(&read, "node-a").await?)).await?;
        expect_refused(csi.publish(id, "node-a").await, Code::FailedPrecondition, &["restored as ReadOnlyMany"])
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_no_pod_could_mount_is_refused() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let volume = marked(lab, &csi, "source").await?;
        let empty = retry("snapshot", || csi.snapshot("empty", &volume)).await?.snapshot_id;
        file(lab, &volume)?.write_all_at(b"XFSB", 0)?;
        let xfs = retry("snapshot", || csi.snapshot("xfs", &volume)).await?.snapshot_id;
        let block = |name, source| create(name, 0).with_source(source);
        let ext4 = |name, source| block(name, source).with_capability(file_system(""));
        for source in [of_snapshot(&xfs), of_volume(&volume)] {
            let refused = retry("copy", || csi.create(ext4("refused", source.clone()))).await;
            ensure!(format!("{refused:?}").contains("has the file system xfs, but ext4"), "{refused:?}");
        }
        for request in [block("block", of_snapshot(&xfs)), ext4("unformatted", of_snapshot(&empty))] {
            retry("copy", || csi.create(request.clone())).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshots_survive_the_loss_of_the_ledger_and_orphans_are_listed() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-1")?;
        let volume = marked(lab, &csi, "kept").await?;
        let [backup, objects] = ["backup", "objects"].map(|name| lab.directory().join(name).display().to_string());
        let old = retry("snapshot", || csi.snapshot("old", &volume)).await?.snapshot_id;
        ctl_ok(lab, &["backup", &backup]).await?;
        let new = retry("snapshot", || csi.snapshot("new", &volume)).await?.snapshot_id;

        // A snapshot of a damaged volume is undone, and does not keep it from being deleted.
        file(lab, &volume)?.set_len(0)?;
        let refused = retry("snapshot", || csi.snapshot("damaged", &volume)).await;
        ensure!(format!("{refused:?}").contains("was truncated"), "{refused:?}");
        retry("delete", || csi.delete(&volume)).await?;

        lose_everything(lab).await?;
        ensure!(ctl_eventually_ok(lab, &["restore", &backup]).await?.contains("1 snapshots"));
        expect_restores(lab, &csi, &old, &volume).await?;
        let orphans = ctl_eventually_ok(lab, &["orphans"]).await?;
        ensure!(orphans.contains(&new) && !orphans.contains(&old), "{orphans}");
        fs::write(&objects, r#"{"kind": "List", "items": []}"#)?;
        ctl_eventually_ok(lab, &["adopt", "--from-json", &objects, "--apply"]).await?;
        expect_restores(lab, &csi, &new, &volume).await?;

        let content = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotContent", "metadata": {"name": "new"},
            "spec": {"driver": "rds.csi.srvlab.io"}, "status": {"snapshotHandle": new}});
        let kubernetes = SimulatedApiServer::start([content]).await?;
        watch_simulated(lab, &kubernetes, "[orphans]\ngrace_seconds = 1").await?;
        eventually("the snapshot without a content is an orphan", async || {
            let (orphans, metrics) = (ctl_ok(lab, &["orphans"]).await?, lab.metrics(&lab.leader_name().await?).await?);
            ensure!(orphans.contains(&old) && !orphans.contains(&new), "{orphans}");
            ensure!(metrics.contains("rds_csi_ledger_entries{kind=\"snapshots\"} 2"), "{metrics}");
            ensure!(metrics.contains("rds_csi_pool_bytes{kind=\"snapshots\"} 8192"), "{metrics}");
            Ok(())
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn routeros_refuses_copies_and_says_why() -> Result<()> {
    Lab::run(async |lab| {
        let (csi, why) = (lab.csi("controller-1")?, "cannot copy volumes on RouterOS");
        expect_refused(csi.snapshot("s", "pvc-1").await, Code::Unimplemented, &[why])?;
        expect_refused(
            lab.csi("controller-1")?.snapshot_group("g", &["pvc-1"]).await,
            Code::Unimplemented,
            &[why],
        )?;
        let request = create("restored", MIB).with_source(of_snapshot("s"));
        expect_refused(csi.create(request).await, Code::InvalidArgument, &[why])
    })
    .await
}
