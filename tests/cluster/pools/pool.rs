//! The pool and the ledger belong together: other pools and clusters are refused, and differences are repaired or shown. The
//! Linux server is the real program, with a simulated NVMe target.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::{Cluster, STORAGE_SERVER};
use lab::http;
use proto::operator::v1::Finding;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::server::{self, offered};
use tests::{Lab, lose_everything, tools};
use tokio::time::timeout;

use crate::pools::linux::cluster;

const NODE: &str = "node-a";

/// Runs `rds-csi storage-server`, and returns all that it printed.
pub(crate) fn on_server(lab: &Lab, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(tools::rds_csi()?);
    let output = command
        .arg("storage-server")
        .arg("--config")
        .arg(lab.config_path(STORAGE_SERVER))
        .args(arguments)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Copies the pool as a backup program would.
pub(crate) fn back_up(lab: &Lab) -> Result<PathBuf> {
    let (pool, copy) = (lab.server_config().directory, lab.directory().join("copy"));
    let _lock = server::lock(&pool)?;
    // The ledger's backups have a lock of their own, and `cp` fails for a file that is renamed meanwhile.
    let backups = pool.join(".rds-csi/ledger");
    let backups = fs::create_dir_all(&backups).and_then(|()| fs::File::open(&backups))?;
    backups.lock()?;
    ensure!(Command::new("cp").arg("-a").arg(pool).arg(&copy).status()?.success());
    Ok(copy)
}

/// The server loses its exports, and gets `other` in place of its pool, which is kept there.
pub(crate) fn swap_pool(lab: &Lab, other: &Path) -> Result<()> {
    let pool = lab.server_config().directory;
    let _lock = server::lock(&pool)?;
    fs::remove_dir_all(lab.state_directory(STORAGE_SERVER))?;
    Ok(rustix::fs::renameat_with(
        rustix::fs::CWD,
        &pool,
        rustix::fs::CWD,
        other,
        rustix::fs::RenameFlags::EXCHANGE,
    )?)
}

fn file_of(lab: &Lab, volume: &ConnectedVolume) -> PathBuf {
    format!("{}{}/{}.img", lab.server_config().directory.display(), volume.context["volumePath"], volume.id)
        .into()
}

async fn pool_id(lab: &Lab) -> Result<String> {
    eventually("the ledger knows its pool", async || {
        lab.status("controller-0").await?.pool_id.context("none")
    })
    .await
}

async fn findings(lab: &Lab) -> Result<Vec<Finding>> {
    Ok(lab.status(&lab.leader_name().await?).await?.findings)
}

/// Waits until the subjects of the findings are these, and returns their messages.
pub(crate) async fn expect_findings(lab: &Lab, subjects: &[&str]) -> Result<String> {
    eventually("the leader reports its findings", async || {
        let found = findings(lab).await?;
        ensure!(found.iter().map(|finding| &finding.subject).eq(subjects), "{found:?}");
        Ok(found.into_iter().map(|finding| finding.message + "\n").collect())
    })
    .await
}

/// Fails unless a creation is refused with all of these words.
async fn expect_refused(lab: &Lab, words: &[&str]) -> Result<()> {
    let csi = lab.csi("controller-0")?;
    eventually("a creation is refused", async || {
        let refused = csi.create(create("refused", MIB)).await.err().context("a volume was created")?;
        ensure!(words.iter().all(|word| refused.message().contains(word)), "{refused:?}");
        Ok(())
    })
    .await
}

async fn rebuild(lab: &Lab, command: &str) -> Result<String> {
    let objects = lab.directory().join("objects.json");
    fs::write(&objects, r#"{"items": []}"#)?;
    // Its status says whether all volumes were imported, and these have no PersistentVolumes.
    let output =
        ctl(lab, &[command, "--from-json", objects.to_str().context("not UTF-8")?, "--apply"]).await?;
    Ok(output.stdout + &output.stderr)
}

/// Elects leaders until the term is at least this one.
async fn reach_term(lab: &mut Lab, term: u64) -> Result<()> {
    while lab.status(&lab.leader_name().await?).await?.term < term {
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        lab.start_again(&leader).await?;
    }
    Ok(())
}

/// A client plays the leader of the pool's owner. RouterOS cannot tell whether that runs.
async fn expect_no_rebuild_beside_owner(lab: &Lab) -> Result<()> {
    let owner = server::client(lab)?;
    let Some(pool) = &owner.succession else { return Ok(()) };
    let identity = owner.identity().await?.context("no identity")?;
    let cluster = identity.owner.clone().context("no owner")?;
    owner.require_ownership()?.act_for(backend::Claimant { cluster, pool: identity.pool.clone() });
    let mut rebuilding = pin!(rebuild(lab, "rebuild"));
    let printed = loop {
        pool.describe(BTreeMap::new()).await?;
        if let Ok(printed) = timeout(Duration::from_secs(5), &mut rebuilding).await {
            break printed?;
        }
    };
    ensure!(printed.contains("another cluster is using the pool"), "{printed}");
    ensure!(owner.identity().await? == Some(identity), "the pool was taken");
    Ok(())
}

async fn second_cluster_needs_a_rebuild(lab: &mut Lab) -> Result<()> {
    let volume = ConnectedVolume::create(lab, &lab.csi("controller-0")?, "first", NODE).await?;
    let (pool, first) = (pool_id(lab).await?, lab.status("controller-0").await?.cluster_id);
    let appliance = server::client(lab)?;
    let term = appliance.fencing.highest_term().await?;

    lose_everything(lab).await?;
    reach_term(lab, term + 1).await?;
    let second = lab.status("controller-0").await?.cluster_id;
    expect_refused(lab, &[&pool, &first, &second]).await?;
    let deleted = lab.csi("controller-0")?.delete(&volume.id).await;
    ensure!(deleted.is_err(), "a ledger with only a pending creation has confirmed a deletion");
    ensure!(expect_findings(lab, &["identity"]).await?.contains(&first));
    ensure!(rebuild(lab, "adopt").await?.contains(&first));
    expect_refused(lab, &[&first]).await?;
    ensure!(appliance.volumes.list().await?.len() == 1);

    expect_no_rebuild_beside_owner(lab).await?;
    rebuild(lab, "rebuild").await?;
    let csi = lab.csi("controller-0")?;
    retry("create", || csi.create(create("second", MIB))).await?;
    ensure!(pool_id(lab).await? == pool);
    let owner = appliance.identity().await?.and_then(|identity| identity.owner);
    ensure!(owner.is_some_and(|owner| owner.as_str() == second));
    ensure!(volume.is_connected(lab), "the takeover disconnected a volume");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_gets_a_linux_server_only_by_a_rebuild() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        second_cluster_needs_a_rebuild(lab).await?;
        // The export of the lost ledger may have a running VM.
        eventually("the export is reported", async || {
            ensure!(ctl_ok(lab, &["status"]).await?.contains("for a ledger that was lost"));
            Ok(())
        })
        .await?;
        ensure!(offered(lab)?.len() == 1);
        // A controller of 0.2.0 names no cluster.
        let refused = server::client(lab)?.fencing.begin_term(1 << 30).await;
        ensure!(matches!(refused, Err(backend::BackendError::Foreign { .. })), "{refused:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_cluster_gets_routeros_only_by_a_rebuild() -> Result<()> {
    Lab::run_on(Cluster::builder(), second_cluster_needs_a_rebuild).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_pool_is_not_accepted_in_place_of_the_real_one() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let volume = ConnectedVolume::create(lab, &csi, "kept", NODE).await?;
        let idle = retry("create", || csi.create(create("idle", MIB))).await?.volume_id;
        let (pool, other) = (pool_id(lab).await?, lab.directory().join("other"));
        let backup = lab.directory().join("ledger.backup").display().to_string();
        ctl_eventually_ok(lab, &["backup", &backup]).await?;
        fs::create_dir(&other)?;
        swap_pool(lab, &other)?;
        on_server(lab, &["init"])?;

        expect_refused(lab, &[&pool, "keep the claims"]).await?;
        ensure!(csi.delete(&idle).await.is_err(), "a volume was deleted in the wrong pool");
        ensure!(csi.unpublish(&volume.id, NODE).await.is_err(), "the wrong pool confirmed a cut");
        expect_findings(lab, &["identity"]).await?;
        let shown = ctl_ok(lab, &["volumes"]).await?;
        ensure!(shown.contains(&pool) && !shown.contains("delete the claim"), "{shown}");
        ensure!(server::client(lab)?.fencing.highest_term().await? == 0, "the wrong pool was changed");

        lose_everything(lab).await?;
        let refused = ctl(lab, &["restore", &backup]).await?;
        ensure!(!refused.success && refused.stderr.contains(&pool), "{refused:?}");
        fs::create_dir_all(lab.state_directory(STORAGE_SERVER))?;
        swap_pool(lab, &other)?;
        on_server(lab, &["restore"])?;
        ctl_eventually_ok(lab, &["restore", &backup]).await?;
        let csi = lab.csi("controller-0")?;
        retry("delete", || csi.delete(&idle)).await?;
        ensure!(pool_id(lab).await? == pool);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_pool_never_serves_an_export_that_was_cut() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let moved = ConnectedVolume::create(lab, &csi, "moved", NODE).await?;
        let grown = ConnectedVolume::create(lab, &csi, "grown", NODE).await?;
        pool_id(lab).await?;
        let copy = back_up(lab)?;
        retry("expand", || csi.expand(&grown.id, 256 * MIB)).await?;
        retry("unpublish", || csi.unpublish(&moved.id, NODE)).await?;
        retry("publish", || csi.publish(&moved.id, "node-b")).await?;
        let snapshot = retry("snapshot", || csi.snapshot("lost", &grown.id)).await?.snapshot_id;

        for name in lab.controllers() {
            lab.kill(&name)?;
        }
        swap_pool(lab, &copy)?;
        let printed = on_server(lab, &["restore"])?;
        ensure!(offered(lab)?.is_empty() && printed.contains("older copy"), "{printed}");
        for name in lab.controllers() {
            lab.start(&name)?;
        }
        let subjects = [format!("volume {}", moved.id), format!("snapshot {snapshot}")];
        let found = expect_findings(lab, &[&subjects[0], &subjects[1]]).await?;
        ensure!(found.contains("to node node-b") && found.contains("delete the pod"), "{found}");
        ensure!(offered(lab)? == [grown.published["nvme_nqn"].as_str()]);
        ensure!(fs::metadata(file_of(lab, &grown))?.len() == 256 << 20);

        let csi = lab.csi("controller-0")?;
        retry("unpublish", || csi.unpublish(&moved.id, "node-b")).await?;
        retry("publish", || csi.publish(&moved.id, "node-b")).await?;
        retry("delete", || csi.delete_snapshot(&snapshot)).await?;
        expect_findings(lab, &[]).await?;
        // The pool is current again, so a reboot needs no controller.
        on_server(lab, &["stop"])?;
        ensure!(on_server(lab, &["restore"])?.contains("restored 2 exports"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_and_a_lost_file_are_shown_everywhere() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let (file, page) =
            (lab.config_path("controller-0"), TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string());
        lab.terminate("controller-0").await?;
        fs::write(&file, format!("status_page_address = '{page}'\n{}", fs::read_to_string(&file)?))?;
        lab.start_again("controller-0").await?;
        let csi = lab.csi("controller-0")?;
        let waiting = ConnectedVolume::create(lab, &csi, "waiting", NODE).await?;
        let lost = ConnectedVolume::create(lab, &csi, "lost", NODE).await?;
        on_server(lab, &["stop"])?;
        fs::remove_file(file_of(lab, &lost))?;
        expect_findings(lab, &["exports", &format!("volume {}", lost.id)]).await?;

        let (leader, remedy) = (lab.leader_name().await?, "systemctl restart rds-csi-exports");
        // The read waits until this replica has the findings.
        lab.csi("controller-0")?.list().await?;
        let page = http::get(&page, "/status.json").await?.text();
        for shown in [ctl_ok(lab, &["status"]).await?, ctl_ok(lab, &["volumes"]).await?, page] {
            ensure!(shown.contains(remedy) && shown.contains("is missing"), "{shown}");
        }
        let shown = ctl_ok(lab, &["volume", &waiting.id, "-o", "json"]).await?;
        ensure!(shown.contains(r#""export": "missing""#), "{shown}");
        let metrics = lab.metrics(&leader).await?;
        ensure!(
            metrics.contains(r#"rds_csi_appliance_findings{kind="exports",severity="error"} 1"#),
            "{metrics}"
        );

        on_server(lab, &["restore"])?;
        retry("unpublish", || csi.unpublish(&lost.id, NODE)).await?;
        retry("delete", || csi.delete(&lost.id)).await?;
        expect_findings(lab, &[]).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_member_of_a_partly_deleted_group_is_shown() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let mut volumes = Vec::new();
        for name in ["a", "b"] {
            volumes.push(retry("create", || csi.create(create(name, MIB))).await?.volume_id);
        }
        let all = [volumes[0].as_str(), volumes[1].as_str()];
        let group = retry("create", || csi.snapshot_group("g", &all)).await?;
        let (id, deleted, lost) = (&group.group_snapshot_id, &group.snapshots[0], &group.snapshots[1]);
        retry("delete", || csi.delete_snapshot(&deleted.snapshot_id)).await?;
        let file = format!(".rds-csi/snapshots/{id}/{}.img", lost.source_volume_id);
        fs::remove_file(lab.server_config().directory.join(&file))?;
        ensure!(expect_findings(lab, &[&format!("snapshot {id}")]).await?.contains(&file));
        retry("delete", || csi.delete_snapshot(&lost.snapshot_id)).await?;
        expect_findings(lab, &[]).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_by_hand_are_repaired() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let volume = ConnectedVolume::create(lab, &csi, "by-hand", NODE).await?;
        let grow = |mebibytes: u64| {
            File::options().write(true).open(file_of(lab, &volume))?.set_len(mebibytes << 20)
        };
        grow(256)?;
        retry("expand to less than the file", || csi.expand(&volume.id, 128 * MIB)).await?;

        // Another program clears the link, and a record is lost.
        let config = lab.server_config();
        let nqn = &volume.published["nvme_nqn"];
        let links = format!("ports/{}/subsystems", config.listen.port());
        fs::remove_file(lab.state_directory(STORAGE_SERVER).join(links).join(nqn))?;
        let record = config.directory.join(format!(".rds-csi/volumes/{}.json", volume.id));
        fs::write(&record, "")?;
        eventually("all is repaired", async || {
            ensure!(offered(lab)? == [nqn.as_str()] && fs::metadata(&record)?.len() > 0);
            ensure!(lab.ledger().await?.iter().map(|volume| volume.size_bytes).eq([256 << 20]));
            Ok(())
        })
        .await?;
        expect_findings(lab, &[]).await.map(drop)
    })
    .await
}
