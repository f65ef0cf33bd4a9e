//! `kubectl rds check` names nothing on a healthy cluster, and each condition that can be broken here.
//!
//! Real: the probes' pods, the nodes' files and firewalls, Pod Security, and the installed driver. Simulated, in the nodes' own
//! mount namespaces: the module `nvme-tcp`, which is an empty directory in /sys/module, and containerd's settings in
//! /etc/containerd, which the running containerd does not read. CDI is only its CRD, and the storage port only a listener.

use std::collections::BTreeSet;
use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::network::{GATEWAY, PODS};
use crate::cluster::program::run as run_command;
use crate::cluster::{Cluster, NODES, SSH_PORT};
use crate::driver::{CONTROLLER, RELEASE};

const NVME_PORT: u16 = 4420;
const CDI: &str = "cdis.cdi.kubevirt.io";
const LABEL: &str = "--selector=rds.csi.srvlab.io/check";
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
/// The disk is shared with everything else on this machine, so its speed must not decide the test.
pub(crate) const ANY_DISK: &str =
    "--set controller.raft.electionMinMs=60000,controller.raft.electionMaxMs=60001";

/// A check, its status, and words of its nodes, message or remedy.
type Named<'a> = (&'a str, &'a str, &'a str);

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind((GATEWAY, NVME_PORT)).context("cannot listen on the storage port")?;
    make_healthy(cluster)?;
    expect(cluster, ANY_DISK, &[]).await?;

    // As before an installation: the namespace does not exist, and nothing listens on the storage port.
    drop(listener);
    let planned = format!(
        "{ANY_DISK} --driver-namespace planned --set appliance.address={GATEWAY},appliance.sshPort={SSH_PORT},node.modprobe=false \
         --set 'raftData.nodes={{{}}},raftData.directory=/var/lib/kubelet/planned'",
        NODES.join(",")
    );
    expect(cluster, &planned, &[]).await?;
    on_node(
        cluster,
        NODES[1],
        "[ ! -e /var/lib/kubelet/planned ] && ! ls -A /var/lib/kubelet | grep rds-csi-check",
    )?;

    wrong_values(cluster).await?;
    broken_nodes(cluster).await?;
    broken_driver(cluster).await?;

    cluster.shell("timeout --signal=INT 3 kubectl rds check || true")?;
    cluster
        .eventually("the probes' namespaces are gone", async || {
            let left = cluster.kubectl(&["get", "namespaces", LABEL, "--output=name"])?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
        .await?;
    for node in NODES {
        on_node(cluster, node, "umount --lazy /sys/module /etc/containerd; nft delete table inet check")?;
    }
    cluster.kubectl(&["delete", "crd", CDI]).map(drop)
}

fn make_healthy(cluster: &Cluster) -> Result<()> {
    // The appliance is on the first node, where the packets of its own pods are not forwarded.
    let script = format!(
        r#"mkdir -p /etc/containerd
        mount -t tmpfs check /sys/module; mkdir /sys/module/nvme_tcp
        mount -t tmpfs check /etc/containerd
        printf '[plugins."io.containerd.grpc.v1.cri"]\ndevice_ownership_from_security_context = true\n' >/etc/containerd/config.toml
        nft 'add table inet check; add chain inet check pods {{ type filter hook prerouting priority 0; }}
             add chain inet check node {{ type filter hook output priority 0; }}'
        {}"#,
        block_pods(NVME_PORT)
    );
    NODES.iter().try_for_each(|node| on_node(cluster, node, &script))?;
    let version = json!({"name": "v1beta1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    cluster.apply(&[json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": CDI},
        "spec": {"group": "cdi.kubevirt.io", "scope": "Namespaced", "versions": [version],
                 "names": {"plural": "cdis", "kind": "CDI"}},
    })])
}

fn block_pods(port: u16) -> String {
    format!("nft add rule inet check pods ip saddr {PODS} tcp dport {port} drop")
}

async fn wrong_values(cluster: &Cluster) -> Result<()> {
    expect(cluster, "--set controller.replicas=4", &[("values", "failed", "must be odd")]).await?;
    let flags = "--set node.kubeletDirectory=/srv/kubelet,hotplug.kubevirtNamespace=elsewhere,appliance.sshPort=1 \
        --set controller.replicas=5,controller.raft.heartbeatMs=1,controller.raft.electionMinMs=2";
    let named = [
        ("kubelet-directory", "failed", "node.kubeletDirectory: /var/lib/kubelet"),
        ("kubevirt-namespace", "failed", "hotplug.kubevirtNamespace: kubevirt"),
        ("ssh-from-pods", "failed", "nothing listens"),
        ("controller-nodes", "failed", "5 controllers"),
        ("ledger-disk", "failed", "faster disk"),
    ];
    expect(cluster, flags, &named).await
}

