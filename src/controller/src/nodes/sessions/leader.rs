//! Requests to the leader about the nodes, from any replica. Only the leader has node sessions.

use std::time::Duration;

use proto::leader::v1;
use proto::leader::v1::check_reboot_reply::Outcome;
use proto::leader::v1::leader_client::LeaderClient;
use proto::leader::v1::leader_server::Leader;
use replica::{Channel, LeaderLocation, Replica};
use state_machine::{BootId, NodeId, VolumeId};
use tasks::{Instant, TimedOut};
use tonic::{Code, Request, Response, Status};

use super::connection::ConnectionState;
use super::reboot::NotReplaced;
use super::shell::NodeSessions;
use crate::deadline;

/// How long to wait for a requested report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(3_000);
/// Added to [`REPORT_TIMEOUT`] for the way between the replicas.
const NETWORK_MARGIN: Duration = Duration::from_millis(100);
/// Pause between two attempts while there is no leader, or it is not ready.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Nodes in one request.
const MAX_NODES: usize = 256;

/// Answers requests from the other replicas.
#[derive(Clone)]
pub struct LeaderService {
    pub(crate) sessions: NodeSessions,
}

#[tonic::async_trait]
impl Leader for LeaderService {
    async fn sights(&self, request: Request<v1::SightsRequest>) -> Result<Response<v1::SightsReply>, Status> {
        let deadline = deadline::of(request.metadata(), REPORT_TIMEOUT);
        let asked = request.into_inner();
        if asked.node_ids.len() > MAX_NODES {
            let problem = format!("node_ids has {} entries; the limit is {MAX_NODES}", asked.node_ids.len());
            return Err(Status::invalid_argument(problem));
        }
        let invalid = |error| Status::invalid_argument(format!("{error}"));
        let volume = VolumeId::parse(&asked.volume_id).map_err(invalid)?;
        let nodes: Result<Vec<_>, _> = asked.node_ids.iter().map(|id| NodeId::parse(id)).collect();
        let nodes = nodes.map_err(invalid)?;
        let connections = self.sessions.connections(&volume, &nodes, asked.look_again, deadline).await;
        let connections = connections.ok_or_else(|| Status::unavailable(NOT_READY))?;
        let message = |(node, state): (NodeId, ConnectionState)| v1::NodeSight {
            node_id: node.to_string(),
            sight: Some(state.into()),
        };
        Ok(Response::new(v1::SightsReply { sights: connections.into_iter().map(message).collect() }))
    }

    async fn check_reboot(
        &self,
        request: Request<v1::CheckRebootRequest>,
    ) -> Result<Response<v1::CheckRebootReply>, Status> {
        let invalid = |error| Status::invalid_argument(format!("{error}"));
        let asked = request.into_inner();
        let node = NodeId::parse(&asked.node_id).map_err(invalid)?;
        let boot = BootId::parse(&asked.boot_id).map_err(invalid)?;
        let outcome = Some(reboot_outcome(self.sessions.may_replace(&node, &boot)));
        Ok(Response::new(v1::CheckRebootReply { outcome }))
    }
}

impl NodeSessions {
    /// The volume's connection on these nodes, or, if `nodes` is empty, on all that may have it. `None` if
    /// this replica is not the leader, or did not remain leader until the answer was complete.
    async fn connections(
        &self,
        volume: &VolumeId,
        nodes: &[NodeId],
        refresh: bool,
        deadline: Instant,
    ) -> Option<Vec<(NodeId, ConnectionState)>> {
        let since = self.accepted_since()?;
        let nodes = if nodes.is_empty() { self.nodes_with(volume) } else { nodes.to_vec() };
        // An absent volume may have been connected since. A new report does not help with an unknown one.
        let is_known = |node: &NodeId| {
            !matches!(self.connection(volume, node).connection, ConnectionState::Unknown { .. })
        };
        // All reports are requested before the first is awaited.
        let requested: Vec<_> = nodes
            .into_iter()
            .map(|node| ((refresh && is_known(&node)).then(|| self.ask([&node])), node))
            .collect();
        let mut connections = Vec::new();
        for (order, node) in requested {
            let observation = match order {
                Some(order) => self.connection_after(order, volume, &node, deadline).await,
                None => self.connection(volume, &node),
            };
            connections.push((node, observation.connection));
        }
        (self.accepted_since() == Some(since)).then_some(connections)
    }
}

/// Sends requests to the leader, which may be this replica.
#[derive(Clone)]
pub(crate) struct LeaderQueries {
    pub(crate) replica: Replica,
    pub(crate) sessions: NodeSessions,
}

