//! What this replica sees in Kubernetes about a volume that is to be published.
//!
//! It is part of the command, so the ledger's decision does not depend on which replica applies it.

use observer::{Answer, PodSeen, Users};
use state_machine::{NodeId, Observed, SecondNode, State, VM_RESULT_VERSION, VolumeId};

use super::ControllerService;

impl ControllerService {
    /// The observation to propose for publishing `volume` to `node` while `holder` has it attached, and
    /// whether the VM migrates from `holder` to `node`.
    pub(super) fn observe(
        &self,
        volume: &VolumeId,
        node: &NodeId,
        holder: Option<&NodeId>,
    ) -> (Observed, SecondNode) {
        let records_vm = self.replica.read_local(State::cluster_version) >= VM_RESULT_VERSION;
        let index = self.observer.index_of(volume);
        let second = index.second_node(volume, holder, node);
        let checks_vm =
            |state: &State| state.volume(volume).is_some_and(|known| known.parameters.same_vm_check);
        // If the pods are unknown, the migration is unknown too, and the ledger refuses a second node.
        let (other_users, second) = match index.users_on(volume, holder, node) {
            Answer::Known(Users::NotOneVm { pods })
                if holder.is_some() && are_all_on(&pods, node) && self.replica.read_local(checks_vm) =>
            {
                (None, SecondNode::DoesNotMigrate)
            }
            Answer::Known(Users::NotOneVm { pods }) => (Some(describe(&pods)), second),
            Answer::Known(Users::OneVm { .. }) | Answer::Absent | Answer::Unknown(_) => (None, second),
        };
        let least_timeout_seconds = index.completion_timeout_seconds(volume).known();
        let migrating = match (holder, &second) {
            (Some(source), SecondNode::Migrates) if records_vm => index.migrating_vm(volume, source, node),
            _ => None,
        };
        let observed = Observed {
            migrating: migrating.map(Box::new),
            vmi: second.observation(),
            other_users,
            vm: index.vm_on(volume, holder, node).known().map(|vm| format!("{}/{}", vm.namespace, vm.name)),
            one_publish_per_vm: self.one_publish_per_vm,
            least_timeout_seconds: least_timeout_seconds
                .map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX)),
        };
        (observed.bounded(), second)
    }

    /// Whether the volume has moved away from `node`, and a pod there needs it again. Kubernetes then keeps the old
    /// VolumeAttachment, so the unpublish that the ledger waits for never comes.
    pub(super) fn is_returning(&self, volume: &VolumeId, node: &NodeId) -> bool {
        self.replica.read_local(|state| state.may_return_to(volume, node))
            && self.observer.index_of(volume).is_needed_on(volume, node)
    }

    /// Another node that has the volume attached, according to this replica's state, which may be stale.
    pub(super) fn other_holder(&self, volume: &VolumeId, node: &NodeId) -> Option<NodeId> {
        self.replica.read_local(|state| {
            let mut holders = state.volume(volume)?.attachments.keys();
            holders.find(|holder| *holder != node).cloned()
        })
    }
}

/// Whether all pods that use the volume are on `node`: then they were restarted there, and no migration is
/// running.
fn are_all_on(pods: &[PodSeen], node: &NodeId) -> bool {
    pods.iter().all(|pod| pod.node.as_ref() == Some(node))
}

pub(super) fn describe(pods: &[PodSeen]) -> String {
    let described = pods.iter().map(|pod| match &pod.vm {
        Some(vm) => format!("{} (VM {vm})", pod.name),
        None => format!("{} (no VM)", pod.name),
    });
    described.collect::<Vec<_>>().join(", ")
}
