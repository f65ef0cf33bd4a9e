//! Kills the leader within milliseconds. `kubectl exec` and containerd's client would take longer than an attachment does.

use std::fs;

use anyhow::{Context, Result, ensure};
use futures::future::select_ok;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cluster::{Cluster, NODES};
use crate::driver::{NAME, RELEASE};

const METRICS_PORT: u16 = 9809;
const LEADS: &str = r#"rds_csi_raft{fact="leader"} 1"#;

struct Replica {
    pod: String,
    metrics_address: String,
    process: Pid,
}

/// The running controllers.
pub(super) struct Replicas<'a> {
    cluster: &'a Cluster,
    all: Vec<Replica>,
}

impl<'a> Replicas<'a> {
    /// Waits until all are ready, so that the others keep the quorum.
    pub(super) async fn ready(cluster: &'a Cluster) -> Result<Self> {
        let path =
            format!("/api/v1/namespaces/{RELEASE}/pods?labelSelector=app.kubernetes.io/component=controller");
        let find = async || {
            let all = cluster.api.list(&path).await?.iter().map(replica).collect::<Result<Vec<_>>>()?;
            ensure!(all.len() == NODES.len(), "{} pods", all.len());
            Ok(all)
        };
        Ok(Self { cluster, all: cluster.eventually("all controllers are ready", find).await? })
    }

    /// Sends SIGKILL to the replica that leads now, and returns the name of its pod.
    pub(super) async fn kill_leader(&self) -> Result<&str> {
        let (leader, _) = self.leader().await?;
        kill_process(leader.process, Signal::KILL)?;
        Ok(&leader.pod)
    }

    /// The pod whose attacher leads. If its controller is killed, the attacher's next call costs an election.
    pub(super) async fn with_leading_attacher(&self) -> Result<String> {
        let name = format!("external-attacher-leader-{}", NAME.replace('.', "-"));
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{RELEASE}/leases/{name}");
        let lease = self.cluster.api.get(&path).await?;
        Ok(lease["spec"]["holderIdentity"].as_str().unwrap_or_default().to_owned())
    }

    /// The value of one of the leader's series.
    pub(super) async fn metric(&self, series: &str) -> Result<u64> {
        let (_, metrics) = self.leader().await?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("the leader has no {series}"))?.parse()?)
    }

    /// With its metrics.
    async fn leader(&self) -> Result<(&Replica, String)> {
        let find = async || Ok(select_ok(self.all.iter().map(|one| Box::pin(one.as_leader()))).await?.0);
        self.cluster.eventually("there is a leader", find).await
    }
}

impl Replica {
    async fn as_leader(&self) -> Result<(&Self, String)> {
        let metrics = lab::http::get(&self.metrics_address, "/metrics").await?.text();
        ensure!(metrics.lines().any(|line| line == LEADS), "{} does not lead", self.pod);
        Ok((self, metrics))
    }
}

fn replica(pod: &Value) -> Result<Replica> {
    let name = pod["metadata"]["name"].as_str().context("a pod without a name")?;
    let containers = pod["status"]["containerStatuses"].as_array().context("no containers")?;
    ensure!(containers.iter().all(|container| container["ready"] == true), "{name} is not ready");
    let address = pod["status"]["podIP"].as_str().context("a pod without an address")?;
    Ok(Replica {
        pod: name.to_owned(),
        metrics_address: format!("{address}:{METRICS_PORT}"),
        process: process_of(name)?,
    })
}

/// The test has a PID namespace, so it sees only the processes of its own cluster.
fn process_of(pod: &str) -> Result<Pid> {
    let argument = format!("\0--name={pod}\0");
    let has_argument = |id: &i32| {
        fs::read_to_string(format!("/proc/{id}/cmdline")).is_ok_and(|line| line.contains(&argument))
    };
    let mut ids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    ids.find(has_argument).and_then(Pid::from_raw).with_context(|| format!("{pod} has no process"))
}
