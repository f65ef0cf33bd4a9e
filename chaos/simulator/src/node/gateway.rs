//! A node plugin's requests to the controllers' gateway.

use std::sync::Arc;
use std::time::Duration;

use controller::AdmittedNode;
use futures::future::BoxFuture;
use proto::node::v1;
use proto::node::v1::node_gateway_server::NodeGateway;
use state_machine::{BootId, Generation, NodeId, NodeMoment, VolumeId};
use tonic::{Code, Request, Response, Status};

use super::NodeError;
use crate::network::Endpoint;
use crate::replica::Replica;
use crate::runtime::{SimInstant, random, sleep_ms};
use crate::sidecars::request;
use crate::situations::Situation;
use crate::world::World;

/// Time limit for an answer of the controllers, and for that of one of them.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(5);
/// Pause before the next controller is asked, in ms.
const PAUSE_MS: u64 = 100;
/// How often a node registers in a row, each time with the boot that it has learned to replace.
const REGISTRATIONS: u32 = 3;

/// The state of an attachment in the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttachmentState {
    Unknown,
    NotAttached,
    Attached,
    Revoking(Generation),
}

type Method<Q, A> = fn(&Replica, Request<Q>) -> BoxFuture<'_, Result<Response<A>, Status>>;

impl World {
    /// Asks each replica in turn until one has an answer.
    async fn ask_gateway<Q: Clone + Send + 'static, A: Send + 'static>(
        self: &Arc<Self>,
        node: usize,
        method: Method<Q, A>,
        message: Q,
    ) -> Result<A, NodeError> {
        let until = SimInstant::now() + ANSWER_LIMIT;
        let mut to = usize::try_from(random(|rng| rng.below(self.hosts.len() as u64))).unwrap_or(0);
        while !until.remaining().is_zero() {
            let limit = until.remaining().min(ATTEMPT_LIMIT);
            let (message, caller) =
                (message.clone(), AdmittedNode::with_certificate(self.nodes[node].id.clone()));
            let serve = move |replica: Arc<Replica>| {
                let mut request = request(message.clone(), limit);
                request.extensions_mut().insert(caller.clone());
                async move { method(&replica, request).await }
            };
            match self.call(Endpoint::Node(node), to, limit, serve).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) if status.code() != Code::Unavailable => {
                    return Err(NodeError::Unavailable(status.message().to_owned()));
                }
                Ok(Err(_)) | Err(_) => sleep_ms(PAUSE_MS).await,
            }
            to = (to + 1) % self.hosts.len();
        }
        Err(NodeError::Unavailable("no controller answered".to_owned()))
    }

    /// Registers the node's current boot.
    pub(crate) async fn register(self: &Arc<Self>, node: usize) -> bool {
        let (machine, boot) = (&self.nodes[node], self.nodes[node].boot());
        let mut replaces = machine.inner().registered.as_ref().map(BootId::to_string).unwrap_or_default();
        for _ in 0..REGISTRATIONS {
            let message = v1::RegisterRequest {
                node_id: machine.id.to_string(),
                boot_id: boot.to_string(),
                host_nqn: machine.host_nqn.to_string(),
                max_volumes: 0,
                replaces_boot_id: replaces,
            };
            let Ok(reply) =
                self.ask_gateway(node, |to, asked| to.core.gateway.register(asked), message).await
            else {
                return false;
            };
            if reply.present_boot_id == boot.as_str() {
                machine.inner().registered = Some(boot);
                return true;
            }
            replaces = reply.present_boot_id;
        }
        false
    }

    /// The inner error is the reason for a refusal.
    pub(super) async fn permit_connect(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        generation: Generation,
    ) -> Result<Result<(), String>, NodeError> {
        let moment = self.nodes[node].moment();
        let message = v1::PermitConnectRequest {
            node_id: self.nodes[node].id.to_string(),
            boot_id: moment.boot.to_string(),
            since_boot_ns: moment.since_boot_ns,
            volume_id: volume.to_string(),
            generation: generation.0,
            can_authenticate: true,
            knows_appliances: true,
        };
        let permit: Method<v1::PermitConnectRequest, _> = |to, asked| {
            to.before_admission(&asked.get_ref().volume_id, &asked.get_ref().node_id);
            let names = VolumeId::parse(&asked.get_ref().volume_id)
                .ok()
                .zip(NodeId::parse(&asked.get_ref().node_id).ok());
            // A follower may only be behind.
            let is_early = to.leader_term().is_some()
                && names.is_some_and(|(volume, node)| to.is_granting(&volume, &node));
            Box::pin(async move {
                let reply = to.core.gateway.permit_connect(asked).await?;
                if is_early && reply.get_ref().stands {
                    to.world.count(Situation::PermitAwaitedGrant);
                }
                Ok(reply)
            })
        };
        let reply = self.ask_gateway(node, permit, message).await?;
        Ok(if reply.stands { Ok(()) } else { Err(reply.reason) })
    }

    pub(super) async fn report_disconnected(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        moment: NodeMoment,
    ) -> Result<(), NodeError> {
        let message = v1::ReportDisconnectedRequest {
            node_id: self.nodes[node].id.to_string(),
            boot_id: moment.boot.to_string(),
            since_boot_ns: moment.since_boot_ns,
            volume_id: volume.to_string(),
        };
        self.ask_gateway(node, |to, asked| to.core.gateway.report_disconnected(asked), message)
            .await
            .map(drop)
    }

    pub(super) async fn attachment_state(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
    ) -> Result<AttachmentState, NodeError> {
        let node_id = self.nodes[node].id.to_string();
        let message = v1::DescribeVolumesRequest { node_id, volume_ids: vec![volume.to_string()] };
        let reply =
            self.ask_gateway(node, |to, asked| to.core.gateway.describe_volumes(asked), message).await?;
        let Some(known) = reply.volumes.first().filter(|volume| volume.known) else {
            return Ok(AttachmentState::Unknown);
        };
        Ok(match &known.attachment {
            None => AttachmentState::NotAttached,
            Some(held) if held.phase() == v1::AttachmentPhase::Revoking => {
                AttachmentState::Revoking(Generation(held.generation))
            }
            Some(_) => AttachmentState::Attached,
        })
    }

    /// Whether a controller confirms that the attachment is cut.
    pub(super) async fn is_cut(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        generation: Generation,
    ) -> bool {
        let message = v1::CheckExportRequest {
            node_id: self.nodes[node].id.to_string(),
            volume_id: volume.to_string(),
            generation: generation.0,
        };
        self.ask_gateway(node, |to, asked| to.core.gateway.check_export(asked), message)
            .await
            .is_ok_and(|reply| reply.is_cut)
    }
}
