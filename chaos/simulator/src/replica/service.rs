//! The CSI controller service, as in `src/controller/src/service`: proposes a command, and waits until the
//! state shows the result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use controller::cores::sessions::ConnectionState;
use csi::context::PublishContext;
use csi::status;
use replica::Decided;
use state_machine::{
    AttachmentMode, AttachmentPhase, ByteSize, Command, Connection, Generation, NodeId, Nqn, OperationStatus,
    Response, State, Subject, Volume, VolumeId, VolumeName, VolumeParameters, VolumePhase,
};
use tonic::{Code, Status};

use super::Replica;
use super::sessions::is_in_use;
use crate::runtime::{SimInstant, sleep_ms, timeout};
use crate::world::nqn_prefix;

/// How long an unpublish waits for the proof of detachment, as in production.
const DETACH_WAIT: Duration = Duration::from_millis(5_000);
/// How long an unpublish waits for the leader to report who uses the volume.
const USAGE_WAIT: Duration = Duration::from_millis(4_000);
/// How long a deletion waits for nodes that may be connected, and the interval of that check.
const NODES_WAIT: Duration = Duration::from_millis(10_000);
const NODES_POLL_MS: u64 = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The gRPC code.
    pub(crate) code: String,
    pub(crate) why: String,
    /// The call had no effect, and a retry cannot succeed.
    pub(crate) is_final: bool,
}

pub(crate) type Outcome<T> = Result<T, Failure>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) generation: Generation,
    pub(crate) context: BTreeMap<String, String>,
}

/// The outcome is unknown: the call may have had an effect.
pub(crate) fn unavailable(why: impl Into<String>) -> Failure {
    Failure { code: "Unavailable".to_owned(), why: why.into(), is_final: false }
}

/// The status of a call that may have had an effect.
fn indeterminate(status: &Status) -> Failure {
    Failure { code: format!("{:?}", status.code()), why: status.message().to_owned(), is_final: false }
}

/// The status of a call without effect.
fn refused(status: &Status) -> Failure {
    let is_final = !matches!(status.code(), Code::Unavailable | Code::Aborted | Code::DeadlineExceeded);
    Failure { is_final, ..indeterminate(status) }
}

/// Returns the response unless it is a refusal. After a retry, the outcome of the first attempt remains
/// unknown.
pub(super) fn accepted(decided: Decided) -> Outcome<Response> {
    let Response::Refused(refusal) = &decided.response else { return Ok(decided.response) };
    let status = status::of_refusal(refusal);
    Err(if decided.retried { indeterminate(&status) } else { refused(&status) })
}

impl Replica {
    async fn decide(self: &Arc<Self>, command: Command, until: SimInstant) -> Outcome<Response> {
        accepted(self.propose(command, until).await.map_err(unavailable)?)
    }

    async fn wait_for<T: Send>(
        self: &Arc<Self>,
        until: SimInstant,
        condition: impl Fn(&State) -> Option<T> + Send + Sync,
    ) -> Outcome<Option<T>> {
        let mut applied = self.core.watch_applied();
        let mut found = self.read(until, &condition).await.map_err(unavailable)?;
        while found.is_none() {
            match timeout(until.remaining(), applied.changed()).await {
                Some(Ok(())) => found = self.read_local(&condition),
                Some(Err(_)) => return Err(unavailable("the replica is shutting down")),
                None => return Ok(None),
            }
        }
        Ok(found)
    }

    async fn wait_for_operation(
        self: &Arc<Self>,
        volume: &VolumeId,
        generation: Generation,
        until: SimInstant,
    ) -> Outcome<OperationStatus> {
        let ended = |state: &State| {
            Some(state.operation(volume, generation)).filter(|status| *status != OperationStatus::Running)
        };
        Ok(self.wait_for(until, ended).await?.unwrap_or(OperationStatus::Running))
    }

    /// CreateVolume.
    pub(crate) async fn create(
        self: &Arc<Self>,
        id: &VolumeId,
        size: ByteSize,
        parameters: &VolumeParameters,
        until: SimInstant,
    ) -> Outcome<()> {
        let name = VolumeName::parse(id.as_str()).map_err(|error| unavailable(error.to_string()))?;
        let (id, parameters) = (id.clone(), parameters.clone());
        let command =
            Command::CreateVolume { id: id.clone(), name, required: size, limit_bytes: None, parameters };
        if let Response::Pending { generation } = self.decide(command, until).await? {
            let ended = self.wait_for_operation(&id, generation, until).await?;
            check_operation(&id, &ended)?;
        }
        self.existing(&id, until).await.map(drop)
    }

