//! The hotplug webhook: a pod that one replica holds must be listed by all replicas. The API server is
//! simulated.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::http::Connection;
use proto::operator::v1::{HotplugHold, ListHotplugHoldsRequest};
use serde_json::Value;
use tests::kubernetes::{SimulatedApiServer, watch_simulated};
use tests::requests::eventually;
use tests::{Lab, SERVER_NAME};
use tonic::Code;

use crate::nodes::sessions::wait_for_metric;

const OBJECTS: [&str; 2] = [
    include_str!("../../../src/observer/tests/recorded/nodes.json"),
    include_str!("../../../src/observer/tests/recorded/hotplug.json"),
];
pub(crate) const REVIEW: &str = include_str!("../../../src/observer/tests/recorded/review-delete.json");
const POD: &str = "hp-volume-4mzxk";

/// The address of the controller's webhook, from its log.
pub(crate) fn webhook_address(lab: &Lab, name: &str) -> Result<String> {
    let log = fs::read_to_string(lab.log_path(name))?;
    let line = log
        .lines()
        .rfind(|line| line.contains("the hotplug webhook is served"))
        .context("no webhook in the log")?;
    let port = line.rsplit("127.0.0.1:").next().context("no address in the log")?;
    let port: String = port.chars().take_while(char::is_ascii_digit).collect();
    Ok(format!("127.0.0.1:{port}"))
}

/// The admission review for the deletion of the old pod, with the pod's current state.
fn review(server: &SimulatedApiServer) -> Result<Value> {
    let mut review: Value = serde_json::from_str(REVIEW)?;
    let mut pods = server.pods().into_iter();
    let pod = pods.find(|pod| pod["metadata"]["name"] == POD);
    review["request"]["oldObject"] = pod.context("the pod does not exist")?;
    Ok(review)
}

/// Sends the review to the controller's webhook.
async fn send_review(lab: &Lab, name: &str, review: &Value) -> Result<Value> {
    let authority = lab.certificates().join("ca.pem");
    let address = webhook_address(lab, name)?;
    let mut line = Connection::open_with_tls(&address, &authority, SERVER_NAME).await?;
    let answer = line.post("/hotplug/delete", review.to_string().as_bytes()).await?;
    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
    Ok(serde_json::from_slice::<Value>(&answer.body)?["response"].clone())
}

async fn holds(lab: &Lab, name: &str) -> Result<Vec<HotplugHold>> {
    let answer = lab.operator(name)?.list_hotplug_holds(ListHotplugHoldsRequest {}).await?;
    Ok(answer.into_inner().holds)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_lists_a_hold() -> Result<()> {
    Lab::run(async |lab| {
        let names = lab.controllers();
        let off = lab.operator(&names[0])?.list_hotplug_holds(ListHotplugHoldsRequest {}).await;
        let off = off.err().context("listed holds although the webhook is disabled")?;
        ensure!(off.code() == Code::FailedPrecondition && off.message().contains("[hotplug]"), "{off}");

        let mut objects = Vec::new();
        for text in OBJECTS {
            objects.extend(serde_json::from_str::<Vec<Value>>(text)?);
        }
        let server = SimulatedApiServer::start(objects).await?;
        watch_simulated(lab, &server, "[hotplug]\nlisten = \"127.0.0.1:0\"\n").await?;

        let first = lab.follower_name().await?;
        // The webhook allows everything until its watches are complete.
        let denied = eventually("the deletion is denied", async || {
            let answer = send_review(lab, &first, &review(&server)?).await?;
            ensure!(answer["allowed"] == false, "{answer}");
            Ok(answer)
        })
        .await?;
        ensure!(denied["status"]["code"] == 409, "{denied}");
        let message = denied["status"]["message"].as_str().unwrap_or_default();
        ensure!(message.contains("data, logs") && !message.contains("only this replica"), "{message}");

        let mut seen = Vec::new();
        for name in &names {
            let hold = eventually("the hold is listed", async || {
                let holds = holds(lab, name).await?;
                ensure!(holds.len() == 1, "{holds:?}");
                holds.into_iter().next().context("no hold")
            });
            let hold = hold.await?;
            ensure!(hold.pod == POD && hold.vmi == "db" && hold.reason == "LastHolder", "{hold:?}");
            seen.push(hold.since_unix_ms);
        }
        ensure!(seen.windows(2).all(|pair| pair.first() == pair.last()), "different start times: {seen:?}");
        wait_for_metric(lab, &lab.leader_name().await?, "rds_csi_hotplug_held_pods 1").await?;
        wait_for_metric(lab, &first, "rds_csi_hotplug_held_pods 0").await?;
        wait_for_metric(lab, &first, "rds_csi_hotplug_longest_hold_seconds 0").await?;
        wait_for_metric(lab, &first, "rds_csi_hotplug_decisions_total{reason=\"HoldExpired\"} 0").await?;
        wait_for_metric(lab, &first, "rds_csi_hotplug_decisions_total{reason=\"LastHolder\"} 1").await
    })
    .await
}
