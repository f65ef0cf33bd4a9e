//! The recovery of dead nodes (`docs/design.md`, "Dead nodes"). It runs on the leader.
//!
//! | file | subject |
//! |---|---|
//! | `witnesses` | whether a node is dead, without IO or a clock |
//! | `peers` | who is connected to the servers |
//! | `unknown_exports` | holds back the pods whose attachments a restored ledger lacks |
//! | `watch` | asks the witnesses, and records the decisions and the nodes' returns in the ledger |
//! | `steps` | does in Kubernetes what follows from the ledger |
//! | `board` | what operators see: events, metrics, and the text in `ctl nodes` |

mod board;
mod peers;
mod steps;
#[cfg(test)]
mod tests;
mod unknown_exports;
mod watch;
mod witnesses;

use std::sync::Arc;
use std::time::Duration;

use observer::recovery::{Choice, Orchestrator};
use observer::{Answer, Events};
use replica::Replica;
use state_machine::{Command, DeathProof, NodeId, Refusal, Response, State, Workload};
use tokio::sync::Notify;

use crate::config::{RecoveryConfig, RecoveryMode};
use crate::kubernetes::observe::Observe;
use crate::leading::Duty;
use crate::nodes::sessions::NodeSessions;
use crate::pools::Appliances;
pub(crate) use board::Board;

/// Time limit for an answer of the server or of the quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct DeadNodes {
    pub(crate) config: RecoveryConfig,
    pub(crate) replica: Replica,
    pub(crate) sessions: NodeSessions,
    pub(crate) appliances: Appliances,
    pub(crate) observer: Arc<dyn Observe>,
    pub(crate) orchestrator: Arc<dyn Orchestrator>,
    pub(crate) board: Board,
    /// Wakes the steps.
    pub(crate) decided: Arc<Notify>,
}

/// The leader's task, which also has to run if recovery is off.
pub(crate) struct Recoveries {
    pub(crate) replica: Replica,
    pub(crate) events: Events,
    /// `None` if recovery is off.
    pub(crate) dead_nodes: Option<DeadNodes>,
}

#[tonic::async_trait]
impl Duty<u64> for Recoveries {
    async fn run(&self, term: u64) {
        match &self.dead_nodes {
            None => abandon_recoveries(&self.replica, &self.events, term).await,
            Some(on) if on.config.mode == RecoveryMode::Report => {
                abandon_recoveries(&self.replica, &self.events, term).await;
                on.watch(term).await;
            }
            Some(on) => _ = futures::join!(on.watch(term), on.take_steps(term)),
        }
    }

    fn end(&self) {
        self.dead_nodes.iter().for_each(|on| on.board.clear());
    }
}

fn describe(ledger: &State, workload: &Workload, refusal: &Refusal) -> String {
    let shared =
        workload.volumes.iter().filter(|id| !ledger.is_freed_by_cuts(id)).find_map(|id| ledger.volume(id));
    match shared.filter(|_| *refusal == Refusal::CannotCut) {
        Some(volume) => {
            format!("volume {} is in pool {}, and {refusal}", volume.id, volume.appliance)
        }
        None => refusal.to_string(),
    }
}

/// Without the rights for its steps a recovery would never end, and its node would never get a volume again.
async fn abandon_recoveries(replica: &Replica, events: &Events, term: u64) {
    let first = |ledger: &State| {
        Some((ledger.dead_nodes().recoveries.keys().next()?.clone(), ledger.last_generation()))
    };
    while let Some((node, up_to)) = replica.read_local(first) {
        board::abandoned(events, &node, up_to);
        let ended = replica.propose_as_leader(term, Command::EndRecovery { node, up_to }).await;
        if !matches!(ended, Ok(Response::Done)) {
            tasks::sleep(ANSWER_TIMEOUT).await;
        }
    }
}

impl DeadNodes {
    /// Whether the node was recovered and then deleted from Kubernetes. Its record stays, in case the machine joins again.
    fn is_retired(&self, ledger: &State, node: &NodeId) -> bool {
        ledger.recovery(node).is_some_and(|recovery| recovery.pending.is_empty())
            && matches!(self.observer.node(node), Answer::Absent)
    }

    /// Whether a server has a connection from one of the node's addresses now.
    pub(crate) async fn is_connected(&self, node: &NodeId) -> Result<bool, String> {
        let peers = self.peers().await;
        self.replica.read_local(|ledger| {
            let peers = peers.for_node(ledger, node)?;
            let is_connected = ledger.dead_nodes().is_among(node, peers);
            match witnesses::stranger(ledger, peers) {
                Some(address) if !is_connected => {
                    Err(format!(
                    "the connection from {address} may be node {node}'s; if it is not, close it, or cut the node off with \
                     `detach --all {node} --cut`"
                ))
                }
                _ => Ok(is_connected),
            }
        })
    }

    /// The node's workloads that are not recovered yet, with the obstacles that Kubernetes, the ledger and the servers show.
    pub(crate) async fn choices(&self, node: &NodeId, proof: &DeathProof) -> Result<Vec<Choice>, String> {
        let attached = self.replica.read_local(|ledger| {
            ledger.volumes().attached_to(node).map(|volume| volume.id.clone()).collect()
        });
        let mut choices = self.orchestrator.workloads(node, &attached).await?;
        self.replica.read_local(|ledger| {
            choices.retain(|choice| {
                ledger.recovery(node).is_none_or(|recovery| !recovery.includes(&choice.workload))
            });
            for choice in choices.iter_mut().filter(|choice| choice.obstacle.is_none()) {
                choice.obstacle = ledger
                    .check_recovery(node, &choice.workload, proof)
                    .err()
                    .map(|why| describe(ledger, &choice.workload, &why));
            }
        });
        self.hold_back_unknown_exports(node, &mut choices).await;
        Ok(choices)
    }

    /// Records the recovery of each choice without an obstacle. A failure becomes its obstacle.
    pub(crate) async fn decide(&self, term: u64, node: &NodeId, proof: &DeathProof, choices: &mut [Choice]) {
        let recoverable = choices.iter_mut().filter(|choice| choice.obstacle.is_none());
        let proposals = Vec::from_iter(recoverable.map(|choice| async move {
            let (node, workload, proof) = (node.clone(), choice.workload.clone(), proof.clone());
            let decided = self.propose(term, Command::RecoverWorkload { node, workload, proof }).await;
            choice.obstacle = decided.err();
        }));
        futures::future::join_all(proposals).await;
    }

    async fn propose(&self, term: u64, command: Command) -> Result<(), String> {
        let proposed = tasks::timeout(ANSWER_TIMEOUT, self.replica.propose_as_leader(term, command)).await;
        self.decided.notify_one();
        let response = proposed
            .map_err(|_| "the ledger has not confirmed the decision yet")?
            .map_err(|error| error.to_string())?;
        response.into_result().map_err(|refusal| refusal.to_string())
    }
}
