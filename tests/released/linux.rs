//! 0.2.0 with a Linux server, whose NVMe target is simulated. Its pool and its ledger have no IDs.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lab::dev::{Appliance, Cluster, ClusterBuilder, STORAGE_SERVER, Server};
use tests::callers::Callers;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, create, delete, eventually, retry, unpublish};
use tests::{Lab, server, tools};

use crate::files::{self, expect_output, expect_recorded, unpack};
use crate::upgrade::{
    CALL_MS, expect_downgrade_refused, expect_node_works, kill_leaders_until, replace, serve_once,
};

const COMMIT: &str = "fe73838";
const RECORDED: &str = "fe73838/linux";

fn cluster(directory: &Path) -> ClusterBuilder {
    Cluster::builder().appliance(Appliance::Linux).directory(directory)
}

/// The recorded server is as after a reboot.
fn restore_exports(lab: &Lab, program: &Path) -> Result<()> {
    let mut restore = Command::new(program);
    let output = restore
        .args(["storage-server", "restore", "--config"])
        .arg(lab.config_path(STORAGE_SERVER))
        .output()?;
    ensure!(output.status.success() && server::offered(lab)?.len() == 5, "{output:?}");
    Ok(())
}

fn expect_content(lab: &Lab) -> Result<()> {
    for line in fs::read_to_string(files::path("fe73838/content.txt"))?.lines() {
        let [name, size, text] = line.splitn(3, "  ").collect::<Vec<_>>()[..] else { bail!("{line}") };
        let file = File::open(lab.server_config().directory.join(name))?;
        ensure!(file.metadata()?.len().to_string() == size, "{name} has another size");
        ensure!(BufReader::new(file).lines().next().context("no line")?? == text, "{name} has other data");
    }
    Ok(())
}

