//! A pod asks for the blocks of snapshots, through the real external-snapshot-metadata and its client library.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::images;
use crate::cluster::program::built;
use crate::cluster::{Cluster, NAMESPACE, NODES, WAIT, path};
use crate::driver::objects;

const DISK: &str = "backed-up";
const TOOL: &str = "changed-blocks";
const IMAGE: &str = "localhost/changed-blocks:1";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.import(&[images::program(&cluster.directory.join(TOOL), IMAGE, &built(TOOL)?)?])?;
    cluster.claim(&objects::claim(DISK, "rds-vm", "ReadWriteOnce", "Block")).await?;
    cluster.start_pod(&objects::pod(DISK, NODES[1], &[(DISK, "/dev/disk")]))?;
    for (snapshot, mebibyte) in [("monday", 1), ("tuesday", 5)] {
        cluster.execute(
            DISK,
            &format!(
                "dd if=/dev/urandom of=/dev/disk bs=1M seek={mebibyte} count=1 iflag=fullblock conv=fsync"
            ),
        )?;
        cluster.apply(&[json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
                               "metadata": {"name": snapshot, "namespace": NAMESPACE},
                               "spec": {"source": {"persistentVolumeClaimName": DISK}}})])?;
        cluster.in_namespace(&[
            "wait",
            "--for=jsonpath={.status.readyToUse}=true",
            "volumesnapshot",
            snapshot,
            WAIT,
        ])?;
    }
    cluster.in_namespace(&["create", "serviceaccount", TOOL])?;
    let rights = [
        "--verb=get,create",
        "--resource=volumesnapshots,volumesnapshotcontents,snapshotmetadataservices,serviceaccounts/token",
    ];
    cluster.kubectl(&[&["create", "clusterrole", TOOL], &rights[..]].concat())?;
    let binding = [format!("--clusterrole={TOOL}"), format!("--serviceaccount={NAMESPACE}:{TOOL}")];
    cluster.kubectl(&["create", "clusterrolebinding", TOOL, &binding[0], &binding[1]])?;

    for (snapshots, expected) in [
        (&["tuesday"][..], "1048576 1048576\n5242880 1048576\n"),
        (&["tuesday", "monday"], "5242880 1048576\n"),
        (&["monday", "tuesday"], "is newer than the target"),
    ] {
        let printed = ask(cluster, snapshots).await?;
        ensure!(
            if expected.ends_with('\n') { printed == expected } else { printed.contains(expected) },
            "{snapshots:?}: {printed}"
        );
    }
    cluster.print("the sidecar lists the allocated and the changed blocks");
    cluster.stop_pod(DISK).await?;
    cluster
        .in_namespace(&[
            "delete",
            "volumesnapshot/monday",
            "volumesnapshot/tuesday",
            &format!("pvc/{DISK}"),
            WAIT,
        ])
        .map(drop)
}

async fn ask(cluster: &Cluster, snapshots: &[&str]) -> Result<String> {
    let container = json!({"name": TOOL, "image": IMAGE, "args": ([&[NAMESPACE], snapshots].concat())});
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": TOOL, "namespace": NAMESPACE},
                           "spec": {"serviceAccountName": TOOL, "restartPolicy": "Never", "containers": [container]}})])?;
    let has_ended = async || {
        let phase = cluster.api.get(&format!("{}/{TOOL}", path("pods"))).await?["status"]["phase"].take();
        ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
        Ok(())
    };
    cluster.eventually("the tool has ended", has_ended).await?;
    let printed = cluster.in_namespace(&["logs", TOOL])?;
    cluster.in_namespace(&["delete", "pod", TOOL, WAIT]).map(|_| printed)
}
