//! A restore or a rebuild on a server that waits for its leader, as with the pool's disk in a new machine. Its nodes wait, and
//! each export that is ended gives a VM I/O errors.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use csi_client::create;
use lab::dev::STORAGE_SERVER;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use serde_json::json;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::server::{self, offered};
use tests::{Lab, lose_everything};

use crate::pools::linux::cluster;
use crate::pools::pool::{back_up, expect_findings, on_server, swap_pool};
use crate::restore::recover::{holders, list, persistent_volume, row, volume_attachment};

const NODE: &str = "node-a";

fn file(lab: &Lab, name: &str) -> String {
    lab.directory().join(name).display().to_string()
}

/// Writes the objects of these attached volumes, and returns the file.
fn objects(lab: &Lab, volumes: &[&ConnectedVolume]) -> Result<String> {
    let of_volume = |volume: &&ConnectedVolume| {
        let mut object = persistent_volume(&volume.id, MIB, "");
        object["spec"]["csi"]["volumeAttributes"] = json!(volume.context);
        [object, volume_attachment(&volume.id, &volume.node, 1, &volume.published)]
    };
    let path = file(lab, "objects.json");
    fs::write(&path, list(volumes.iter().flat_map(of_volume).collect()).to_string())?;
    Ok(path)
}

async fn lose_ledger_and_machine(lab: &mut Lab) -> Result<()> {
    lose_everything(lab).await?;
    lab.kill(STORAGE_SERVER)?;
    fs::remove_dir_all(lab.state_directory(STORAGE_SERVER))?;
    fs::remove_dir_all(lab.state_directory(STORAGE_SERVER).with_extension("state"))?;
    lab.start_again(STORAGE_SERVER).await?;
    let printed = on_server(lab, &["restore"])?;
    ensure!(offered(lab)?.is_empty() && printed.contains("older copy"), "{printed}");
    Ok(())
}

async fn export_count(lab: &Lab) -> Result<usize> {
    Ok(server::client(lab)?.require_attachment_exports()?.exports(None).await?.len())
}

/// Lets the command take the pool while no commit can follow, and then kills it with the leader. Returns when the next leader
/// has begun its term on the server.
async fn interrupt_after_takeover(lab: &mut Lab, arguments: &[&str]) -> Result<()> {
    let (server, leader) = (server::client(lab)?, lab.leader_name().await?);
    let (before, term) = (server.identity().await?, server.fencing.highest_term().await?);
    // The takeover is the first request that reads this file. As a FIFO, it holds that request.
    let record = lab.server_config().directory.join(".rds-csi/takeover.json");
    mkfifoat(CWD, &record, Mode::RUSR | Mode::WUSR)?;
    let followers = Vec::from_iter(lab.controllers().into_iter().filter(|name| *name != leader));
    let pids = Vec::from_iter(followers.iter().filter_map(|name| lab.pid(name)));
    let interruption = async {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let hold =
            eventually("the takeover has begun", async || Ok(open(&record, flags, Mode::empty())?)).await?;
        for pid in &pids {
            let pid = rustix::process::Pid::from_raw(i32::try_from(*pid)?).context("no process")?;
            rustix::process::kill_process(pid, rustix::process::Signal::STOP)?;
        }
        drop(hold);
        eventually("the pool has a new owner", async || {
            ensure!(server.identity().await? != before);
            Ok(())
        })
        .await
    };
    tokio::select! {
        ended = ctl_eventually_ok(lab, arguments) => bail!("the command has ended: {ended:?}"),
        interrupted = interruption => interrupted?,
    }
    // A follower may be the one that runs the command.
    for name in lab.controllers() {
        lab.kill(&name)?;
    }
    for name in lab.controllers() {
        lab.start(&name)?;
    }
    eventually("a leader has begun its term on the server", async || {
        ensure!(server.fencing.highest_term().await? > term + (1 << 16));
        Ok(())
    })
    .await
}

