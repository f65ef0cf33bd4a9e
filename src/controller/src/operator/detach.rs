//! `ctl detach`: an operator confirms that a node is off, or has the appliance cut it off.

use std::time::Duration;

use proto::operator::v1::DetachVolumeRequest;
use state_machine::{Command, CutReason, Generation, NodeId, OffProof, Refusal, Response, State, VolumeId};
use tasks::Instant;
use tonic::Status;

use super::{OperatorService, field};
use crate::csi_service::status;
use crate::csi_service::{unconfirmed_cut, wait_for};

/// How long to wait for the appliance's confirmation of a cut.
const CUT_WAIT: Duration = Duration::from_secs(5);

struct Order<'a> {
    operator: &'a str,
    volume: VolumeId,
    node: NodeId,
    request: &'a DetachVolumeRequest,
}

impl OperatorService {
    /// Returns whether the volume was attached to the node.
    pub(super) async fn detach(
        &self,
        operator: &str,
        request: &DetachVolumeRequest,
        deadline: Instant,
    ) -> Result<bool, Status> {
        let volume = field("volume_id", VolumeId::parse(&request.volume_id))?;
        let node = field("node_id", NodeId::parse(&request.node_id))?;
        let order = Order { operator, volume, node, request };
        let planned = self.replica.read(deadline, |state| order.command(state)).await;
        let Some((command, generation)) =
            planned.map_err(|error| status::no_quorum(&error.to_string()))??
        else {
            return Ok(false);
        };
        let decided = self
            .replica
            .decide(command, deadline)
            .await
            .map_err(|error| status::no_quorum(&error.to_string()))?;
        // A repeated proposal finds the attachment gone.
        if let Response::Refused(refusal) = &decided.response
            && !matches!(refusal, Refusal::AttachmentGone { .. })
        {
            return Err(status::of_refusal(refusal));
        }
        let Order { volume, node, .. } = &order;
        tracing::warn!(by = operator, %volume, %node, generation = generation.0, "volume force-detached by an operator");
        let is_cut = |state: &State| (!state.is_being_cut(volume, node)).then_some(());
        wait_for(&self.replica, decided.index, deadline.min(tasks::now() + CUT_WAIT), is_cut).await?;
        let unconfirmed = self.replica.read_local(|state| unconfirmed_cut(state, volume, node));
        unconfirmed.map_or(Ok(true), |problem| Err(Status::failed_precondition(problem)))
    }
}

/// A misspelt node has no attachments, which must not be taken for a success.
pub(super) fn check_node(state: &State, node: &NodeId) -> Result<(), Status> {
    if state.nodes().contains_key(node) {
        return Ok(());
    }
    Err(Status::not_found(format!(
        "node {node} is unknown: no node has registered with this name; nothing was changed"
    )))
}

impl Order<'_> {
    /// The command, and the generation of the attachment that it ends; `None` if there is no such attachment.
    fn command(&self, state: &State) -> Result<Option<(Command, Generation)>, Status> {
        let (volume, node, name) = (self.volume.clone(), self.node.clone(), self.operator.to_owned());
        if !self.request.node_is_off && !self.request.cut {
            return Err(Status::failed_precondition(self.not_confirmed(state)));
        }
        let found = state
            .volume(&volume)
            .ok_or_else(|| Status::not_found(format!("volume {volume} does not exist")))?;
        check_node(state, &node)?;
        let Some((attachment, known)) = found.attachments.get(&node).zip(state.nodes().get(&node)) else {
            return Ok(None);
        };
        let generation = attachment.generation;
        let command = if self.request.cut {
            Command::Cut { volume, node, generation, reason: CutReason::Operator { name } }
        } else if attachment.is_only_of_boot(&known.boot) || self.request.every_machine_is_off {
            let (message_count, proof) = (known.message_count, OffProof::Operator { name });
            Command::NodeIsOff { node, volume: Some(volume), up_to: generation, message_count, proof }
        } else {
            return Err(Status::failed_precondition(format!(
                "two machines were registered as node {node}, and either may be connected to volume \
                 {volume}: make sure that both are off, or disconnected from the server, then confirm it \
                 with --node-is-off --every-machine"
            )));
        };
        Ok(Some((command, generation)))
    }

    fn not_confirmed(&self, state: &State) -> String {
        let Self { volume, node, .. } = self;
        if state.is_freed_by_cuts(volume) {
            return format!(
                "add --cut to have the server cut node {node} off from volume {volume}. Whatever still uses the volume \
                 there gets I/O errors"
            );
        }
        format!(
            "volume {volume} can be force-detached from node {node} only if the node is off: powered off, or \
             disconnected from the server. Check that, then confirm it with --node-is-off. If the node is \
             still running, two nodes write to the volume and destroy its data"
        )
    }
}