impl LeaderQueries {
    /// The volume's connection on these nodes, or, if `nodes` is empty, on all that may have it. With
    /// `refresh`, the nodes send a new report first. While there is no leader, retries until `deadline`; the
    /// error is the last cause.
    pub(crate) async fn connection_states(
        &self,
        volume: &VolumeId,
        nodes: &[NodeId],
        refresh: bool,
        deadline: Instant,
    ) -> Result<Vec<(NodeId, ConnectionState)>, String> {
        loop {
            let why = match self.replica.leader_location() {
                LeaderLocation::Unknown => NO_LEADER.to_owned(),
                LeaderLocation::ThisReplica => {
                    let until = deadline.min(tasks::now() + REPORT_TIMEOUT);
                    match self.sessions.connections(volume, nodes, refresh, until).await {
                        Some(connections) => return Ok(connections),
                        None => NOT_READY.to_owned(),
                    }
                }
                LeaderLocation::Other(channel) => {
                    match connections_from(LeaderClient::new(channel), volume, nodes, refresh, deadline).await
                    {
                        Ok(connections) => return Ok(connections),
                        Err(status) => leader_error(&status),
                    }
                }
            };
            pause_before(deadline).await.ok_or(why)?;
        }
    }

    /// Whether `boot` may replace the node's registered boot. The error goes to the node.
    pub(crate) async fn check_reboot(
        &self,
        node: &NodeId,
        boot: &BootId,
        deadline: Instant,
    ) -> Result<(), Status> {
        loop {
            let outcome = match self.replica.leader_location() {
                LeaderLocation::Unknown => Err(NO_LEADER.to_owned()),
                LeaderLocation::ThisReplica => Ok(reboot_outcome(self.sessions.may_replace(node, boot))),
                LeaderLocation::Other(channel) => {
                    check_reboot_at(LeaderClient::new(channel), node, boot, deadline).await
                }
            };
            let why = match outcome {
                Ok(Outcome::Rebooted(v1::Rebooted {})) => return Ok(()),
                Ok(Outcome::TwoMachines(why)) => return Err(Status::failed_precondition(why)),
                Ok(Outcome::Wait(why)) => return Err(Status::unavailable(why)),
                Err(why) => why,
            };
            pause_before(deadline).await.ok_or_else(|| Status::unavailable(why))?;
        }
    }
}

const NO_LEADER: &str = "there is no leader";
const NOT_READY: &str = "this replica is not ready as leader";

fn leader_error(status: &Status) -> String {
    format!("the leader answered {:?}: {}", status.code(), status.message())
}

/// Waits before the next attempt; `None` if the deadline comes first.
async fn pause_before(deadline: Instant) -> Option<()> {
    if tasks::now() + RETRY_PAUSE >= deadline {
        return None;
    }
    tasks::sleep(RETRY_PAUSE).await;
    Some(())
}

fn reboot_outcome(answer: Result<(), NotReplaced>) -> Outcome {
    match answer {
        Ok(()) => Outcome::Rebooted(v1::Rebooted {}),
        Err(NotReplaced::Wait(why)) => Outcome::Wait(why),
        Err(NotReplaced::TwoMachines(refusal)) => Outcome::TwoMachines(refusal.to_string()),
    }
}

async fn check_reboot_at(
    mut leader: LeaderClient<Channel>,
    node: &NodeId,
    boot: &BootId,
    deadline: Instant,
) -> Result<Outcome, String> {
    let limit = tasks::until(deadline).min(REPORT_TIMEOUT);
    let mut request =
        Request::new(v1::CheckRebootRequest { node_id: node.to_string(), boot_id: boot.to_string() });
    request.set_timeout(limit);
    match tasks::timeout(limit, leader.check_reboot(request)).await {
        Err(TimedOut) => Err("the leader did not answer in time".to_owned()),
        Ok(Ok(reply)) => reply
            .into_inner()
            .outcome
            .ok_or_else(|| "this replica cannot decode the leader's answer".to_owned()),
        // A leader of the previous version accepts each new boot as a reboot, and so does its ledger.
        Ok(Err(status)) if status.code() == Code::Unimplemented => Ok(Outcome::Rebooted(v1::Rebooted {})),
        Ok(Err(status)) => Err(leader_error(&status)),
    }
}

async fn connections_from(
    mut leader: LeaderClient<Channel>,
    volume: &VolumeId,
    nodes: &[NodeId],
    refresh: bool,
    deadline: Instant,
) -> Result<Vec<(NodeId, ConnectionState)>, Status> {
    let limit = tasks::until(deadline).min(REPORT_TIMEOUT + NETWORK_MARGIN);
    let mut request = Request::new(v1::SightsRequest {
        volume_id: volume.to_string(),
        node_ids: nodes.iter().map(ToString::to_string).collect(),
        look_again: refresh,
    });
    request.set_timeout(limit);
    let reply = tasks::timeout(limit, leader.sights(request)).await;
    let reply = reply.map_err(|_| Status::deadline_exceeded("no answer in time"))??.into_inner();
    let parse = |sight: v1::NodeSight| {
        let node =
            NodeId::parse(&sight.node_id).map_err(|error| Status::internal(format!("node_id {error}")))?;
        Ok((node, ConnectionState::from(sight.sight)))
    };
    reply.sights.into_iter().map(parse).collect()
}
