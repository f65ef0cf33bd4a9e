//! Publishes with what the replica observes in Kubernetes, as in `src/controller/src/service`.

use std::sync::Arc;
use std::time::Duration;

use controller::cores::executor::StepRunner;
use observer::{Answer, Users};
use state_machine::{
    AttachmentMode, Command, Generation, NodeId, Observed, Refusal, Response, SecondNode, State, VolumeId,
};

use super::Replica;
use super::service::{Outcome, accepted, unavailable};
use crate::faults::{Kind, WatchFault};
use crate::hosts::host_name;
use crate::runtime::{SimInstant, WORLD, random, sleep_ms, spawn_in, timeout};
use crate::world::nqn_prefix;
use invariants::history::Installed;

/// How long a publish waits until Kubernetes shows the pod and its migration, as in production.
const POD_WAIT: Duration = Duration::from_secs(2);
/// Interval of that check, in ms.
const POD_POLL_MS: u64 = 100;
/// How long watches are broken that break during a publish, in ms.
const BROKEN_MS: (u64, u64) = (10, 4_000);

impl Replica {
    /// Proposes the publish, and returns the attachment's generation.
    pub(super) async fn propose_publish(
        self: &Arc<Self>,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        until: SimInstant,
    ) -> Outcome<Generation> {
        let mut holder = self.read_local(|state| other_holder(state, id, node));
        if holder.is_some() {
            self.await_pod(id, node, until).await;
        }
        loop {
            let exported = self.exported(id, until).await;
            let (observed, second) = self.observed(id, node, holder.as_ref());
            let depends_on_vm = |state: &State| state.volume(id).is_some_and(|v| v.depends_on_vm(node, mode));
            if let (Some(_), SecondNode::Unknown { why }) = (&holder, &second)
                && self.read_local(depends_on_vm)
            {
                return Err(unavailable(why.clone()));
            }
            let command = Command::publish(id.clone(), node.clone(), mode, observed, exported);
            let decided = self.propose(command, until).await.map_err(unavailable)?;
            if let Response::Refused(Refusal::NotMigrating { node: found, .. }) = &decided.response {
                if holder.as_ref() != Some(found) {
                    holder = Some(found.clone());
                    self.await_pod(id, node, until).await;
                    continue;
                }
                if let SecondNode::Unknown { why } = second {
                    return Err(unavailable(why));
                }
            }
            let response = accepted(decided)?;
            if let Response::Revoking { nodes } = &response {
                self.wait_until_free(id, nodes, until).await?;
                holder = self.read_local(|state| other_holder(state, id, node));
                continue;
            }
            return if let Response::Attached { generation } = response {
                Ok(generation)
            } else {
                Err(unavailable(format!("unexpected response to a publish: {response:?}")))
            };
        }
    }

    /// Reads the export for half of the publishes; the leader confirms the others.
    async fn exported(&self, id: &VolumeId, until: SimInstant) -> Option<Generation> {
        if random(|rng| rng.per_mille(500)) {
            return None;
        }
        let runner = StepRunner { backend: self.world.backend(self.host), nqn_prefix: nqn_prefix() };
        let (generation, disk) = self.read_local(|state| runner.disk_to_check(state, id))?;
        timeout(until.remaining() / 2, runner.is_exported(&disk)).await?.ok()?.then_some(generation)
    }

    /// Whether the node may connect besides another one; none if that is not known.
    pub(crate) async fn may_connect(
        self: &Arc<Self>,
        id: &VolumeId,
        node: &NodeId,
        until: SimInstant,
    ) -> Option<bool> {
        let Some(holder) = self.read_local(|state| state.volume(id)?.connected_peer(node).cloned()) else {
            return Some(true);
        };
        self.await_pod(id, node, until).await;
        match self.world.kubernetes.index(self.host, id).second_node(id, Some(&holder), node) {
            SecondNode::NotJudged | SecondNode::Migrates => Some(true),
            SecondNode::DoesNotMigrate => Some(false),
            SecondNode::Unknown { .. } => None,
        }
    }

    fn observed(&self, id: &VolumeId, node: &NodeId, holder: Option<&NodeId>) -> (Observed, SecondNode) {
        let index = self.world.kubernetes.index(self.host, id);
        let other_users = match index.users(id) {
            Answer::Known(Users::NotOneVm { pods }) => Some(format!("{} pods", pods.len())),
            Answer::Known(Users::OneVm { .. }) | Answer::Absent | Answer::Unknown(_) => None,
        };
        let second = index.second_node(id, holder, node);
        (Observed { vmi: second.observation(), other_users, ..Observed::default() }, second)
    }

    /// Waits until Kubernetes shows the pod that needs the volume. Afterwards, a fault may break the watches.
    async fn await_pod(&self, id: &VolumeId, node: &NodeId, until: SimInstant) {
        let kubernetes = &self.world.kubernetes;
        let until = until.min(SimInstant::now() + POD_WAIT);
        while kubernetes.index(self.host, id).is_behind(id, node) && !until.remaining().is_zero() {
            sleep_ms(POD_POLL_MS).await;
        }
        if kubernetes.break_in_publish(false) {
            self.break_watches();
        }
    }

    fn break_watches(&self) {
        let (world, host) = (self.world.clone(), self.host);
        world.kubernetes.break_watches(host);
        let kind = Kind::Watches(WatchFault::BrokenInPublish).name();
        let fault = world.record_fault(kind, host_name(host), Installed::Yes, Some(host));
        spawn_in(WORLD, async move {
            sleep_ms(random(|rng| rng.between(BROKEN_MS.0, BROKEN_MS.1))).await;
            world.kubernetes.repair_watches(host);
            world.record_healed(fault);
        });
    }
}

fn other_holder(state: &State, id: &VolumeId, node: &NodeId) -> Option<NodeId> {
    let mut holders = state.volume(id)?.attachments.keys();
    holders.find(|holder| *holder != node).cloned()
}
