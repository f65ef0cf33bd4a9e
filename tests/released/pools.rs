//! The data of 0.3.0: with one Linux server, and later with the second appliance `fast`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lab::dev::{ClusterBuilder, STORAGE_SERVER, Server};
use serde_json::Value;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, create, delete, eventually, retry, unpublish};
use tests::{Lab, server, tools};

use crate::files::{self, expect_fields, expect_output, lose_ledger, unpack};
use crate::pool::{cluster, expect_content, expect_owned, restore_exports, start_server};

const ONE: &str = "3d33e8b/linux";
const TWO: &str = "3d33e8b/pools";
/// Those of the default appliance. `fast` has one more.
const EXPORTS: usize = 6;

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

async fn expect_exports(lab: &Lab, recorded: &str) -> Result<()> {
    eventually("each attachment has its export", async || {
        let fast = fs::read_dir(lab.directory().join("server-fast/ports/4421/subsystems"));
        let found = (server::offered(lab)?.len(), fast.map_or(0, Iterator::count));
        ensure!(found == (EXPORTS, usize::from(recorded == TWO)), "{found:?}");
        Ok(())
    })
    .await
}

async fn expect_lists(lab: &Lab, recorded: &str, lists: &[&str]) -> Result<()> {
    for list in lists {
        // What an appliance does not report in time is left out of a list.
        eventually("the list is the recorded one", async || expect_output(lab, recorded, list).await).await?;
    }
    Ok(())
}

async fn restore(lab: &Lab, backup: &str) -> Result<()> {
    ctl_eventually_ok(lab, &["restore", files::path(backup).to_str().context("not UTF-8")?]).await?;
    expect_owned(lab).await
}

async fn expect_new_volume_on(lab: &Lab, appliance: &str) -> Result<()> {
    let mut request = create(&format!("new-on-{appliance}"), MIB);
    request.parameters.insert("pools".to_owned(), appliance.to_owned());
    ConnectedVolume::requested(lab, &lab.csi("controller-0")?, request, "node-c").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_pool_opens_whole_and_can_be_emptied() -> Result<()> {
    let directory = unpack(ONE)?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        restore_exports(lab, &tools::rds_csi()?, EXPORTS).await?;
        expect_owned(lab).await?;
        expect_lists(lab, ONE, &["volumes", "snapshots", "migrations", "appliances"]).await?;
        for list in ["status", "nodes", "orphans"] {
            eventually("the list has its fields", async || expect_fields(lab, ONE, list).await).await?;
        }
        expect_content(lab, ONE)?;
        let csi = lab.csi("controller-0")?;
        let listed: Value = serde_json::from_str(&ctl_ok(lab, &["snapshots", "-o", "json"]).await?)?;
        for snapshot in listed["snapshots"].as_array().context("no list")? {
            let id = snapshot["id"].as_str().context("no ID")?;
            retry("delete a snapshot", || csi.delete_snapshot(id)).await?;
        }
        for volume in lab.ledger().await? {
            retry("unpublish", || csi.unpublish(unpublish(&volume.id, ""))).await?;
            retry("delete", || csi.delete(delete(&volume.id))).await?;
        }
        server::expect_empty(lab, lab::dev::Appliance::Linux).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_pools_open_whole() -> Result<()> {
    let directory = unpack(TWO)?;
    let (builder, fast) = with_fast(directory.path())?;
    Lab::run_on(builder, async |lab| {
        for settings in [lab.config_path(STORAGE_SERVER), fast] {
            start_server(&tools::rds_csi()?, &settings, &[])?;
        }
        expect_exports(lab, TWO).await?;
        expect_owned(lab).await?;
        expect_lists(lab, TWO, &["volumes", "snapshots", "migrations", "appliances"]).await?;
        expect_new_volume_on(lab, "fast").await?;
        expect_content(lab, TWO)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_one_pool_is_restored() -> Result<()> {
    let directory = unpack(ONE)?;
    lose_ledger(directory.path())?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        start_server(&tools::rds_csi()?, &lab.config_path(STORAGE_SERVER), &["--unconfirmed"])?;
        restore(lab, "3d33e8b/ledger.backup").await?;
        // A backup has no ended migration.
        expect_lists(lab, ONE, &["volumes", "snapshots"]).await?;
        expect_exports(lab, ONE).await?;
        expect_new_volume_on(lab, "default").await?;
        expect_content(lab, ONE)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_backup_of_two_pools_is_restored() -> Result<()> {
    let directory = unpack(TWO)?;
    lose_ledger(directory.path())?;
    let (builder, fast) = with_fast(directory.path())?;
    Lab::run_on(builder, async |lab| {
        for settings in [lab.config_path(STORAGE_SERVER), fast] {
            start_server(&tools::rds_csi()?, &settings, &["--unconfirmed"])?;
        }
        restore(lab, "3d33e8b/pools.ledger.backup").await?;
        expect_lists(lab, TWO, &["volumes", "snapshots", "appliances"]).await?;
        expect_exports(lab, TWO).await?;
        expect_new_volume_on(lab, "fast").await?;
        expect_content(lab, TWO)
    })
    .await
}