async fn decides_nothing_until_repeated(
    lab: &mut Lab,
    arguments: &[&str],
    volume: &ConnectedVolume,
) -> Result<()> {
    interrupt_after_takeover(lab, arguments).await?;
    let (csi, remedy) = (lab.csi("controller-0")?, format!("rds-csi ctl {}", arguments[0]));
    eventually("each request is refused", async || {
        ensure!(export_count(lab).await? == 1, "the export was cut");
        let refusal = csi.create(create("new", MIB)).await.err().context("a volume was created")?;
        ensure!(refusal.message().contains(&remedy), "{refusal:?}");
        ensure!(ctl(lab, &["status"]).await?.stdout.contains(&remedy), "the status does not name the remedy");
        Ok(())
    })
    .await?;
    ensure!(csi.unpublish(&volume.id, NODE).await.is_err() && offered(lab)?.is_empty());

    eventually("the export is offered again", async || {
        if holders(lab, &volume.id).await.is_err() {
            ctl_ok(lab, arguments).await?;
        }
        ensure!(offered(lab)? == [volume.published["nvme_nqn"].as_str()]);
        Ok(())
    })
    .await?;
    ensure!(volume.is_connected(lab));
    retry("create", || csi.create(create("new", MIB))).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_is_interrupted_after_the_takeover_cuts_nothing() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let volume = ConnectedVolume::create(lab, &lab.csi("controller-0")?, "waiting", NODE).await?;
        let backup = file(lab, "ledger.backup");
        ctl_ok(lab, &["backup", &backup]).await?;
        lose_ledger_and_machine(lab).await?;
        decides_nothing_until_repeated(lab, &["restore", &backup], &volume).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_that_is_interrupted_after_the_takeover_cuts_nothing() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let volume = ConnectedVolume::create(lab, &lab.csi("controller-0")?, "waiting", NODE).await?;
        let objects = objects(lab, &[&volume])?;
        lose_ledger_and_machine(lab).await?;
        decides_nothing_until_repeated(lab, &["rebuild", "--from-json", &objects, "--apply"], &volume).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_imports_and_drops_what_has_changed_since_the_backup() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let mut moved = ConnectedVolume::create(lab, &csi, "moved", NODE).await?;
        let deleted = ConnectedVolume::create(lab, &csi, "deleted", NODE).await?;
        let snapshot = retry("snapshot", || csi.snapshot("nightly", &moved.id)).await?.snapshot_id;
        let backup = file(lab, "ledger.backup");
        ctl_ok(lab, &["backup", &backup]).await?;
        for volume in [&moved, &deleted] {
            retry("unpublish", || csi.unpublish(&volume.id, NODE)).await?;
        }
        retry("delete", || csi.delete(&deleted.id)).await?;
        retry("delete", || csi.delete_snapshot(&snapshot)).await?;
        moved.node = "node-b".to_owned();
        moved.published = retry("publish", || csi.publish(&moved.id, &moved.node)).await?;
        moved.stage(lab).await?;

        lose_ledger_and_machine(lab).await?;
        // At the first attempt, although the cluster has just formed.
        ctl_ok(lab, &["restore", &backup]).await?;
        let mut volumes = [&moved.id, &deleted.id].map(|id| format!("volume {id}"));
        volumes.sort();
        let found =
            expect_findings(lab, &["exports", &volumes[0], &volumes[1], &format!("snapshot {snapshot}")])
                .await?;
        ensure!(found.matches("--drop-deleted").count() == 2 && export_count(lab).await? == 1, "{found}");

        let objects = objects(lab, &[&moved])?;
        let rebuild = ["rebuild", "--from-json", &objects, "--apply", "-o", "json"];
        for (flags, verdicts) in
            [(&[][..], ["updated", "deleted"]), (&["--drop-deleted"], ["known", "dropped"])]
        {
            let shown = ctl_eventually_ok(lab, &[&rebuild[..], flags].concat()).await?;
            let found = [&moved.id, &deleted.id, &snapshot].map(|id| row(&shown, id).unwrap_or_default().0);
            ensure!(found == [verdicts[0], verdicts[1], verdicts[1]], "{shown}");
        }
        expect_findings(lab, &[]).await?;
        ensure!(offered(lab)? == [moved.published["nvme_nqn"].as_str()] && moved.is_connected(lab));
        let copy = back_up(lab)?;
        retry("unpublish", || csi.unpublish(&moved.id, &moved.node)).await?;
        ensure!(export_count(lab).await? == 0);

        swap_pool(lab, &copy)?;
        on_server(lab, &["restore"])?;
        eventually("an older copy of the pool loses the lost ledger's export again", async || {
            ensure!(export_count(lab).await? == 0);
            Ok(())
        })
        .await
    })
    .await
}
