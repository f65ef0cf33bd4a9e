//! `ctl recover`: an operator's word takes the place of the node's session and Lease, and of the limits on automatic recoveries.

use std::time::Duration;

use proto::operator::v1::{RecoverNodeReply, RecoverNodeRequest, RecoveredPod};
use state_machine::{DeathProof, NodeId, PodRef, State, Workload};
use tonic::Status;

use super::detach::check_node;
use super::{OperatorService, field};
use crate::config::RecoveryMode;
use crate::csi_service::wait_for;

/// How long to wait for the cuts and the deletions. They go on afterwards.
const STEPS_WAIT: Duration = Duration::from_secs(3);

impl OperatorService {
    pub(super) async fn recover(
        &self,
        operator: String,
        request: &RecoverNodeRequest,
    ) -> Result<RecoverNodeReply, Status> {
        let node = field("node_id", NodeId::parse(&request.node_id))?;
        let may_act =
            self.dead_nodes.as_ref().filter(|on| !request.apply || on.config.mode != RecoveryMode::Report);
        let dead_nodes = may_act.ok_or_else(|| {
            Status::failed_precondition(
                "this needs a Linux server and the chart's recovery.enabled, with the mode manual or automatic; see docs/dead-nodes.md",
            )
        })?;
        let term = self.replica.term();
        self.require_sessions()?;
        self.replica.read_local(|ledger| check_node(ledger, &node))?;
        let proof = DeathProof::Operator { name: operator.clone() };
        let mut choices = dead_nodes.choices(&node, &proof).await.map_err(|why| {
            Status::failed_precondition(format!("cannot read the pods of node {node}: {why}"))
        })?;
        if request.apply {
            if self.replica.read_local(|ledger| ledger.volumes().attached_to(&node).next().is_some()) {
                check_disconnected(&node, dead_nodes.is_connected(&node).await)?;
            }
            tracing::warn!(by = operator, %node, "an operator has declared a node dead");
            dead_nodes.decide(term, &node, &proof, &mut choices).await;
            dead_nodes.board.leave_alone(&node, &choices);
            choices.retain(|choice| choice.obstacle.is_some());
            let is_done = |ledger: &State| {
                ledger.recovery(&node).is_none_or(|one| one.pending.is_empty()).then_some(())
            };
            wait_for(&self.replica, 0, tasks::now() + STEPS_WAIT, is_done).await?;
        }
        let mut pods = Vec::new();
        let recovery = self.replica.read_local(|ledger| ledger.recovery(&node).cloned()).unwrap_or_default();
        for (generation, workload) in &recovery.workloads {
            pods.extend(messages(
                workload,
                if recovery.pending.contains(generation) { "pending" } else { "recovered" },
                "",
            ));
        }
        for choice in &choices {
            let (state, reason) =
                choice.obstacle.as_deref().map_or(("recoverable", ""), |why| ("left alone", why));
            pods.extend(messages(&choice.workload, state, reason));
        }
        Ok(RecoverNodeReply { pods })
    }
}

fn check_disconnected(node: &NodeId, is_connected: Result<bool, String>) -> Result<(), Status> {
    let why = match is_connected {
        Ok(false) => return Ok(()),
        Ok(true) => format!(
            "node {node} is still connected to the server, so it runs; power it off, or cut it off with `detach --all {node} --cut`"
        ),
        Err(why) => format!("the server cannot tell who is connected: {why}"),
    };
    Err(Status::failed_precondition(format!("{why}; nothing was changed")))
}

fn messages(workload: &Workload, state: &str, reason: &str) -> Vec<RecoveredPod> {
    let common = RecoveredPod {
        state: state.to_owned(),
        reason: reason.to_owned(),
        volume_ids: workload.volumes.iter().map(ToString::to_string).collect(),
        ..RecoveredPod::default()
    };
    if workload.pods.is_empty() {
        return vec![common];
    }
    let message = |pod: &PodRef| RecoveredPod {
        namespace: pod.namespace.clone(),
        name: pod.name.clone(),
        ..common.clone()
    };
    workload.pods.iter().map(message).collect()
}