/// Waits until the pool and the ledger name each other, and the leader finds nothing wrong.
async fn expect_owned(lab: &Lab) -> Result<()> {
    eventually("the pool and the ledger have their IDs", async || {
        let status = lab.status(&lab.leader_name().await?).await?;
        let identity = server::client(lab)?.identity().await?.unwrap_or_default();
        ensure!(
            identity.owner.map(String::from) == Some(status.cluster_id.clone()),
            "the pool has another owner"
        );
        ensure!(
            identity.pool.map(String::from) == status.pool_id && status.findings.is_empty(),
            "{status:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_and_the_pool_open_whole_and_get_their_ids() -> Result<()> {
    let directory = unpack(RECORDED)?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        restore_exports(lab, &tools::rds_csi()?)?;
        expect_recorded(lab, RECORDED).await?;
        expect_owned(lab).await?;
        expect_output(lab, RECORDED, "snapshots").await?;
        expect_content(lab)?;
        ensure!(lab.ledger().await?.iter().all(|volume| volume.appliance == "default"));
        let csi = lab.csi("controller-0")?;
        let listed: serde_json::Value =
            serde_json::from_str(&ctl_ok(lab, &["snapshots", "-o", "json"]).await?)?;
        for snapshot in listed["snapshots"].as_array().context("no list")? {
            let id = snapshot["id"].as_str().context("no ID")?;
            retry("delete a snapshot", || csi.delete_snapshot(id)).await?;
        }
        for volume in lab.ledger().await? {
            retry("unpublish", || csi.unpublish(unpublish(&volume.id, ""))).await?;
            retry("delete", || csi.delete(delete(&volume.id))).await?;
        }
        server::expect_empty(lab, Appliance::Linux).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ledger_gets_the_pool_only_by_a_restore() -> Result<()> {
    let directory = unpack(RECORDED)?;
    (0..3)
        .try_for_each(|number| fs::remove_dir_all(directory.path().join(format!("controller-{number}"))))?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        restore_exports(lab, &tools::rds_csi()?)?;
        let csi = lab.csi("controller-0")?;
        eventually("the pool is refused", async || {
            ensure!(ctl_ok(lab, &["status"]).await?.contains("has volumes of another cluster"));
            Ok(())
        })
        .await?;
        ctl_eventually_ok(
            lab,
            &["restore", files::path("fe73838/ledger.backup").to_str().context("not UTF-8")?],
        )
        .await?;
        expect_owned(lab).await?;
        for list in ["volumes", "snapshots"] {
            expect_output(lab, RECORDED, list).await?;
        }
        retry("create", || csi.create(create("new", MIB))).await?;
        ensure!(server::offered(lab)?.len() == 5);
        expect_content(lab)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_on_another_appliance_gives_a_new_ledger_no_claim_to_the_pool() -> Result<()> {
    let directory = unpack(RECORDED)?;
    (0..3)
        .try_for_each(|number| fs::remove_dir_all(directory.path().join(format!("controller-{number}"))))?;
    Lab::run_on(cluster(directory.path()).server(Server::named("own")), async |lab| {
        let (csi, mut request) = (lab.csi("controller-0")?, create("new", MIB));
        request.parameters.insert("pools".to_owned(), "own".to_owned());
        retry("create", || csi.create(request.clone())).await?;
        eventually("the pool is still refused", async || {
            ensure!(ctl_ok(lab, &["status"]).await?.contains("has no owner, and volumes of another cluster"));
            Ok(())
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_pool_is_not_claimed_at_the_upgrade() -> Result<()> {
    let directory = unpack(RECORDED)?;
    fs::remove_dir_all(directory.path().join("appliance"))?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        eventually("the pool is refused", async || {
            ensure!(ctl_ok(lab, &["status"]).await?.contains("none of the volumes of this cluster"));
            Ok(())
        })
        .await?;
        ensure!(server::client(lab)?.identity().await?.is_some_and(|identity| identity.owner.is_none()));
        Ok(())
    })
    .await
}

/// Node c has the new plugin, node a the old one.
async fn add_a_server(lab: &mut Lab, callers: &mut Callers) -> Result<()> {
    let settings = lab.create_server(&Server::named("new"))?;
    for name in lab.controllers() {
        callers.wait_for_progress().await?;
        lab.terminate(&name).await?;
        lab.change_appliances(&name, |all| drop(all.insert("new".to_owned(), settings.clone().into())))?;
        lab.start_again(&name).await?;
    }
    let (csi, mut answers) = (lab.csi("controller-0")?, Vec::new());
    for node in ["node-c", "node-a"] {
        let mut request = create(&format!("on-{node}"), MIB);
        request.parameters.insert("pools".to_owned(), "new".to_owned());
        answers.push(ConnectedVolume::requested(lab, &csi, request, node).await);
    }
    ensure!(
        matches!(&answers[..], [Ok(_), Err(refusal)] if refusal.to_string().contains("plugin is too old")),
        "{answers:?}"
    );
    Ok(())
}

/// Replaces the controllers and the node plugins under load, with the server's program before or after them.
async fn upgrade(is_server_first: bool) -> Result<()> {
    let (old, new) = (tools::released(COMMIT)?.canonicalize()?, tools::rds_csi()?);
    let directory = unpack(RECORDED)?;
    serve_once(&old, directory.path(), &["--appliance", "linux"]).await?;
    let link = directory.path().join("server-program");
    symlink(if is_server_first { &new } else { &old }, &link)?;
    for number in 0..3 {
        let file = directory.path().join(format!("controller-{number}.toml"));
        let (settings, program) = (fs::read_to_string(&file)?, old.display().to_string());
        ensure!(settings.contains(&program), "{settings}");
        fs::write(file, settings.replace(&program, &link.display().to_string()))?;
    }
    Lab::run_on(cluster(directory.path()).released(&old), async |lab| {
        restore_exports(lab, &link)?;
        let (controllers, exports) = (lab.controllers(), server::offered(lab)?);
        let mut callers = Callers::start(lab)?;
        for (at, name) in controllers.iter().enumerate().rev() {
            callers.wait_for_progress().await?;
            replace(lab, name, &new).await?;
            // An upgraded leader must not lock the others out.
            if at == 1 {
                for leaders in [&controllers[1..], &controllers[..1]] {
                    kill_leaders_until(lab, leaders).await?;
                    callers.wait_for_progress().await?;
                }
            }
        }
        if !is_server_first {
            eventually("the old server is reported", async || {
                ensure!(ctl_ok(lab, &["status"]).await?.contains("older than the controllers"));
                Ok(())
            })
            .await?;
            fs::remove_file(&link)?;
            symlink(&new, &link)?;
            for name in &controllers {
                callers.wait_for_progress().await?;
                replace(lab, name, &new).await?;
            }
        }
        expect_owned(lab).await?;
        expect_downgrade_refused(lab, &controllers[1], &old, &new).await?;
        expect_node_works(lab, &controllers[0], "node-c").await?;
        replace(lab, "node-c", &new).await?;
        expect_node_works(lab, &controllers[0], "node-c").await?;
        if is_server_first {
            add_a_server(lab, &mut callers).await?;
        }
        callers.wait_for_progress().await?;
        let slowest = callers.finish().await?;
        ensure!(slowest < Duration::from_millis(CALL_MS), "a call took {slowest:?}");
        let offered = server::offered(lab)?;
        ensure!(exports.iter().all(|export| offered.contains(export)), "the upgrade ended an export");
        expect_content(lab)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_keeps_serving_with_the_server_first() -> Result<()> {
    upgrade(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_keeps_serving_with_the_server_last() -> Result<()> {
    upgrade(false).await
}
