//! The programs of a release with a Linux server are replaced under load.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use csi_client::create;
use lab::dev::{ClusterBuilder, Server};
use state_machine::{CLUSTER_VERSION, POOL_VERSION};
use tests::callers::Callers;
use tests::connected::ConnectedVolume;
use tests::ctl::ctl_ok;
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, server, tools};

use crate::files::{count_attachments, unpack};
use crate::pool::{cluster, expect_content, expect_owned, restore_exports};
use crate::releases::{LAST, Release};
use crate::upgrade::{
    CALL_MS, expect_downgrade_refused, expect_node_works, kill_leaders_until, replace, serve_once,
};

/// Stands for the program that is installed on the server.
const SERVER_LINK: &str = "server-program";

/// Waits until `ctl status` has all these texts.
async fn expect_status(lab: &Lab, wanted: &[&str]) -> Result<()> {
    eventually(&format!("the status has {wanted:?}"), async || {
        let status = ctl_ok(lab, &["status"]).await?;
        ensure!(wanted.iter().all(|part| status.contains(part)), "{status}");
        Ok(())
    })
    .await
}

/// The version of a released program, as `ctl status` shows it.
fn shown_version(release: Release, program: &Path) -> Result<String> {
    if release.is_before_0_4() {
        return Ok("before 0.4.0".to_owned());
    }
    let printed = String::from_utf8(Command::new(program).arg("--version").output()?.stdout)?;
    let version = printed.trim().trim_start_matches("rds-csi ");
    ensure!(version.starts_with(release.version), "{printed}");
    Ok(version.to_owned())
}

