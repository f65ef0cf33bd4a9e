//! The clients of a scenario: they act as sidecars, kubelet and an operator, and inspect the appliance.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use backend::Backend;
use controller::ControllerConfig;
use proto::operator::v1::{GetVolumeRequest, ListMigrationsRequest, Migration, Volume};
use state_machine::CLUSTER_VERSION;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status};

use super::overdue::{event_timeout, poll_until};
use super::timeline::Step;
use crate::dev::cluster::{Cluster, ClusterBuilder};
use crate::dev::requests::{self, Context, with_timeout};
use commands::ctl::{code_name, describe};

/// Time limit for one call, which may include an election and the appliance's latencies.
const CALL_LIMIT_MS: u64 = 20_000;
/// Time limit for all attempts of a call.
const CALL_PATIENCE: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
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
    pub(crate) volume: String,
    pub(crate) volume_context: Context,
    /// The publish context for each node, in order of publishing.
    pub(crate) published: Vec<(&'static str, Context)>,
    /// The ID of the migration, once it has started.
    pub(crate) migration: Option<u64>,
    /// The number of disks on the appliance before the scenario.
    pub(crate) disks_before: usize,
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

    /// Calls ControllerPublishVolume on the controller `through`.
    pub(crate) async fn publish(
        &self,
        through: &str,
        disk: &Disk,
        node: &str,
    ) -> anyhow::Result<Answer<Context>> {
        let mut attacher = self.cluster.csi_controller(through)?;
        let request = requests::publish(&disk.volume, node, &disk.volume_context);
        let answer = call(request, async |request| attacher.controller_publish_volume(request).await).await;
        Ok(Answer(answer.0.map(|reply| reply.publish_context)))
    }

    /// Calls ControllerUnpublishVolume on the controller `through`.
    pub(crate) async fn unpublish(
        &self,
        through: &str,
        disk: &Disk,
        node: &str,
    ) -> anyhow::Result<Answer<()>> {
        let (mut attacher, request) =
            (self.cluster.csi_controller(through)?, requests::unpublish(&disk.volume, node));
        Ok(Answer(
            call(request, async |request| attacher.controller_unpublish_volume(request).await)
                .await
                .0
                .map(drop),
        ))
    }

    /// Stages and publishes the volume, as kubelet does for a new pod. Returns the pod's path.
    pub(crate) async fn bring_to_pod(
        &self,
        disk: &Disk,
        node: &str,
        context: &Context,
    ) -> anyhow::Result<PathBuf> {
        let (staging, target) = (self.staging(disk, node), self.target(disk, node));
        let pods = target.parent().context("the target has no directory")?;
        for directory in [staging.as_path(), pods] {
            fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        let mut kubelet = self.cluster.csi_node(node)?;
        let request = requests::stage(&disk.volume, &staging, context, &disk.volume_context);
        call(request, async |request| kubelet.node_stage_volume(request).await)
            .await
            .ok("NodeStageVolume")?;
        let request = requests::node_publish(&disk.volume, &staging, &target, context, &disk.volume_context);
        call(request, async |request| kubelet.node_publish_volume(request).await)
            .await
            .ok("NodePublishVolume")?;
        Ok(target)
    }

    /// Unpublishes and unstages the volume, as kubelet does after the pod has ended. Returns the pod's path.
    pub(crate) async fn take_from_pod(&self, disk: &Disk, node: &str) -> anyhow::Result<PathBuf> {
        self.leave_staged(disk, node).await?;
        let (mut kubelet, request) =
            (self.cluster.csi_node(node)?, requests::unstage(&disk.volume, &self.staging(disk, node)));
        call(request, async |request| kubelet.node_unstage_volume(request).await)
            .await
            .ok("NodeUnstageVolume")?;
        Ok(self.target(disk, node))
    }

    /// Only unpublishes the volume, like a kubelet that crashes before it unstages.
    pub(crate) async fn leave_staged(&self, disk: &Disk, node: &str) -> anyhow::Result<()> {
        let request = requests::node_unpublish(&disk.volume, &self.target(disk, node));
        let mut kubelet = self.cluster.csi_node(node)?;
        call(request, async |request| kubelet.node_unpublish_volume(request).await)
            .await
            .ok("NodeUnpublishVolume")
            .map(drop)
    }

    fn kubelet_directory(&self, node: &str) -> PathBuf {
        self.cluster.directory().join("kubelet").join(node)
    }

    fn staging(&self, disk: &Disk, node: &str) -> PathBuf {
        self.kubelet_directory(node).join("staging").join(&disk.volume)
    }

    fn target(&self, disk: &Disk, node: &str) -> PathBuf {
        self.kubelet_directory(node).join("pods").join(&disk.volume)
    }

    /// The volume in the ledger, read linearizably through `through`.
    pub(crate) async fn volume(&self, through: &str, disk: &Disk) -> anyhow::Result<Answer<Volume>> {
        let (mut operator, request) = (
            self.cluster.operator(through)?,
            GetVolumeRequest { id: disk.volume.clone(), ..Default::default() },
        );
        Ok(call(request, async |request| operator.get_volume(request).await).await)
    }

    /// The volume with its history, read linearizably through `through`.
    pub(crate) async fn history(&self, through: &str, disk: &Disk) -> anyhow::Result<Volume> {
        let request = GetVolumeRequest { id: disk.volume.clone(), with_history: true, with_usage: false };
        let mut operator = self.cluster.operator(through)?;
        call(request, async |request| operator.get_volume(request).await).await.ok("GetVolume")
    }

    /// The volume's migrations in the ledger, read linearizably through `through`.
    pub(crate) async fn migrations(&self, through: &str, disk: &Disk) -> anyhow::Result<Vec<Migration>> {
        let mut operator = self.cluster.operator(through)?;
        let answer =
            call(ListMigrationsRequest {}, async |request| operator.list_migrations(request).await).await;
        let mut all = answer.ok("ListMigrations")?.migrations;
        all.retain(|migration| migration.volume_id == disk.volume);
        Ok(all)
    }
}

/// Repeats a call while its outcome is open, as sidecars and kubelet do. A refusal is an answer.
pub(crate) async fn call<R: Clone, T>(
    request: R,
    mut send: impl AsyncFnMut(Request<R>) -> Result<Response<T>, Status>,
) -> Answer<T> {
    let end = Instant::now() + CALL_PATIENCE;
    loop {
        let answer = send(with_timeout(call_limit(), request.clone())).await;
        let is_open = answer.as_ref().is_err_and(|status| {
            matches!(
                status.code(),
                Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted
            )
        });
        if !is_open || Instant::now() >= end {
            return Answer(answer.map(Response::into_inner));
        }
        sleep(RETRY_PAUSE).await;
    }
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