    /// Proposes the creation or deletion of a volume or snapshot, and waits until it has ended or failed an attempt.
    pub(crate) async fn operate(
        self: Arc<Self>,
        subject: Subject,
        command: Command,
        until: SimInstant,
    ) -> Outcome<OperationStatus> {
        let Response::Pending { generation } = self.decide(command, until).await? else {
            return Ok(OperationStatus::Succeeded);
        };
        let ended = |state: &State| {
            let status = match &subject {
                Subject::Volume(id) => state.operation(id, generation),
                Subject::Snapshot(id) => state.snapshot_operation(id, generation),
            };
            (status != OperationStatus::Running).then_some(status)
        };
        Ok(self.wait_for(until, ended).await?.unwrap_or(OperationStatus::Running))
    }

    /// DeleteVolume.
    pub(crate) async fn delete(self: &Arc<Self>, id: &VolumeId, until: SimInstant) -> Outcome<()> {
        self.refuse_while_connected(id, until).await?;
        let command = Command::DeleteVolume { volume: id.clone() };
        if let Response::Pending { generation } = self.decide(command, until).await? {
            let ended = self.wait_for_operation(id, generation, until).await?;
            if ended != OperationStatus::Gone {
                status::of_operation(id, &ended).map_err(|status| indeterminate(&status))?;
            }
        }
        Ok(())
    }

    async fn refuse_while_connected(self: &Arc<Self>, id: &VolumeId, until: SimInstant) -> Outcome<()> {
        let is_to_go = |volume: &Volume| volume.phase != VolumePhase::Deleting;
        let read = self.read(until, |state| state.volume(id).is_some_and(is_to_go)).await;
        if !read.map_err(unavailable)? {
            return Ok(());
        }
        let wait_until = until.min(SimInstant::now() + NODES_WAIT);
        loop {
            let connection_states = self.connection_states(id, &[], wait_until).await.map_err(unavailable)?;
            let connected: Vec<NodeId> = connection_states
                .iter()
                .filter(|(_, connection)| matches!(connection, ConnectionState::Connected(_)))
                .map(|(node, _)| node.clone())
                .collect();
            if !connected.is_empty() {
                return Err(refused(&status::of_connected(id, &connected)));
            }
            let unseen = connection_states
                .iter()
                .find(|(_, connection)| matches!(connection, ConnectionState::Unknown { .. }));
            let Some((node, _)) = unseen else { return Ok(()) };
            if wait_until.remaining().is_zero() {
                return Err(unavailable(format!("{node} may be connected to the volume")));
            }
            sleep_ms(NODES_POLL_MS).await;
        }
    }

    /// ControllerExpandVolume.
    pub(crate) async fn expand(
        self: &Arc<Self>,
        id: &VolumeId,
        size: ByteSize,
        until: SimInstant,
    ) -> Outcome<()> {
        let command = Command::ExpandVolume { volume: id.clone(), required: size, limit_bytes: None };
        if let Response::Pending { generation } = self.decide(command, until).await? {
            let ended = self.wait_for_operation(id, generation, until).await?;
            check_operation(id, &ended)?;
        }
        let volume = self.existing(id, until).await?;
        if volume.size < size { Err(unavailable("the volume was not expanded")) } else { Ok(()) }
    }

