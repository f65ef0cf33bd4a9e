//! Publish and unpublish: `docs/design.md`, "Publish" and "Unpublish". The ledger decides.

use std::time::Duration;

use csi::context::PublishContext;
use csi::parse;
use proto::csi::v1;
use replica::{Decided, Replica};
use state_machine::{
    AWAITED_GRANT_VERSION, AccessType, AttachmentMode, AttachmentPhase, Command, FsType, Generation, NodeId,
    Problem, ProblemKind, Refusal, Response, SecondNode, State, Subject, Volume, VolumeId, VolumeParameters,
};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;
use super::second_node::{migration_unknown, wait_for_pod};
use super::wait::{accepted, wait_for};
use crate::csi_service::status;
use crate::nodes::sessions::{ConnectionState, Usage};
use crate::pools::export_check::ExportCheck;

/// How long an unpublish waits for proof of detachment. After that it fails, and the sidecar retries.
const DETACH_WAIT_MS: u64 = 5_000;
/// How long to wait for the leader to report who uses a volume, including a new report from the node.
const USAGE_TIMEOUT_MS: u64 = 4_000;
/// How long to wait for the reason why a volume is still connected. After that, the error has no reason.
const REASON_TIMEOUT_MS: u64 = 500;
/// How long a completed unpublish waits until this replica's own state shows it.
const CATCH_UP_WAIT: Duration = Duration::from_millis(50);

struct PublishError {
    status: Status,
    /// Other nodes have the volume.
    is_conflict: bool,
}

impl From<Status> for PublishError {
    fn from(status: Status) -> Self {
        Self { status, is_conflict: false }
    }
}

impl PublishError {
    /// The ledger refused to publish the volume to `node`.
    fn of_refusal(refusal: &Refusal, node: &NodeId) -> Self {
        let is_conflict = matches!(
            refusal,
            Refusal::AttachedElsewhere { .. }
                | Refusal::TwoNodesAlready { .. }
                | Refusal::SeveralVms { .. }
                | Refusal::NotMigrating { .. }
        ) || matches!(refusal, Refusal::BeingRevoked { node: holder, .. } if holder != node);
        Self { status: status::of_refusal(refusal), is_conflict }
    }
}

/// The progress of a new attachment.
enum Grant {
    /// The appliance exports the volume to the node.
    Granted { parameters: VolumeParameters, has_own_export: bool, was_replaced: bool },
    /// The export failed, and the leader retries it.
    Retrying(Problem),
    /// The attachment was revoked or replaced.
    Gone,
}