/// All at once, each on one node.
async fn broken_nodes(cluster: &Cluster) -> Result<()> {
    let [a, b, c] = NODES;
    let firewall = |action| format!("nft add rule inet check node tcp dport {NVME_PORT} {action}");
    let id_of_a = cluster.directory.join(a).join("machine-id");
    on_node(cluster, a, "rmdir /sys/module/nvme_tcp; nft flush chain inet check pods")?;
    on_node(
        cluster,
        b,
        &format!("mount --bind {} /etc/machine-id; {}", id_of_a.display(), firewall("reject")),
    )?;
    on_node(cluster, c, "touch /run/empty; mount --bind /run/empty /etc/machine-id")?;
    on_node(cluster, c, "sed -i s/true/false/ /etc/containerd/config.toml")?;
    on_node(cluster, c, &firewall("drop"))?;
    cluster.kubectl(&["label", "--overwrite", "namespace", RELEASE, &format!("{ENFORCE}=baseline")])?;
    let named = [
        ("modules", "failed", "nvme-tcp"),
        ("machine-id", "warning", b),
        ("machine-id", "failed", c),
        ("device-ownership", "failed", c),
        ("storage-from-nodes", "failed", "rejects"),
        ("storage-from-nodes", "failed", "drops"),
        ("storage-from-pods", "warning", a),
        ("storage-from-pods", "unknown", c),
        ("pod-security", "failed", "enforce=privileged"),
        ("controller-nodes", "failed", "no node node-x"),
        ("ledger-disk", "unknown", "node-x"),
    ];
    let flags =
        format!("{ANY_DISK} --set 'raftData.nodes={{{a},{b},node-x}},raftData.directory=/var/lib/kubelet'");
    expect(cluster, &flags, &named).await?;

    cluster.kubectl(&["label", "--overwrite", "namespace", RELEASE, &format!("{ENFORCE}=privileged")])?;
    on_node(cluster, a, &format!("mkdir /sys/module/nvme_tcp; {}", block_pods(NVME_PORT)))?;
    on_node(cluster, c, "sed -i s/false/true/ /etc/containerd/config.toml")?;
    [b, c].iter().try_for_each(|node| {
        on_node(cluster, node, "umount --lazy /etc/machine-id; nft flush chain inet check node")
    })
}

/// Without a quorum, the third controller is not ready.
async fn broken_driver(cluster: &Cluster) -> Result<()> {
    let first = cluster.container("rds-csi-controller-1", CONTROLLER).await?;
    let two = [first, cluster.container("rds-csi-controller-2", CONTROLLER).await?];
    two.iter().try_for_each(|controller| controller.freeze())?;
    cluster.in_release(&[
        "wait",
        "--for=condition=Ready=false",
        "pod/rds-csi-controller-0",
        "--timeout=90s",
    ])?;
    let named = [("driver-pods", "failed", "rds-csi-controller-0"), ("driver-status", "failed", "no leader")];
    let result = expect(cluster, ANY_DISK, &named).await;
    // kubelet may have replaced a container that failed its liveness probe.
    two.iter().for_each(|controller| controller.thaw().unwrap_or_default());
    result
}

/// Expects that exactly these checks are not ok. It retries, as Kubernetes notices some changes only after a while.
async fn expect(cluster: &Cluster, flags: &str, named: &[Named<'_>]) -> Result<()> {
    let command = format!("kubectl rds check --output json --set node.nestedPidNamespace=true {flags}");
    let has_failed = named.iter().any(|(_, status, _)| *status == "failed");
    cluster
        .eventually(&format!("`{command}` names {named:?}"), async || {
            let printed = cluster.shell(&format!("{command} && echo 0 || echo $?"))?;
            let (text, status) =
                printed.trim_end().rsplit_once('\n').with_context(|| format!("no report: {printed}"))?;
            let report: Value = serde_json::from_str(text)?;
            // These nodes have their ledgers in memory, this machine's kernel, and PID namespaces without systemd.
            let is_usual = |row: &Value| {
                ["ledger-medium", "authentication", "shutdown"].iter().any(|name| row["check"] == *name)
            };
            let all = report["checks"].as_array().context("no checks")?;
            let rows = Vec::from_iter(all.iter().filter(|row| row["status"] != "ok" && !is_usual(row)));
            let found = BTreeSet::from_iter(
                rows.iter().filter_map(|row| row["check"].as_str().zip(row["status"].as_str())),
            );
            let is_named = |(check, status, words): &Named<'_>| {
                rows.iter().any(|row| {
                    row["check"] == *check && row["status"] == *status && row.to_string().contains(words)
                })
            };
            let is_exact = found == named.iter().map(|(check, status, _)| (*check, *status)).collect();
            ensure!(is_exact && named.iter().all(is_named), "{text}");
            ensure!(status == if has_failed { "1" } else { "0" }, "exit status {status}");
            cluster.print(&format!("{command} names {found:?}"));
            Ok(())
        })
        .await
}

/// Runs a script in the node's namespaces.
fn on_node(cluster: &Cluster, node: &str, script: &str) -> Result<()> {
    let machine = cluster.machines.iter().find(|machine| machine.name == node);
    run_command(machine.with_context(|| format!("no node {node}"))?.enter().args(["sh", "-ec", script]))
        .map(drop)
}
