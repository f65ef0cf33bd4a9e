//! What must be gone after a removal.

use anyhow::{Result, ensure};
use tests::vm::DebianMachine;

use crate::cluster::Cluster;

const KINDS: &str = "namespaces,pods,pvc,pv,volumeattachments,storageclasses,csidrivers,clusterroles,clusterrolebindings,\
    roles,rolebindings,leases,mutatingwebhookconfigurations,validatingwebhookconfigurations,\
    validatingadmissionpolicies,validatingadmissionpolicybindings";
/// The images stay.
const ON_SERVER: &str = "set +e
    find /etc /srv /usr/bin /usr/lib/systemd /var/lib /run/udev/rules.d -path /var/lib/containerd -prune -o -name '*rds?csi*' -print
    ls -d /usr/lib/rds-csi /sys/class/nvme/* /sys/kernel/config/nvmet/ports/* /sys/kernel/config/nvmet/subsystems/*
    grep rds.csi /etc/fstab /etc/passwd /etc/group /proc/mounts; nft list tables | grep rds_csi
    pgrep --list-full --exact rds-csi; losetup --all; wipefs --no-act /dev/vdb";

pub(super) async fn expect_none(cluster: &Cluster, server: &DebianMachine) -> Result<()> {
    let objects = cluster.kubectl(&["get", KINDS, "--all-namespaces", "--output=name"])?;
    let files = server.sh(ON_SERVER).await?;
    let is_ours = |name: &&str| ["/rds", "/example", "/pvc-", "/csi-"].iter().any(|part| name.contains(part));
    let left = Vec::from_iter(objects.lines().filter(is_ours).chain(files.lines()));
    ensure!(left.is_empty(), "the removal has left {left:#?}");
    cluster.print("nothing is left in the cluster or on the server");
    Ok(())
}
