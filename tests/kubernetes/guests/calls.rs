//! When the driver's calls of a migration begin and end.
//!
//! The controller's calls are timed by their VolumeAttachments, so the times include each retry, and the election of another
//! attacher. The node's calls are timed by the plugin's log.

use std::collections::HashMap;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::program::built;
use crate::cluster::{COMMAND_S, Cluster};
use crate::driver::attachments::ATTACHMENTS;

/// In the life of a VolumeAttachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Attaching,
    Attached,
    Detaching,
    Detached,
}

/// A watch of one volume's attachments.
pub(super) struct Attachments {
    /// When each node first took each step.
    steps: watch::Receiver<HashMap<(String, Step), Instant>>,
    _kubectl: Child,
}

impl Attachments {
    /// Returns once the watch has reported the existing attachment to `holder`.
    pub(super) async fn watch(cluster: &Cluster, volume: String, holder: &str) -> Result<Self> {
        let mut command = Command::new(built("kubectl")?);
        command.arg("--kubeconfig").arg(cluster.control_plane.administrator());
        command.args(["get", "--raw", &format!("{ATTACHMENTS}?watch=true")]);
        let mut kubectl = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(kubectl.stdout.take().context("no output")?).lines();
        let (sender, steps) = watch::channel(HashMap::new());
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                if let Some(step) = step_of(&line, &volume) {
                    sender.send_modify(|steps| {
                        steps.entry(step).or_insert_with(Instant::now);
                    });
                }
            }
        });
        let attachments = Self { steps, _kubectl: kubectl };
        attachments.time_of(holder, Step::Attached).await?;
        Ok(attachments)
    }

    /// Waits for the step.
    pub(super) async fn time_of(&self, node: &str, step: Step) -> Result<Instant> {
        let key = (node.to_owned(), step);
        let mut steps = self.steps.clone();
        let seen =
            timeout(Duration::from_secs(COMMAND_S), steps.wait_for(|steps| steps.contains_key(&key))).await;
        let seen = seen.with_context(|| format!("the volume is never {step:?} on {node}"))?;
        Ok(seen.context("the watch has ended")?[&key])
    }
}

fn step_of(line: &str, volume: &str) -> Option<(String, Step)> {
    let event: Value = serde_json::from_str(line).ok()?;
    let attachment = &event["object"];
    if attachment["spec"]["source"]["persistentVolumeName"] != volume {
        return None;
    }
    let step = if event["type"] == "DELETED" {
        Step::Detached
    } else if attachment["metadata"]["deletionTimestamp"].is_string() {
        Step::Detaching
    } else if attachment["status"]["attached"] == true {
        Step::Attached
    } else {
        Step::Attaching
    };
    Some((attachment["spec"]["nodeName"].as_str()?.to_owned(), step))
}

/// The sum over the methods of the time from the start of its first call to the end of its first success.
pub(super) fn on_node(cluster: &Cluster, node: &str, methods: [&str; 2], since: Instant) -> Result<Duration> {
    let pod = cluster.plugin_pod(node)?;
    let log = cluster.in_release(&["logs", &pod, &format!("--since={}s", since.elapsed().as_secs() + 1)])?;
    let mut sum = Duration::ZERO;
    for method in methods {
        let calls = calls_in(&log, &format!("/csi.v1.Node/{method}"));
        let success = calls.iter().find(|call| call["code"] == "Ok");
        let success = success.with_context(|| format!("{pod} logs no success of {method}"))?;
        let first_ms = calls[0]["duration_ms"].as_f64().context("no duration")?;
        let retries = end_of(success)?.duration_since(end_of(&calls[0])?);
        ensure!(!retries.is_negative(), "the clock of {node} went back");
        sum += Duration::from_secs_f64(first_ms / 1_000.0) + retries.unsigned_abs();
    }
    Ok(sum)
}

/// Whether a controller has answered a call with success after this time. The controllers have the test's clock.
pub(super) fn has_succeeded_since(cluster: &Cluster, method: &str, since: Timestamp) -> Result<bool> {
    let pods = "--selector=app.kubernetes.io/component=controller";
    // The killed one may have no log at this moment.
    let log =
        cluster.in_release(&["logs", pods, "--container=controller", "--tail=200", "--ignore-errors"])?;
    let calls = calls_in(&log, &format!("/csi.v1.Controller/{method}"));
    Ok(calls.iter().any(|call| call["code"] == "Ok" && end_of(call).is_ok_and(|end| end > since)))
}

fn calls_in(log: &str, path: &str) -> Vec<Value> {
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["method"] == path).collect()
}

fn end_of(call: &Value) -> Result<Timestamp> {
    Ok(call["timestamp"].as_str().context("no time")?.parse()?)
}