    /// ControllerPublishVolume.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        until: SimInstant,
    ) -> Outcome<Published> {
        let found = self.read(until, |state| state.volume(id).is_some()).await.map_err(unavailable)?;
        if !found {
            let refusal = state_machine::Refusal::VolumeNotFound { volume: id.clone() };
            return Err(refused(&status::of_refusal(&refusal)));
        }
        let generation = self.propose_publish(id, node, mode, until).await?;
        let granted = self.wait_for(until, |state| grant_of(state, id, node, generation)).await?;
        let volume = granted.ok_or_else(|| unavailable("the export is not confirmed yet"))??;
        let nqn = if self.read_local(State::appliance_cuts) {
            Nqn::of_attachment(&nqn_prefix(), id, generation)
        } else {
            Nqn::of_volume(&nqn_prefix(), id)
        };
        let context = PublishContext {
            nvme_address: volume.parameters.nvme_address.clone(),
            nvme_port: volume.parameters.nvme_port,
            nvme_nqn: nqn.map_err(|error| unavailable(error.to_string()))?,
            fs_type: volume.parameters.fs_type,
            generation,
        };
        Ok(Published { generation, context: context.to_map().into_iter().collect() })
    }

    /// ControllerUnpublishVolume. After a failure, the outcome is unknown.
    pub(crate) async fn unpublish(
        self: &Arc<Self>,
        id: &VolumeId,
        node: &NodeId,
        until: SimInstant,
    ) -> Outcome<()> {
        if let Some(command) = self.read_local(|state| state.unpublish_without_asking(id, Some(node)))
            && self.propose(command, until).await.map_err(unavailable)?.response == Response::Done
        {
            return Ok(());
        }
        let is_permitted = |state: &State| {
            let attachment = state.volume(id).and_then(|volume| volume.attachments.get(node));
            attachment.is_some_and(|attachment| attachment.connection == Connection::Permitted)
        };
        let nodes = [node.clone()];
        if self.read(until, is_permitted).await.map_err(unavailable)? {
            let ask_until = until.min(SimInstant::now() + USAGE_WAIT);
            let connection_states = self.connection_states(id, &nodes, ask_until).await.unwrap_or_default();
            if connection_states.iter().any(|(_, connection)| is_in_use(connection)) {
                return Err(Failure {
                    code: "FailedPrecondition".to_owned(),
                    why: format!("{node} uses the volume"),
                    is_final: false,
                });
            }
        }
        let command =
            Command::Unpublish { volume: id.clone(), node: Some(node.clone()), require_proof: true };
        let decided = self.propose(command, until).await.map_err(unavailable)?;
        let Response::Revoking { .. } = decided.response else { return Ok(()) };
        self.wait_until_free(id, &nodes, until).await
    }

    /// Waits for the end of the revoked attachments of these nodes.
    pub(super) async fn wait_until_free(
        self: &Arc<Self>,
        id: &VolumeId,
        nodes: &[NodeId],
        until: SimInstant,
    ) -> Outcome<()> {
        let wait_until = until.min(SimInstant::now() + DETACH_WAIT);
        let off = |state: &State| {
            let mut attachments = nodes.iter().filter_map(|node| state.volume(id)?.attachments.get(node));
            attachments.all(|held| held.phase != AttachmentPhase::Revoking).then_some(())
        };
        match self.wait_for(wait_until, off).await? {
            Some(()) => Ok(()),
            None => Err(indeterminate(&status::of_revoking(id, nodes, &[]))),
        }
    }

    /// CheckExport: whether both the ledger and the server have ended the attachment.
    pub(crate) async fn is_cut(
        &self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        until: SimInstant,
    ) -> bool {
        let has_ended =
            |volume: &Volume| volume.attachments.get(node).is_none_or(|held| held.generation != generation);
        if self.read(until, |state| state.volume(id).is_some_and(has_ended)).await != Ok(true) {
            return false;
        }
        let backend = self.world.backend(self.host);
        let Ok(exports) = backend.require_attachment_exports() else { return false };
        let exports = exports.exports(Some(id)).await;
        exports.is_ok_and(|exports| exports.iter().all(|export| export.generation != generation))
    }

    /// A linearizable read of the volume.
    pub(crate) async fn read_volume(
        self: &Arc<Self>,
        id: &VolumeId,
        until: SimInstant,
    ) -> Outcome<Option<Volume>> {
        self.read(until, |state| state.volume(id).cloned()).await.map_err(unavailable)
    }

    async fn existing(self: &Arc<Self>, id: &VolumeId, until: SimInstant) -> Outcome<Volume> {
        self.read_volume(id, until).await?.ok_or_else(|| unavailable("the volume was deleted"))
    }
}

fn check_operation(id: &VolumeId, ended: &OperationStatus) -> Outcome<()> {
    let is_abandoned = matches!(ended, OperationStatus::Abandoned(_));
    status::of_operation(id, ended)
        .map_err(|status| if is_abandoned { refused(&status) } else { indeterminate(&status) })
}

fn grant_of(
    state: &State,
    id: &VolumeId,
    node: &NodeId,
    generation: Generation,
) -> Option<Outcome<Box<Volume>>> {
    let gone = || Some(Err(unavailable("the volume was unpublished in the meantime")));
    let Some(volume) = state.volume(id) else { return gone() };
    let Some(attachment) = volume.attachments.get(node) else { return gone() };
    match (attachment.phase, &attachment.problem) {
        _ if attachment.generation != generation => gone(),
        (AttachmentPhase::Granted, _) => Some(Ok(Box::new(volume.clone()))),
        (AttachmentPhase::Revoking, _) => gone(),
        (AttachmentPhase::Granting, Some(problem)) => Some(Err(indeterminate(&status::of_problem(problem)))),
        (AttachmentPhase::Granting, None) => None,
    }
}