impl ControllerService {
    pub(super) async fn do_publish(
        &self,
        request: v1::ControllerPublishVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::ControllerPublishVolumeResponse, Status> {
        let wanted = parse::ControllerPublish::parse(&request)?;
        let begun = tasks::now();
        let result = self.attach(&wanted, deadline).await;
        let is_conflict = result.as_ref().is_err_and(|error| error.is_conflict);
        self.metrics.attach(tasks::since(begun), result.is_ok(), is_conflict);
        if let Err(PublishError { status, .. }) = &result {
            let (volume, node, reason) = (&wanted.volume, &wanted.node, status.message());
            let term = self.replica.term();
            tracing::info!(%volume, %node, term, code = ?status.code(), reason, "volume not attached");
            if is_conflict {
                self.post_conflict(volume, node, reason);
            }
        }
        result.map_err(|error| error.status)
    }

    async fn attach(
        &self,
        wanted: &parse::ControllerPublish,
        deadline: Instant,
    ) -> Result<v1::ControllerPublishVolumeResponse, PublishError> {
        let (id, node) = (&wanted.volume, &wanted.node);
        let class_fs_type = self.class_fs_type(id, deadline).await?;
        let mode = wanted.mode(class_fs_type);
        self.follow_address(wanted, deadline).await?;
        let (generation, index) = self.propose_publish(id, node, mode, deadline).await?;
        let (parameters, has_own_export, was_replaced) =
            match self.await_grant(id, node, generation, index, deadline).await? {
                Some(Grant::Granted { parameters, has_own_export, was_replaced }) => {
                    (parameters, has_own_export, was_replaced)
                }
                Some(Grant::Retrying(problem)) => return Err(status::of_problem(&problem).into()),
                Some(Grant::Gone) => {
                    return Err(Status::aborted(format!(
                        "volume {id} was unpublished from node {node} during this request; try again"
                    ))
                    .into());
                }
                None => {
                    return Err(Status::aborted(format!(
                        "the server has not confirmed the export of volume {id} yet; try again"
                    ))
                    .into());
                }
            };
        let term = self.replica.term();
        tracing::info!(volume = %id, %node, generation = generation.0, term, %mode, "volume attached");
        self.report_unknown_address(id, &parameters.nvme_address);
        let fs_type = match mode.access_type {
            AccessType::Mount { fs_type } => fs_type,
            AccessType::Block => class_fs_type,
        };
        let context = PublishContext {
            nvme_address: parameters.nvme_address,
            nvme_port: parameters.nvme_port,
            nvme_nqn: self.attachment_nqn(id, generation, has_own_export)?,
            fs_type,
            generation,
            was_replaced,
        };
        Ok(v1::ControllerPublishVolumeResponse { publish_context: context.to_map() })
    }

    /// On the leader, a Linux server's answer is enough: a next leader would repeat the step, and the node's permission to connect
    /// waits for the ledger.
    async fn await_grant(
        &self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        index: u64,
        deadline: Instant,
    ) -> Result<Option<Grant>, Status> {
        let recorded = |state: &State| grant_of(state, id, node, generation);
        let if_awaited = |state: &State| {
            let is_awaited = state.cluster_version() >= AWAITED_GRANT_VERSION && state.is_freed_by_cuts(id);
            self.appliances.get(&state.volume(id).filter(|_| is_awaited)?.appliance)
        };
        let made = async {
            self.replica.read_local(if_awaited)?.made_exports.wait_for(generation).await;
            self.replica
                .read_local(|state| recorded(state).or_else(|| Some(granted(state, state.volume(id)?))))
        };
        tokio::select! {
            biased;
            Some(grant) = made => Ok(Some(grant)),
            grant = wait_for(&self.replica, index, self.patience_for(id, deadline), recorded) => grant,
        }
    }

    /// The file system type in the volume's parameters, which never change. So a follower asks the leader only about a
    /// volume that it does not know yet.
    async fn class_fs_type(&self, id: &VolumeId, deadline: Instant) -> Result<FsType, Status> {
        match self.replica.read_local(|state| state.volume(id).map(|volume| volume.parameters.fs_type)) {
            Some(fs_type) => Ok(fs_type),
            None => Ok(self.read_volume(id, deadline).await?.parameters.fs_type),
        }
    }

    /// Reads the export, except for a repeated publish, which does not need the appliance, and with
    /// `one_publish_per_vm`.
    async fn seen_export(&self, id: &VolumeId, node: &NodeId, deadline: Instant) -> Option<Generation> {
        let is_repeated =
            |state: &State| state.volume(id).is_some_and(|volume| volume.attachments.contains_key(node));
        if self.one_publish_per_vm || self.replica.read_local(is_repeated) {
            return None;
        }
        let appliance = self.appliance_of(id).ok()??.clone();
        ExportCheck { replica: self.replica.clone(), appliance }.exported(id, deadline).await
    }

    /// Proposes the publish, and again each time that another volume of the same VM had to be granted first. The sidecar
    /// would retry too, but with exponential backoff. Returns the attachment's generation and the index of its log entry.
    async fn propose_publish(
        &self,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        deadline: Instant,
    ) -> Result<(Generation, u64), PublishError> {
        let mut holder = self.other_holder(id, node);
        if holder.is_some() {
            wait_for_pod(&*self.observer, id, node, deadline).await;
        }
        loop {
            let exported = self.seen_export(id, node, deadline).await;
            let (observed, second) = self.observe(id, node, holder.as_ref());
            if let (Some(found), SecondNode::Unknown { why }) = (&holder, &second)
                && self
                    .replica
                    .read_local(|state| state.volume(id).is_some_and(|v| v.depends_on_vm(node, mode)))
            {
                return Err(migration_unknown(id, node, found, why).into());
            }
            let is_returning = self.is_returning(id, node);
            // Replicas below cluster version 8 know no publish with both.
            let exported = exported.filter(|_| !is_returning);
            let command = Command::Publish {
                volume: id.clone(),
                node: node.clone(),
                mode,
                observed,
                exported,
                is_returning,
            };
            let Decided { response, index, .. } = self.propose(command, deadline).await?;
            let refusal = match response {
                Response::Attached { generation } => return Ok((generation, index)),
                Response::Refused(refusal) => refusal,
                Response::Revoking { nodes } => {
                    self.wait_until_free(id, &nodes, index, deadline).await?;
                    holder = self.other_holder(id, node);
                    continue;
                }
                Response::Done | Response::Pending { .. } | Response::Exists { .. } => {
                    return Err(
                        Status::internal(format!("unexpected response to a publish: {response:?}")).into()
                    );
                }
            };
            if let Refusal::NotMigrating { node: found, .. } = &refusal {
                if holder.as_ref() != Some(found) {
                    // This replica's state was stale. Observe again, now with the node that has the volume.
                    holder = Some(found.clone());
                    wait_for_pod(&*self.observer, id, node, deadline).await;
                    continue;
                }
                if let SecondNode::Unknown { why } = &second {
                    return Err(migration_unknown(id, node, found, why).into());
                }
            }
            let Refusal::VmBusy { vm, other, .. } = &refusal else {
                return Err(PublishError::of_refusal(&refusal, node));
            };
            tracing::info!(volume = %id, vm, %other, "waits for another volume of its VM");
            let granted = |state: &State| {
                let is_busy = state.volume(other).is_some_and(|other| other.is_being_attached_for(vm));
                (!is_busy).then_some(())
            };
            if wait_for(&self.replica, index, deadline, granted).await?.is_none() {
                return Err(PublishError::of_refusal(&refusal, node));
            }
        }
    }

    pub(super) async fn do_unpublish(
        &self,
        request: v1::ControllerUnpublishVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::ControllerUnpublishVolumeResponse, Status> {
        let wanted = parse::ControllerUnpublish::parse(&request)?;
        let begun = tasks::now();
        let result = self.detach(&wanted, deadline).await;
        self.metrics.detach(tasks::since(begun), result.is_ok());
        let (volume, node) = (&wanted.volume, wanted.node.as_ref().map_or("all nodes", NodeId::as_str));
        let term = self.replica.term();
        match &result {
            Ok(()) if self.require_detach_proof => tracing::info!(%volume, node, term, "volume detached"),
            Ok(()) => {
                tracing::warn!(%volume, node, term, "volume detached without proof: requireDetachProof is off")
            }
            Err(status) => {
                tracing::info!(%volume, node, term, code = ?status.code(), reason = status.message(), "volume not detached");
            }
        }
        result.map(|()| v1::ControllerUnpublishVolumeResponse {})
    }

    async fn detach(&self, wanted: &parse::ControllerUnpublish, deadline: Instant) -> Result<(), Status> {
        self.appliance_of(&wanted.volume)?;
        self.refuse_for_lost_ledger(Subject::Volume(wanted.volume.clone()), deadline).await?;
        let Decided { response, index, .. } = accepted(self.propose_unpublish(wanted, deadline).await?)?;
        let Response::Revoking { nodes } = response else {
            // Catch up, or the next publish through this replica looks like a retry and skips the export check.
            let _ = self.replica.read_from(index, deadline.min(tasks::now() + CATCH_UP_WAIT), |_| ()).await;
            return Ok(());
        };
        self.wait_until_free(&wanted.volume, &nodes, index, deadline).await
    }

    async fn propose_unpublish(
        &self,
        wanted: &parse::ControllerUnpublish,
        deadline: Instant,
    ) -> Result<Decided, Status> {
        let (id, node, require_proof) = (&wanted.volume, wanted.node.as_ref(), self.require_detach_proof);
        if require_proof {
            if let Some(command) = self.replica.read_local(|state| state.unpublish_without_asking(id, node)) {
                let decided = self.propose(command, deadline).await?;
                if !matches!(decided.response, Response::Refused(Refusal::MayBeConnected { .. })) {
                    return Ok(decided);
                }
            }
            self.refuse_while_in_use(wanted, deadline).await?;
        }
        self.propose(Command::unpublish(id.clone(), node.cloned(), require_proof), deadline).await
    }

    /// Waits for the end of the attachments that the log entry `index` has revoked.
    async fn wait_until_free(
        &self,
        id: &VolumeId,
        nodes: &[NodeId],
        index: u64,
        deadline: Instant,
    ) -> Result<(), Status> {
        let wait_until = deadline.min(tasks::now() + Duration::from_millis(DETACH_WAIT_MS));
        let detached = |state: &State| still_revoking(state, id, nodes).is_empty().then_some(());
        match wait_for(&self.replica, index, wait_until, detached).await? {
            Some(()) => Ok(()),
            None => Err(self.still_revoking_error(id, nodes, deadline).await),
        }
    }

    /// Fails if a node reports that it uses the volume: then nothing is revoked. A node whose usage is unknown does not
    /// stop the revocation, because only the revocation can lead to proof of detachment.
    async fn refuse_while_in_use(
        &self,
        wanted: &parse::ControllerUnpublish,
        deadline: Instant,
    ) -> Result<(), Status> {
        let id = &wanted.volume;
        let nodes = self.read(deadline, |state| state.permitted_nodes(id, wanted.node.as_ref())).await?;
        if nodes.is_empty() {
            return Ok(());
        }
        let until = deadline.min(tasks::now() + Duration::from_millis(USAGE_TIMEOUT_MS));
        let (in_use, _) = self.usage(id, &nodes, true, until).await;
        if in_use.is_empty() { Ok(()) } else { Err(status::of_holders(id, &in_use)) }
    }

    /// The error for an unpublish that timed out, with the reason why the volume is still attached.
    async fn still_revoking_error(&self, id: &VolumeId, nodes: &[NodeId], deadline: Instant) -> Status {
        let nodes = self.replica.read_local(|state| still_revoking(state, id, nodes));
        let cut = |state: &State| nodes.iter().find_map(|node| unconfirmed_cut(state, id, node));
        if let Some(problem) = self.replica.read_local(cut) {
            return Status::unavailable(problem);
        }
        let until = deadline.min(tasks::now() + Duration::from_millis(REASON_TIMEOUT_MS));
        let (in_use, unknown) = self.usage(id, &nodes, false, until).await;
        if in_use.is_empty() {
            status::of_revoking(id, &nodes, &unknown)
        } else {
            status::of_holders(id, &in_use)
        }
    }

    /// The nodes that use the volume, each with its processes and mounts; and why the usage of other nodes is unknown.
    async fn usage(
        &self,
        id: &VolumeId,
        nodes: &[NodeId],
        refresh: bool,
        until: Instant,
    ) -> (Vec<(NodeId, Vec<String>)>, Vec<String>) {
        let (mut in_use, mut unknown) = (Vec::new(), Vec::new());
        if nodes.is_empty() {
            return (in_use, unknown);
        }
        let states =
            self.leader.connection_states(id, nodes, refresh, until).await.unwrap_or_else(|reason| {
                tracing::info!(volume = %id, reason, "cannot read node reports from the leader");
                Vec::new()
            });
        for (node, state) in states {
            match state {
                ConnectionState::Connected(Usage::InUse { by }) => in_use.push((node, by)),
                ConnectionState::Connected(Usage::Idle | Usage::Busy | Usage::Unseen { .. })
                | ConnectionState::Absent => {}
                ConnectionState::Unknown { why } => {
                    tracing::info!(volume = %id, %node, why, "volume usage on the node is unknown");
                    unknown.push(why);
                }
            }
        }
        (in_use, unknown)
    }
}

/// What to tell a caller if the attachment waits for its cut.
pub(crate) fn unconfirmed_cut(state: &State, id: &VolumeId, node: &NodeId) -> Option<String> {
    let attachment = state.volume(id)?.attachments.get(node).filter(|_| state.is_being_cut(id, node))?;
    let why = attachment.problem.as_ref().map_or("no response yet", |problem| &problem.message);
    Some(format!(
        "the server has not confirmed that node {node} is cut off from volume {id} ({why}); without that proof the \
         volume stays attached, and the cut is retried"
    ))
}

/// Gives the ledger time to record an export of which a publish has learnt first. Fails with UNAVAILABLE if that is still to come.
/// Returns any other reason why the export has failed.
pub(crate) async fn await_recorded_grant(
    replica: &Replica,
    id: &VolumeId,
    node: &NodeId,
    generation: Generation,
    deadline: Instant,
) -> Result<Option<Problem>, Status> {
    let recorded = |state: &State| grant_of(state, id, node, generation);
    if !matches!(replica.read_local(recorded), Some(Grant::Granted { .. })) {
        // A follower may not know the attachment yet.
        replica.read(deadline, |_| ()).await.map_err(|error| status::no_quorum(&error.to_string()))?;
    }
    let why = match wait_for(replica, 0, tasks::now() + tasks::until(deadline) / 2, recorded).await? {
        Some(Grant::Granted { .. } | Grant::Gone) => return Ok(None),
        Some(Grant::Retrying(problem)) if problem.kind != ProblemKind::Unavailable => {
            return Ok(Some(problem));
        }
        Some(Grant::Retrying(problem)) => problem.message,
        None => "no response yet".to_owned(),
    };
    Err(Status::unavailable(format!(
        "the server has not confirmed the export of volume {id} ({why}); try again"
    )))
}

fn granted(state: &State, volume: &Volume) -> Grant {
    Grant::Granted {
        parameters: volume.parameters.clone(),
        has_own_export: state.is_freed_by_cuts(&volume.id),
        was_replaced: volume.was_replaced,
    }
}

fn grant_of(state: &State, id: &VolumeId, node: &NodeId, generation: Generation) -> Option<Grant> {
    let volume = state.volume(id);
    let attachment = volume.and_then(|volume| volume.attachments.get(node));
    let (Some(volume), Some(attachment)) = (volume, attachment) else { return Some(Grant::Gone) };
    match (attachment.phase, &attachment.problem) {
        _ if attachment.generation != generation => Some(Grant::Gone),
        (AttachmentPhase::Granted, _) => Some(granted(state, volume)),
        (AttachmentPhase::Revoking, _) => Some(Grant::Gone),
        (AttachmentPhase::Granting, Some(problem)) => Some(Grant::Retrying(problem.clone())),
        (AttachmentPhase::Granting, None) => None,
    }
}

/// The nodes in `nodes` whose attachment is still being revoked.
fn still_revoking(state: &State, id: &VolumeId, nodes: &[NodeId]) -> Vec<NodeId> {
    let Some(volume) = state.volume(id) else { return Vec::new() };
    let revoking = |node: &&NodeId| {
        volume.attachments.get(*node).is_some_and(|attachment| attachment.phase == AttachmentPhase::Revoking)
    };
    nodes.iter().filter(revoking).cloned().collect()
}
