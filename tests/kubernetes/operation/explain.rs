//! `kubectl rds explain` in ten situations: each answer has to name the cause and the next step.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NAMESPACE, NODES};
use crate::driver::objects::{claim, disk, pod};
use crate::driver::{self, CONTROLLER};

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&claim("data", "rds-ext4", "ReadWriteOnce", "Filesystem")).await?;
    cluster.start_pod(&pod("user", NODES[2], &[("data", "/data")]))?;
    expect(cluster, "data", &["Healthy", "Held by    node-c", "requested by Kubernetes at", "pod user"])
        .await?;

    pending_claims(cluster).await?;
    orphan(cluster).await?;
    second_nodes(cluster).await?;
    outages(cluster).await?;

    let attachment = cluster.attachment(&volume, NODES[2]).await?;
    cluster.kubectl(&[
        "delete",
        "volumeattachment",
        attachment["metadata"]["name"].as_str().context("no name")?,
        "--wait=false",
    ])?;
    expect(cluster, "data", &["cannot be detached from node-c: its device is in use", "Stop or unmount"])
        .await?;

    cluster.in_namespace(&["delete", "pods", "--all", "--timeout=90s"])?;
    cluster.all_detached().await?;
    cluster.delete_claims().await
}

/// `subject` is a claim's name or a volume's ID.
async fn expect(cluster: &Cluster, subject: &str, words: &[&str]) -> Result<()> {
    let kind = if subject.starts_with("pvc-") { "volume".to_owned() } else { format!("pvc -n {NAMESPACE}") };
    let command = format!("kubectl rds explain {kind} {subject}");
    cluster
        .eventually(&format!("`{command}` says {words:?}"), async || {
            let text = cluster.shell(&command)?;
            ensure!(words.iter().all(|words| text.contains(words)), "{text}");
            cluster.print(&format!("{command}\n{text}"));
            Ok(())
        })
        .await
}

fn class(name: &str, parameters: Value) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
           "provisioner": driver::NAME, "parameters": parameters})
}

async fn pending_claims(cluster: &Cluster) -> Result<()> {
    let mut huge = disk("huge");
    huge["spec"]["resources"]["requests"]["storage"] = json!("9Ti");
    cluster.apply(&[huge, claim("wrong", "wrong", "ReadWriteOnce", "Filesystem")])?;
    expect(cluster, "huge", &["not enough space", "The pool is full. Request a smaller size"]).await?;
    expect(cluster, "wrong", &["The StorageClass wrong does not exist", "kubectl get storageclasses"])
        .await?;
    cluster.apply(&[class("wrong", json!({"nvmePort": "many"}))])?;
    expect(cluster, "wrong", &["was not created", "nvmePort", "create the StorageClass or the claim again"])
        .await?;
    cluster.in_namespace(&["delete", "pvc/huge", "pvc/wrong", "storageclass/wrong"]).map(drop)
}

async fn orphan(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&disk("kept")).await?;
    let path = format!("/api/v1/persistentvolumes/{volume}");
    let mut saved = cluster.api.get(&path).await?;
    cluster.api.patch(&path, &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}})).await?;
    cluster.in_namespace(&["delete", "pvc/kept", &format!("pv/{volume}")])?;
    expect(cluster, &volume, &["is an orphan", "through a new PersistentVolume"]).await?;
    // As advised. Its claim is gone, so Kubernetes deletes the volume.
    saved["metadata"] = json!({"name": volume, "annotations": saved["metadata"]["annotations"]});
    cluster.api.create(&saved, false).await?.accepted().map(drop)
}

async fn second_nodes(cluster: &Cluster) -> Result<()> {
    cluster.apply(&[class("slow", json!({"sameVmCheck": "false", "migrationTimeoutSeconds": "30"}))])?;
    cluster.claim(&claim("slow", "slow", "ReadWriteMany", "Block")).await?;
    for (name, node) in ["source", "target"].into_iter().zip(NODES) {
        cluster.start_pod(&pod(name, node, &[("slow", "/dev/disk")]))?;
    }

    let shared = cluster.claim(&disk("shared")).await?;
    let launcher = |vm: &str, node: &str| {
        let mut pod = pod(&format!("launcher-{vm}"), node, &[("shared", "/dev/disk")]);
        pod["metadata"]["annotations"] = json!({"kubevirt.io/domain": vm});
        pod
    };
    cluster.start_pod(&launcher("one", NODES[0]))?;
    cluster.apply(&[launcher("two", NODES[1])])?;
    cluster.refused(&shared, NODES[1], &["one VM"]).await?;
    expect(cluster, "shared", &["More than one VM", "VM one", "VM two", "give each its own claim"]).await?;

    expect(cluster, "slow", &["from node-a to node-b is overdue", "get virtualmachineinstancemigrations"])
        .await?;
    cluster
        .in_namespace(&[
            "delete",
            "pod/source",
            "pod/target",
            "pod/launcher-one",
            "pod/launcher-two",
            "sc/slow",
        ])
        .map(drop)
}

async fn outages(cluster: &Cluster) -> Result<()> {
    cluster.simulator()?.signal(Signal::STOP)?;
    expect(cluster, "data", &["cannot list the pool's volumes", "Check that the server runs"]).await?;
    cluster.simulator()?.signal(Signal::CONT)?;

    let first = cluster.container("rds-csi-controller-0", CONTROLLER).await?;
    let two = [first, cluster.container("rds-csi-controller-1", CONTROLLER).await?];
    two.iter().try_for_each(|controller| controller.freeze())?;
    expect(cluster, "data", &["no quorum", "holders unknown", "Get a majority of the controllers running"])
        .await?;
    two.iter().try_for_each(|controller| controller.thaw())?;

    // For Kubernetes and for the driver, the node is dead.
    let (plugin, kubelet) =
        (cluster.node_plugin(NODES[2]).await?, cluster.machines[2].kubelet().context("no kubelet")?);
    kubelet.signal(Signal::STOP)?;
    plugin.freeze()?;
    cluster.kubectl(&["wait", "--for=condition=Ready=Unknown", "node", NODES[2], "--timeout=90s"])?;
    expect(cluster, "data", &["node-c is not Ready", "power node-c off", "kubectl taint"]).await?;
    plugin.thaw()?;
    kubelet.signal(Signal::CONT)?;
    expect(cluster, "data", &["Healthy"]).await
}
