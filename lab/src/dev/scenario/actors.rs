//! The clients of a scenario: they act as sidecars, kubelet and an operator, and inspect the appliance.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use backend::Backend;
use controller::ControllerConfig;
use csi_client::{Context, Csi, Kubelet, retry, rwx_block, with_timeout};
use ctl::{code_name, describe};
use proto::operator::v1::{GetVolumeRequest, ListMigrationsRequest, Migration, Volume};
use state_machine::CLUSTER_VERSION;
use tonic::{Code, Status};

use super::overdue::{event_timeout, poll_until};
use super::timeline::Step;
use crate::dev::clients::Leader;
use crate::dev::cluster::{Cluster, ClusterBuilder};

/// Time limit for one call, which may include an election and the appliance's latencies.
const CALL_LIMIT_MS: u64 = 20_000;
/// Time limit for all attempts of a call.
const CALL_PATIENCE: Duration = Duration::from_secs(60);
/// Time limit for an election.
pub(crate) const LEADER_LIMIT_MS: u64 = 15_000;

pub(crate) const SOURCE: &str = "node-a";
pub(crate) const TARGET: &str = "node-b";
pub(crate) const THIRD: &str = "node-c";

pub(crate) fn call_limit() -> Duration {
    Duration::from_millis(CALL_LIMIT_MS)
}

/// The VM's volume.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) volume: csi_client::Volume,
    /// The publish context for each node, in order of publishing.
    pub(crate) published: Vec<(&'static str, Context)>,
    /// The ID of the migration, once it has started.
    pub(crate) migration: Option<u64>,
    /// The number of disks on the appliance before the scenario.
    pub(crate) disks_before: usize,
}

impl Disk {
    pub(crate) fn new(created: proto::csi::v1::Volume, disks_before: usize) -> Self {
        let volume = csi_client::Volume::new(created, rwx_block());
        Self { volume, published: Vec::new(), migration: None, disks_before }
    }
}

pub(crate) struct Actors {
    pub(crate) cluster: Cluster,
    pub(crate) appliance: Backend,
    /// The appliance can cut off a single node.
    pub(crate) can_cut: bool,
}

impl Actors {
    /// Starts the cluster and waits for its leader.
    pub(crate) async fn start(builder: ClusterBuilder, step: &mut Step) -> anyhow::Result<Self> {
        let cluster = builder.start().await?;
        let leader = cluster.leader(Duration::from_millis(LEADER_LIMIT_MS)).await?;
        let actual = format!("{} in term {}", leader.name, leader.term);
        step.check("the leader", leader.term > 0, "a controller, in a term after 0".to_owned(), actual);
        Self::of(cluster, &leader.name).await
    }

