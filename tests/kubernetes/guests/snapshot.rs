//! A VM is snapshotted while its guest writes, and restored. The guest then has what it had written before, and nothing later.

use anyhow::{Result, ensure};
use serde_json::json;

use super::vm::{ROOT, VM, Vm};
use crate::cluster::{Cluster, NAMESPACE, WAIT};

const API: &str = "snapshot.kubevirt.io/v1beta1";

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let before = vm.progress(&[ROOT]).await?;
    // Not synced: it reaches the snapshot because KubeVirt freezes the guest's file system.
    vm.sh("echo before >/moment").await?;

    let metadata = json!({"name": VM, "namespace": NAMESPACE});
    let target = json!({"apiGroup": "kubevirt.io", "kind": "VirtualMachine", "name": VM});
    cluster.in_namespace(&["wait", "--for=condition=AgentConnected", "vmi", VM, WAIT])?;
    cluster.apply(&[
        json!({"apiVersion": API, "kind": "VirtualMachineSnapshot", "metadata": metadata, "spec": {"source": target}}),
    ])?;
    cluster.in_namespace(&["wait", "--for=condition=Ready", "vmsnapshot", VM, WAIT])?;
    let how =
        cluster.in_namespace(&["get", "vmsnapshot", VM, "--output=jsonpath={.status.indications[*]}"])?;
    ensure!(how == "GuestAgent Online", "the snapshot is {how}");
    cluster.print("the running guest was frozen and snapshotted");
    vm.sh("echo after >/moment; sync").await?;
    vm.verify(&[ROOT]).await?;

    vm.stop().await?;
    cluster.apply(&[json!({"apiVersion": API, "kind": "VirtualMachineRestore", "metadata": metadata,
                           "spec": {"target": target, "virtualMachineSnapshotName": VM}})])?;
    cluster.in_namespace(&["wait", "--for=condition=Ready", "vmrestore", VM, WAIT])?;
    vm.start().await?;
    let moment = vm.sh("cat /moment").await?;
    ensure!(moment == "before", "the restored guest has `{moment}`");
    vm.check(&[ROOT], &before).await?;
    vm.write(&[ROOT]).await
}
