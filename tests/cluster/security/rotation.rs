//! Certificates and their authority are replaced in a running cluster, without restarts and without lost
//! connections.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use certificates::{Authority, Owner};
use csi_client::create;
use proto::operator::v1::StatusRequest;
use proto::operator::v1::operator_client::OperatorClient;
use tests::requests::{MIB, eventually, retry};
use tests::{Lab, tls_channel};

use crate::nodes::sessions::wait_for_metric;

/// The message that a process logs when it loads changed files.
const RELOADED: &str = "certificates were replaced";

/// How often the process has loaded changed files.
fn reloads(lab: &Lab, name: &str) -> Result<usize> {
    Ok(fs::read_to_string(lab.log_path(name))?.matches(RELOADED).count())
}

/// Waits until every process has loaded changed files this many times.
async fn wait_for_reloads(lab: &Lab, times: usize) -> Result<()> {
    for name in lab.controllers().into_iter().chain(lab.nodes()) {
        eventually("the new certificates are loaded", async || {
            let reloads = reloads(lab, &name)?;
            ensure!(reloads >= times, "{name} has reloaded {reloads} times, expected {times}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn replace(made: &Path, used: &Path) -> Result<()> {
    // Renaming is atomic, so no process reads a partial file.
    let beside = used.with_extension("new");
    fs::copy(made, &beside)?;
    fs::rename(&beside, used).with_context(|| format!("cannot replace {}", used.display()))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authority_is_replaced_in_a_running_cluster() -> Result<()> {
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = retry("create", || csi.create(create("rotated", MIB))).await?.volume_id;
        let used = lab.certificates();
        let old = Authority::open_or_create(&used)?;
        let old_ca = fs::read_to_string(old.certificate())?;
        let early = old.files(&Owner::Operator("early".to_owned()), "early")?;
        let elsewhere = tempfile::tempdir()?;
        let new = Authority::open_or_create(elsewhere.path())?;
        let new_ca = fs::read_to_string(new.certificate())?;
        let ca = used.join("ca.pem");
        // Open connections of an operator whose certificate is never replaced.
        let mut open = Vec::new();
        for name in lab.controllers() {
            let mut operator = OperatorClient::new(tls_channel(&lab.address(&name)?, &ca, Some(&early))?);
            operator
                .status(StatusRequest::default())
                .await
                .context("a certificate of the first authority")?;
            open.push((name, operator));
        }

        fs::write(&ca, format!("{old_ca}{new_ca}"))?;
        wait_for_reloads(lab, 1).await?;
        let mut owners: Vec<(String, Owner)> =
            lab.controllers().into_iter().map(|name| (name.clone(), Owner::Replica(name))).collect();
        owners.extend(lab.nodes().into_iter().map(|name| (name.clone(), Owner::Node(name))));
        owners.push(("operator".to_owned(), Owner::Operator("dev".to_owned())));
        for (stem, owner) in &owners {
            let made = new.files(owner, stem)?;
            replace(&made.cert, &used.join(format!("{stem}.pem")))?;
            replace(&made.key, &used.join(format!("{stem}.key")))?;
        }
        wait_for_reloads(lab, 2).await?;
        fs::write(&ca, &new_ca)?;
        wait_for_reloads(lab, 3).await?;

        // Certificates of the old authority are refused, those of the new one are accepted.
        for name in lab.controllers() {
            let channel = tls_channel(&lab.address(&name)?, &ca, Some(&early))?;
            let mut operator = OperatorClient::new(channel);
            let answer = operator.status(StatusRequest::default()).await;
            ensure!(answer.is_err(), "{name} still trusts the old authority");
            lab.status(&name).await?;
        }
        for (name, mut operator) in open {
            let answer = operator.status(StatusRequest::default()).await;
            ensure!(answer.is_err(), "{name} still answers on a connection with an old certificate");
        }
        retry("publish", || csi.publish(&id, "node-a")).await?;
        // A change of leader forces new connections between replicas, and from the nodes to the next leader.
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        lab.start_again(&leader).await?;
        for node in lab.nodes() {
            wait_for_metric(lab, &node, "rds_csi_node_session_connected 1").await?;
        }
        retry("unpublish", || csi.unpublish(&id, "node-a")).await?;
        let metrics = lab.metrics(&leader).await?;
        for role in ["replica", "ca"] {
            let line = format!("rds_csi_certificate_expiry_timestamp_seconds{{role=\"{role}\"}} ");
            ensure!(metrics.contains(&line), "{line} is not in {metrics}");
        }
        Ok(())
    })
    .await
}