    pub(crate) async fn of(cluster: Cluster, leader: &str) -> anyhow::Result<Self> {
        // The scenarios show the rules of this version.
        poll_until(event_timeout(), "the cluster version", async || {
            let version = cluster.status(leader).await?.cluster_version;
            ensure!(version == CLUSTER_VERSION, "it is {version}, not {CLUSTER_VERSION}");
            Ok(())
        })
        .await?;
        let first = cluster.controllers().into_iter().next().context("there is no controller")?;
        let text = fs::read_to_string(cluster.config_path(&first)).context("cannot read a settings file")?;
        let config =
            ControllerConfig::parse(&text).map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))?;
        let appliance = backend::open(config.appliance.context("the settings have no appliance")?, |_, _| ())
            .context("cannot connect to the appliance")?;
        let can_cut = appliance.confirm_cuts().await.context("cannot read the appliance's capabilities")?;
        Ok(Self { cluster, appliance, can_cut })
    }

    /// Waits for a leader.
    pub(crate) async fn leader(&self) -> anyhow::Result<Leader> {
        self.cluster.leader(Duration::from_millis(LEADER_LIMIT_MS)).await
    }

    /// Logs where the processes' logs are, after a failed scenario.
    pub(crate) fn log_directory(&self) {
        tracing::error!(
            directory = %self.cluster.directory().display(),
            "scenario failed; use --data-dir to keep the logs"
        );
    }

    pub(crate) async fn disks_on_appliance(&self) -> anyhow::Result<usize> {
        Ok(self.appliance.volumes.list().await.context("cannot list the appliance's disks")?.len())
    }

    pub(crate) fn sidecars(&self, through: &str) -> anyhow::Result<Csi> {
        Ok(self.cluster.csi(through)?.within(call_limit()))
    }

    fn kubelet(&self, disk: &Disk, node: &str) -> anyhow::Result<Kubelet> {
        Ok(self.cluster.kubelet(node, &disk.volume)?.within(call_limit()))
    }

    /// Calls ControllerPublishVolume on the controller `through`.
    pub(crate) async fn publish(
        &self,
        through: &str,
        disk: &Disk,
        node: &str,
    ) -> anyhow::Result<Answer<Context>> {
        let attacher = self.sidecars(through)?;
        Ok(call(|| attacher.publish_with(&disk.volume, node)).await)
    }

    /// Calls ControllerUnpublishVolume on the controller `through`.
    pub(crate) async fn unpublish(
        &self,
        through: &str,
        disk: &Disk,
        node: &str,
    ) -> anyhow::Result<Answer<()>> {
        let attacher = self.sidecars(through)?;
        Ok(call(|| attacher.unpublish(&disk.volume.id, node)).await)
    }

    /// Stages and publishes the volume, as kubelet does for a new pod. Returns the pod's path.
    pub(crate) async fn bring_to_pod(
        &self,
        disk: &Disk,
        node: &str,
        context: &Context,
    ) -> anyhow::Result<PathBuf> {
        let kubelet = self.kubelet(disk, node)?;
        call(|| kubelet.stage(context)).await.ok("NodeStageVolume")?;
        call(|| kubelet.publish(context)).await.ok("NodePublishVolume")?;
        Ok(kubelet.target)
    }

    /// Unpublishes and unstages the volume, as kubelet does after the pod has ended. Returns the pod's path.
    pub(crate) async fn take_from_pod(&self, disk: &Disk, node: &str) -> anyhow::Result<PathBuf> {
        let kubelet = self.kubelet(disk, node)?;
        call(|| kubelet.unpublish()).await.ok("NodeUnpublishVolume")?;
        call(|| kubelet.unstage()).await.ok("NodeUnstageVolume")?;
        Ok(kubelet.target)
    }

    /// Only unpublishes the volume, like a kubelet that crashes before it unstages.
    pub(crate) async fn leave_staged(&self, disk: &Disk, node: &str) -> anyhow::Result<()> {
        let kubelet = self.kubelet(disk, node)?;
        call(|| kubelet.unpublish()).await.ok("NodeUnpublishVolume")
    }

    /// The volume in the ledger, read linearizably through `through`.
    pub(crate) async fn volume(&self, through: &str, disk: &Disk) -> anyhow::Result<Answer<Volume>> {
        self.read(through, disk, false).await
    }

    /// The volume with its history, read linearizably through `through`.
    pub(crate) async fn history(&self, through: &str, disk: &Disk) -> anyhow::Result<Volume> {
        self.read(through, disk, true).await?.ok("GetVolume")
    }

    async fn read(&self, through: &str, disk: &Disk, with_history: bool) -> anyhow::Result<Answer<Volume>> {
        let operator = self.cluster.operator(through)?;
        let message = GetVolumeRequest { id: disk.volume.id.clone(), with_history, with_usage: false };
        let request = || with_timeout(call_limit(), message.clone());
        Ok(call(|| async { Ok(operator.clone().get_volume(request()).await?.into_inner()) }).await)
    }

    /// The volume's migrations in the ledger, read linearizably through `through`.
    pub(crate) async fn migrations(&self, through: &str, disk: &Disk) -> anyhow::Result<Vec<Migration>> {
        let operator = self.cluster.operator(through)?;
        let request = || with_timeout(call_limit(), ListMigrationsRequest {});
        let answer = call(|| async { operator.clone().list_migrations(request()).await }).await;
        let mut all = answer.ok("ListMigrations")?.into_inner().migrations;
        all.retain(|migration| migration.volume_id == disk.volume.id);
        Ok(all)
    }
}

/// Repeats a call while its outcome is open. A refusal is an answer.
pub(crate) async fn call<T, F: Future<Output = Result<T, Status>>>(send: impl FnMut() -> F) -> Answer<T> {
    Answer(retry(CALL_PATIENCE, send).await)
}

/// A gRPC reply or refusal.
pub(crate) struct Answer<T>(pub(crate) Result<T, Status>);

impl<T> Answer<T> {
    /// `OK`, or the code and the message of a refusal.
    pub(crate) fn message(&self) -> String {
        self.0.as_ref().err().map_or_else(|| code_name(Code::Ok).to_owned(), describe)
    }

    pub(crate) fn code(&self) -> &'static str {
        code_name(self.0.as_ref().err().map_or(Code::Ok, Status::code))
    }

    /// Returns the reply; a refusal becomes an error.
    pub(crate) fn ok(self, call: &str) -> anyhow::Result<T> {
        self.0.map_err(|status| anyhow::anyhow!("{call}: {}", describe(&status)))
    }
}

/// A volume's attachments in one line, for comparisons.
pub(crate) fn describe_attachments(volume: &Volume) -> String {
    let describe = |attachment: &proto::operator::v1::Attachment| {
        format!("{} {} generation {}", attachment.node_id, attachment.phase, attachment.generation)
    };
    let all: Vec<String> = volume.attachments.iter().map(describe).collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

/// A volume's migrations in one line, for comparisons.
pub(crate) fn describe_migrations(migrations: &[Migration]) -> String {
    let one = |migration: &Migration| {
        let (source, target) = (&migration.source_node_id, &migration.target_node_id);
        let state = if migration.outcome.is_empty() { &migration.phase } else { &migration.outcome };
        format!("{} from {source} to {target}: {state}", migration.id)
    };
    let all: Vec<String> = migrations.iter().map(one).collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}
