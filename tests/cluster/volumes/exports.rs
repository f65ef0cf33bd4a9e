//! A publish takes one log entry if the appliance shows the export, and only then.

use std::fs;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use serde_json::{Value, json};
use tests::Lab;
use tests::requests::{MIB, eventually, retry};

/// Waits until a publish through `replica` and its unpublish take one entry each.
async fn expect_one_entry(lab: &Lab, replica: &str, id: &str) -> Result<()> {
    let (csi, leader) = (lab.csi(replica)?, lab.leader_name().await?);
    eventually("a publish takes one entry", async || {
        let before = lab.status(&leader).await?.applied_index;
        csi.publish(id, "node-a").await?;
        csi.unpublish(id, "node-a").await?;
        let after = lab.status(&leader).await?.applied_index;
        ensure!(after == before.map(|index| index + 2), "the log went from {before:?} to {after:?}");
        Ok(())
    })
    .await
}

async fn change_appliance(lab: &mut Lab, change: impl FnOnce(&mut Value) -> Option<()>) -> Result<()> {
    let simulator = lab.simulator();
    lab.kill(simulator)?;
    let file = lab.state_directory(simulator).join("state.json");
    let mut state: Value = serde_json::from_str(&fs::read_to_string(&file)?)?;
    change(&mut state).context("unexpected state of the appliance")?;
    fs::write(&file, state.to_string())?;
    lab.start_again(simulator).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_takes_one_entry_unless_the_export_is_off_or_the_cluster_is_fenced_off() -> Result<()> {
    Lab::run(async |lab| {
        let follower = lab.follower_name().await?;
        let csi = lab.csi(&follower)?;
        let id = retry("create", || csi.create(create("disk", MIB))).await?.volume_id;
        expect_one_entry(lab, &lab.leader_name().await?, &id).await?;
        expect_one_entry(lab, &follower, &id).await?;

        change_appliance(lab, |state| {
            state["disks"].as_object_mut()?.values_mut().next()?["exported"] = json!(false);
            Some(())
        })
        .await?;
        retry("publish", || csi.publish(&id, "node-a")).await?;
        lab.appliance()?.expect_agrees(&lab.ledger().await?)?;
        retry("unpublish", || csi.unpublish(&id, "node-a")).await?;

        // Another cluster takes over. The leader learns it from its next change, before the follower reads the fence again.
        change_appliance(lab, |state| {
            let mut scripts = state["scripts"].as_array_mut()?.iter_mut();
            scripts.find(|script| script["name"] == "rds-csi-fence")?["source"] =
                json!((1_u64 << 52).to_string());
            Some(())
        })
        .await?;
        ensure!(csi.create(create("fenced", MIB)).await.is_err(), "the fence was passed");
        for name in lab.controllers() {
            let answer = lab.csi(&name)?.publish(&id, "node-a").await;
            ensure!(answer.as_ref().is_err_and(|status| status.message().contains("term")), "{answer:?}");
        }
        Ok(())
    })
    .await
}
