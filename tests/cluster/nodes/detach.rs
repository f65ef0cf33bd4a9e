//! An operator force-detaches a volume from a node that is off, with `rds-csi ctl`.

use std::process::{Output, Stdio};

use anyhow::{Context, Result, bail, ensure};
use csi_client::create;
use serde_json::Value;
use tests::requests::{MIB, retry};
use tests::{Lab, tools};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tonic::Code;

const NODE: &str = "node-a";

/// Runs `rds-csi ctl` with `typed` on its standard input.
async fn ctl(lab: &Lab, arguments: &[&str], typed: &str) -> Result<Output> {
    let mut child = Command::new(tools::rds_csi()?)
        .arg("ctl")
        .arg("--config")
        .arg(lab.operator_access())
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("cannot start ctl")?;
    let mut stdin = child.stdin.take().context("standard input is not piped")?;
    // The program may have exited without reading.
    let _ = stdin.write_all(typed.as_bytes()).await;
    drop(stdin);
    child.wait_with_output().await.context("cannot read the output of ctl")
}

async fn holders(lab: &Lab) -> Result<Vec<String>> {
    let volumes = lab.ledger().await?;
    let attachments = volumes.iter().flat_map(|volume| &volume.attachments);
    Ok(attachments.map(|attachment| attachment.node_id.clone()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_force_detach_needs_a_confirmation_and_is_recorded() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi("controller-1")?;
        let id = retry("create", || csi.create(create("detached", MIB))).await?.volume_id;
        retry("publish", || csi.publish(&id, NODE)).await?;

        let refused = ctl(lab, &["detach", &id, NODE], "").await?;
        let printed = String::from_utf8_lossy(&refused.stderr);
        ensure!(refused.status.code() == Some(1) && printed.contains("--node-is-off"), "{refused:?}");
        for typed in ["", "yes\n", "node-b\n"] {
            let refused = ctl(lab, &["detach", &id, NODE, "--node-is-off"], typed).await?;
            let printed = String::from_utf8_lossy(&refused.stderr);
            ensure!(refused.status.code() == Some(2) && printed.contains("still runs"), "{refused:?}");
        }
        for volumes in [id.as_str(), "--all"] {
            let refused = ctl(lab, &["detach", volumes, "node-typo", "--node-is-off", "--yes"], "").await?;
            let printed = String::from_utf8_lossy(&refused.stderr);
            ensure!(
                refused.status.code() == Some(1) && printed.contains("node-typo is unknown"),
                "{refused:?}"
            );
        }
        let idle = ctl(lab, &["detach", "--all", "node-b", "--node-is-off", "--yes"], "").await?;
        ensure!(idle.status.success(), "a node without volumes: {idle:?}");
        ensure!(holders(lab).await? == [NODE], "a refused command detached the volume");

        let done = ctl(lab, &["detach", &id, NODE, "--node-is-off"], "node-a\n").await?;
        ensure!(done.status.success() && holders(lab).await?.is_empty(), "{done:?}");
        let again = ctl(lab, &["detach", &id, NODE, "--node-is-off", "--yes"], "").await?;
        let printed = String::from_utf8_lossy(&again.stdout);
        ensure!(again.status.success() && printed.contains("nothing was changed"), "{again:?}");

        let Err(status) = csi.publish(&id, NODE).await else { bail!("published again without an unpublish") };
        ensure!(status.code() == Code::FailedPrecondition, "{status:?}");
        retry("publish elsewhere", || csi.publish(&id, "node-b")).await?;
        retry("unpublish", || csi.unpublish(&id, NODE)).await?;
        retry("publish once more", || csi.publish(&id, NODE)).await?;

        let shown = ctl(lab, &["volume", &id, "--history", "-o", "json"], "").await?;
        let shown: Value = serde_json::from_slice(&shown.stdout).context("invalid JSON")?;
        let history = shown["history"].as_array().context("no history")?;
        let detached =
            history.iter().find(|record| record["fact"] == "Detached").context("no record of the detach")?;
        let detail = detached["detail"].as_str().unwrap_or_default();
        ensure!(detached["node_id"] == NODE && detail.starts_with("operator "), "{history:?}");
        let table = ctl(lab, &["volume", &id, "--history"], "").await?;
        let table = String::from_utf8_lossy(&table.stdout).into_owned();
        ensure!(table.contains("MigrationStarted") && table.contains("says that the node is off"), "{table}");
        println!("{table}");
        let migrations = ctl(lab, &["migrations"], "").await?;
        println!("{}", String::from_utf8_lossy(&migrations.stdout));
        Ok(())
    })
    .await
}
