//! The data of 0.2.0 with a Linux server. Its pool and its ledger have no IDs.

use std::fs;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use lab::dev::{STORAGE_SERVER, Server};
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, server, tools};

use crate::files::{self, expect_output, expect_recorded, lose_ledger, unpack};
use crate::pool::{cluster, delete_everything, expect_content, expect_owned, start_server};
use crate::releases::V0_2;

const RECORDED: &str = "fe73838/linux";
const EXPORTS: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn the_ledger_and_the_pool_open_whole_and_get_their_ids() -> Result<()> {
    let directory = unpack(RECORDED)?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        start_server(&tools::rds_csi()?, &lab.config_path(STORAGE_SERVER), &[])?;
        ensure!(server::offered(lab)?.len() == EXPORTS);
        expect_recorded(lab, RECORDED).await?;
        expect_owned(lab, V0_2).await?;
        expect_output(lab, RECORDED, "snapshots").await?;
        expect_content(lab, RECORDED)?;
        ensure!(lab.ledger().await?.iter().all(|volume| volume.appliance == "default"));
        delete_everything(lab).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ledger_gets_the_pool_only_by_a_restore() -> Result<()> {
    let directory = unpack(RECORDED)?;
    lose_ledger(directory.path())?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        start_server(&tools::rds_csi()?, &lab.config_path(STORAGE_SERVER), &[])?;
        ensure!(server::offered(lab)?.len() == EXPORTS);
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
        expect_owned(lab, V0_2).await?;
        for list in ["volumes", "snapshots"] {
            expect_output(lab, RECORDED, list).await?;
        }
        retry("create", || csi.create(create("new", MIB))).await?;
        ensure!(server::offered(lab)?.len() == EXPORTS);
        expect_content(lab, RECORDED)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_on_another_appliance_gives_a_new_ledger_no_claim_to_the_pool() -> Result<()> {
    let directory = unpack(RECORDED)?;
    lose_ledger(directory.path())?;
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
