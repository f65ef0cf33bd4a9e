//! Whether a node may use a volume while another node has it attached: only as the target of a live
//! migration.

use std::time::Duration;

use observer::{Answer, Users};
use replica::Replica;
use state_machine::{NodeId, Refusal, SecondNode, VolumeId, truncate};
use tasks::Instant;
use tonic::Status;

use super::observation::describe;
use crate::kubernetes::observe::Observe;

/// How long to wait until this replica's watches show the pod that the volume is published for, and its
/// migration.
const POD_TIMEOUT: Duration = Duration::from_secs(2);
const POD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until this replica sees the pod on `node` that uses the volume, and the pod's migration.
///
/// Both exist, because they caused the publish, but this replica's watches may lag behind. Without them, a
/// migration cannot be told from a restart.
pub(super) async fn wait_for_pod(
    observer: &dyn Observe,
    volume: &VolumeId,
    node: &NodeId,
    deadline: Instant,
) {
    let until = deadline.min(tasks::now() + POD_TIMEOUT);
    while observer.index_of(volume).is_behind(volume, node) && tasks::now() + POD_POLL_INTERVAL < until {
        tasks::sleep(POD_POLL_INTERVAL).await;
    }
}

/// The refusal if `node` may not connect while another node is connected, because the VM no longer migrates
/// to it.
///
/// This is checked again after the publish: the migration may have failed since, and the VM may have been
/// restarted on `node` while it is not proven to have stopped on the other one. Or another pod that uses the claim
/// was scheduled to one of the two nodes.
pub(crate) async fn refusal_beside_holder(
    replica: &Replica,
    observer: &dyn Observe,
    volume: &VolumeId,
    node: &NodeId,
    deadline: Instant,
) -> Result<Option<Refusal>, Status> {
    let beside = replica.read_local(|state| {
        let known = state.volume(volume)?;
        Some((known.connected_peer(node)?.clone(), known.parameters.same_vm_check))
    });
    let Some((holder, checks_vm)) = beside else { return Ok(None) };
    wait_for_pod(observer, volume, node, deadline).await;
    let index = observer.index_of(volume);
    if checks_vm && let Answer::Known(Users::NotOneVm { pods }) = index.users_on(volume, Some(&holder), node)
    {
        let users = truncate(describe(&pods));
        return Ok(Some(Refusal::SeveralVms { volume: volume.clone(), node: holder, users }));
    }
    match index.second_node(volume, Some(&holder), node) {
        SecondNode::NotJudged | SecondNode::Migrates => Ok(None),
        SecondNode::Unknown { why } => Err(migration_unknown(volume, node, &holder, &why)),
        SecondNode::DoesNotMigrate => {
            Ok(Some(Refusal::NotMigrating { volume: volume.clone(), node: holder }))
        }
    }
}

/// The error if another node has the volume and Kubernetes does not show whether the VM migrates.
pub(super) fn migration_unknown(volume: &VolumeId, node: &NodeId, holder: &NodeId, why: &str) -> Status {
    Status::unavailable(format!(
        "volume {volume} is attached to node {holder}, and the driver cannot determine whether its VM \
         migrates to node {node}: {why}; try again once Kubernetes can be read"
    ))
}