/// The cluster whose settings the program `old` has written, with [`SERVER_LINK`] as the server's program.
fn released_cluster(directory: &Path, from: Release, old: &Path) -> Result<ClusterBuilder> {
    let link = directory.join(SERVER_LINK);
    let mut builder = cluster(directory).released(old);
    let mut changes = vec![(old.display().to_string(), link.display().to_string())];
    if !from.is_before_0_4() {
        // As on an installed server, logins only connect to the pool's service.
        builder = builder.server_program(link);
        changes.push((r#""serve""#.to_owned(), r#""login""#.to_owned()));
    }
    for number in 0..3 {
        let file = directory.join(format!("controller-{number}.toml"));
        let mut settings = fs::read_to_string(&file)?;
        for (before, after) in &changes {
            ensure!(settings.contains(before), "{settings}");
            settings = settings.replace(before, after);
        }
        fs::write(file, settings)?;
    }
    Ok(builder)
}

/// Installs `program` on the server, and restarts the pool's service if there is one.
async fn replace_server(lab: &mut Lab, program: &Path) -> Result<()> {
    let link = lab.directory().join(SERVER_LINK);
    fs::remove_file(&link)?;
    symlink(program, &link)?;
    for service in lab.services() {
        lab.terminate(&service).await?;
        lab.start_again(&service).await?;
    }
    Ok(())
}

/// Until the cluster version rises, a node and the server can go back too. The server has the new program before and after.
async fn expect_way_back(lab: &mut Lab, callers: &mut Callers, old: &Path, new: &Path) -> Result<()> {
    replace(lab, "node-c", &tools::rds_csi_with_simulations()?).await?;
    let csi = lab.csi("controller-0")?;
    let volume = ConnectedVolume::create(lab, &csi, "way-back", "node-c").await?;
    replace(lab, "node-c", old).await?;
    replace_server(lab, old).await?;
    callers.wait_for_progress().await?;
    ensure!(volume.is_connected(lab), "the downgrade disconnected {}", volume.id);
    volume.stage(lab).await?;
    retry("unpublish", || csi.unpublish(&volume.id, "node-c")).await?;
    retry("delete", || csi.delete(&volume.id)).await?;
    replace_server(lab, new).await
}

/// Node c has the new plugin, node a the old one.
async fn add_a_server(lab: &mut Lab, callers: &mut Callers, from: Release) -> Result<()> {
    let settings = lab.create_server(&Server::named("new")).await?;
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
    let is_expected = match &answers[..] {
        [Ok(_), Ok(_)] => from.formats.cluster >= POOL_VERSION,
        [Ok(_), Err(refusal)] => {
            from.formats.cluster < POOL_VERSION && refusal.to_string().contains("plugin is too old")
        }
        _ => false,
    };
    ensure!(is_expected, "{answers:?}");
    Ok(())
}

/// Replaces the controllers and the node plugins under load, with the server's program before or after them.
async fn upgrade(from: Release, is_server_first: bool) -> Result<()> {
    let (old, new) = (tools::released(from.commit)?.canonicalize()?, tools::rds_csi()?);
    let new_node = tools::rds_csi_with_simulations()?;
    let recorded = format!("{}/linux", from.commit);
    let directory = unpack(&recorded)?;
    serve_once(&old, directory.path(), &["--appliance", "linux"]).await?;
    let link = directory.path().join(SERVER_LINK);
    symlink(if is_server_first { &new } else { &old }, &link)?;
    let old_version = shown_version(from, &old)?;
    Lab::run_on(released_cluster(directory.path(), from, &old)?, async |lab| {
        restore_exports(lab, &link, count_attachments(&recorded)?).await?;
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
                expect_status(
                    lab,
                    &["INCOMPLETE", &format!("{old_version} on controller-0"), "controller-1, controller-2"],
                )
                .await?;
                // A downgrade is possible until the cluster version is raised.
                replace(lab, name, &old).await?;
                callers.wait_for_progress().await?;
                if is_server_first && !from.is_before_0_4() {
                    expect_way_back(lab, &mut callers, &old, &new).await?;
                }
                replace(lab, name, &new).await?;
            }
        }
        if !is_server_first {
            expect_status(lab, &[&format!("{old_version} on pool default, node node-a")]).await?;
            if from.formats.cluster < POOL_VERSION {
                expect_status(lab, &["older than the controllers"]).await?;
            }
            replace_server(lab, &new).await?;
            // Without a service, a login keeps the old program until its controller restarts.
            if from.is_before_0_4() {
                for name in &controllers {
                    callers.wait_for_progress().await?;
                    replace(lab, name, &new).await?;
                }
            }
        }
        expect_owned(lab, from).await?;
        expect_status(lab, &[&format!("cluster version    {CLUSTER_VERSION}\n")]).await?;
        if from.formats.cluster < CLUSTER_VERSION {
            expect_downgrade_refused(lab, &controllers[1], from, &new).await?;
        }
        expect_node_works(lab, &controllers[0], "node-c").await?;
        replace(lab, "node-c", &new_node).await?;
        expect_node_works(lab, &controllers[0], "node-c").await?;
        expect_status(lab, &[&format!("{old_version} on node node-a, node node-b;")]).await?;
        if is_server_first {
            add_a_server(lab, &mut callers, from).await?;
        } else {
            for node in ["node-a", "node-b"] {
                replace(lab, node, &new_node).await?;
            }
            expect_status(lab, &[&format!("3 with {}\n", rds_csi::VERSION)]).await?;
            eventually("the upgrade is complete", async || {
                let status = ctl_ok(lab, &["status"]).await?;
                ensure!(!status.contains("INCOMPLETE"), "{status}");
                Ok(())
            })
            .await?;
        }
        callers.wait_for_progress().await?;
        let slowest = callers.finish().await?;
        ensure!(slowest < Duration::from_millis(CALL_MS), "a call took {slowest:?}");
        let offered = server::offered(lab)?;
        ensure!(exports.iter().all(|export| offered.contains(export)), "the upgrade ended an export");
        expect_content(lab, &recorded)
    })
    .await
}

/// `tests/long programs` runs these tests, as each released program takes minutes to build.
mod long_run {
    use super::{LAST, Result, upgrade};
    use crate::releases::{V0_2, V0_3};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rolling_upgrade_keeps_serving_with_the_server_first() -> Result<()> {
        upgrade(LAST, true).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rolling_upgrade_keeps_serving_with_the_server_last() -> Result<()> {
        upgrade(LAST, false).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_from_0_3_0_keeps_serving_with_the_server_first() -> Result<()> {
        upgrade(V0_3, true).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_from_0_3_0_keeps_serving_with_the_server_last() -> Result<()> {
        upgrade(V0_3, false).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_from_0_2_0_keeps_serving_with_the_server_first() -> Result<()> {
        upgrade(V0_2, true).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_from_0_2_0_keeps_serving_with_the_server_last() -> Result<()> {
        upgrade(V0_2, false).await
    }
}
