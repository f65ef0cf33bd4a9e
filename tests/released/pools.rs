//! The data of 0.3.0 and later releases: with one Linux server, and later with the second appliance `fast`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::{ClusterBuilder, STORAGE_SERVER, Server};
use state_machine::POOL_VERSION;
use tests::connected::ConnectedVolume;
use tests::ctl::ctl_eventually_ok;
use tests::requests::{MIB, eventually};
use tests::{Lab, server, tools};

use crate::files::{self, count_attachments, expect_fields, expect_output, lose_ledger, unpack};
use crate::pool::{cluster, delete_everything, expect_content, expect_owned, restore_exports, start_server};
use crate::releases::{RELEASES, Release};

fn releases() -> impl Iterator<Item = Release> {
    RELEASES.into_iter().filter(|release| release.formats.cluster >= POOL_VERSION)
}

/// The cluster with the appliance `fast` as it was recorded, and the settings of that server.
fn with_fast(directory: &Path) -> Result<(ClusterBuilder, PathBuf)> {
    let text = |name: &str| directory.join(name).display().to_string();
    let (pool, target, file) = (text("pool-fast"), text("server-fast"), text("fast.toml"));
    let server = toml::toml! {
        directory = pool
        listen = "127.0.0.1:4421"
        capacity_bytes = "1TiB"
        simulated_nvmet = target
    };
    fs::write(&file, server.to_string())?;
    let (program, client_key, host_key) =
        (tools::rds_csi()?.display().to_string(), text("ssh/client"), text("ssh/host.pub"));
    let settings = toml::toml! {
        labels = { tier = "fast", site = "a" }

        [login]
        kind = "linux"
        command = [program, "storage-server", "serve", "--config", file]
        address = "127.0.0.2"
        private_key_file = client_key
        host_key_file = host_key

        [volumes]
        nvme_address = "127.0.0.1"
        nvme_port = 4421
        volume_path = "/volumes"
    };
    Ok((cluster(directory).server(Server { settings, ..Server::named("fast") }), directory.join("fast.toml")))
}

async fn expect_exports(lab: &Lab, recorded: &str, on_fast: usize) -> Result<()> {
    let on_default = count_attachments(recorded)? - on_fast;
    eventually("each attachment has its export", async || {
        let fast = fs::read_dir(lab.directory().join("server-fast/ports/4421/subsystems"));
        let found = (server::offered(lab)?.len(), fast.map_or(0, Iterator::count));
        ensure!(found == (on_default, on_fast), "{found:?}");
        Ok(())
    })
    .await
}

/// Compares these lists, and the trash if the release has one.
async fn expect_lists(lab: &Lab, release: Release, recorded: &str, lists: &[&str]) -> Result<()> {
    let mut lists = lists.to_vec();
    if !release.is_before_0_4() {
        lists.push("trash");
    }
    for list in lists {
        // What an appliance does not report in time is left out of a list.
        eventually("the list is the recorded one", async || expect_output(lab, recorded, list).await).await?;
    }
    Ok(())
}

/// The flags with which the release's server is started before a restore of the ledger.
fn flags_without_ledger(release: Release) -> &'static [&'static str] {
    if release.is_before_0_4() { &["--unconfirmed"] } else { &[] }
}

async fn restore(lab: &Lab, release: Release, name: &str) -> Result<()> {
    let backup = files::path(&format!("{}/{name}", release.commit));
    ctl_eventually_ok(lab, &["restore", backup.to_str().context("not UTF-8")?]).await?;
    expect_owned(lab, release).await
}

async fn expect_new_volume_on(lab: &Lab, appliance: &str) -> Result<()> {
    let mut request = create(&format!("new-on-{appliance}"), MIB);
    request.parameters.insert("pools".to_owned(), appliance.to_owned());
    ConnectedVolume::requested(lab, &lab.csi("controller-0")?, request, "node-c").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pool_opens_whole_and_can_be_emptied() -> Result<()> {
    for release in releases() {
        let recorded = format!("{}/linux", release.commit);
        let directory = unpack(&recorded)?;
        Lab::run_on(cluster(directory.path()), async |lab| {
            restore_exports(lab, &tools::rds_csi()?, count_attachments(&recorded)?).await?;
            expect_owned(lab, release).await?;
            expect_lists(lab, release, &recorded, &["volumes", "snapshots", "migrations", "appliances"])
                .await?;
            for list in ["status", "nodes", "orphans"] {
                eventually("the list has its fields", async || expect_fields(lab, &recorded, list).await)
                    .await?;
            }
            expect_content(lab, &recorded)?;
            delete_everything(lab).await
        })
        .await
        .context(release.version)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_pools_open_whole() -> Result<()> {
    for release in releases() {
        let recorded = format!("{}/pools", release.commit);
        let directory = unpack(&recorded)?;
        let (builder, fast) = with_fast(directory.path())?;
        Lab::run_on(builder, async |lab| {
            for settings in [lab.config_path(STORAGE_SERVER), fast] {
                start_server(&tools::rds_csi()?, &settings, &[])?;
            }
            expect_exports(lab, &recorded, 1).await?;
            expect_owned(lab, release).await?;
            expect_lists(lab, release, &recorded, &["volumes", "snapshots", "migrations", "appliances"])
                .await?;
            expect_new_volume_on(lab, "fast").await?;
            expect_content(lab, &recorded)
        })
        .await
        .context(release.version)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_one_pool_is_restored() -> Result<()> {
    for release in releases() {
        let recorded = format!("{}/linux", release.commit);
        let directory = unpack(&recorded)?;
        lose_ledger(directory.path())?;
        Lab::run_on(cluster(directory.path()), async |lab| {
            start_server(
                &tools::rds_csi()?,
                &lab.config_path(STORAGE_SERVER),
                flags_without_ledger(release),
            )?;
            restore(lab, release, "ledger.backup").await?;
            // A backup has no ended migration.
            expect_lists(lab, release, &recorded, &["volumes", "snapshots"]).await?;
            expect_exports(lab, &recorded, 0).await?;
            expect_new_volume_on(lab, "default").await?;
            expect_content(lab, &recorded)
        })
        .await
        .context(release.version)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_two_pools_is_restored() -> Result<()> {
    for release in releases() {
        let recorded = format!("{}/pools", release.commit);
        let directory = unpack(&recorded)?;
        lose_ledger(directory.path())?;
        let (builder, fast) = with_fast(directory.path())?;
        Lab::run_on(builder, async |lab| {
            for settings in [lab.config_path(STORAGE_SERVER), fast] {
                start_server(&tools::rds_csi()?, &settings, flags_without_ledger(release))?;
            }
            restore(lab, release, "pools.ledger.backup").await?;
            expect_lists(lab, release, &recorded, &["volumes", "snapshots", "appliances"]).await?;
            expect_exports(lab, &recorded, 1).await?;
            expect_new_volume_on(lab, "fast").await?;
            expect_content(lab, &recorded)
        })
        .await
        .context(release.version)?;
    }
    Ok(())
}
