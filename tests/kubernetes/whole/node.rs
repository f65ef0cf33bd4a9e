//! A node in an emulated machine: Debian's containerd, and kubelet as a unit of systemd.
//!
//! It has no kube-proxy. Its packets to Services go to the first node, whose kube-proxy translates them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;
use tests::vm::{Artifacts, DebianMachine, Role};

use super::ZONE;
use crate::cluster::{self, Cluster};
use crate::control_plane::node_user;
use crate::program::built;
use crate::{network, node_settings};

const NETWORKS: &str = "/etc/cni/net.d";
/// runc runs from a new copy of itself each time, which QEMU has to translate again.
const CRUN: &str = r#"[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "/usr/bin/crun" }
"#;
/// Each switch between processes empties QEMU's caches.
const FEWER_SWITCHES: &str =
    "cd /sys/kernel/debug/sched; echo NO_WAKEUP_PREEMPTION >features; echo 30000000 >base_slice_ns";

/// Boots a machine, and waits until it is a ready node with these images.
pub(super) async fn join(
    cluster: &Cluster,
    artifacts: &Artifacts,
    name: &str,
    number: u8,
    images: &[PathBuf],
) -> Result<DebianMachine> {
    let port = network::port(number);
    let machine = DebianMachine::start(artifacts, name, Role::Node, port).await?;
    cluster.print(&format!("{name} has booted"));
    network::add_route_to_pods(number)?;

    let control_plane = &cluster.control_plane;
    let authority = &control_plane.authority.certificate;
    let mut kubelet = node_settings::kubelet(port.address.into(), control_plane);
    // The default of 5 min delays the detachment after a refused attachment.
    kubelet["nodeStatusReportFrequency"] = json!("10s");
    // How soon kubelet sees that a volume has to be expanded.
    kubelet["syncFrequency"] = json!("20s");
    let unit = format!(
        "[Unit]\nAfter=containerd.service\n[Install]\nWantedBy=multi-user.target\n[Service]\nRestart=always\n\
         ExecStartPre=-sh -ec '{FEWER_SWITCHES}'\n\
         ExecStart=/usr/local/bin/kubelet --config=/etc/kubelet.json --kubeconfig=/etc/kubelet.conf --node-ip={} \
         --node-labels={}={ZONE} --housekeeping-interval=60s",
        port.address,
        cluster::ZONE.0,
    );
    let files = [
        (format!("{NETWORKS}/pods.conflist"), node_settings::network(number).to_string()),
        (
            "/etc/containerd/config.toml".into(),
            node_settings::containerd(Path::new("/var/lib/containerd"), Path::new(NETWORKS)) + CRUN,
        ),
        ("/etc/kubelet.json".into(), kubelet.to_string()),
        ("/etc/kubelet.conf".into(), fs::read_to_string(control_plane.kubeconfig(&node_user(name)))?),
        (authority.display().to_string(), fs::read_to_string(authority)?),
        ("/etc/systemd/system/kubelet.service".into(), unit),
        ("/etc/hostname".into(), name.to_owned()),
    ];
    let write = |(path, text): (String, String)| {
        format!("install -D -m 644 /dev/stdin {path} <<'END'\n{text}\nEND\n")
    };
    // All copies of the disk have one machine ID. /tmp, which can hold the certificate, has to outlast a boot.
    let script = format!(
        "systemctl mask --now tmp.mount; : >/etc/tmpfiles.d/tmp.conf; hostname {name}; : >/etc/resolv.conf
        tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id\n{}systemctl restart containerd",
        files.map(write).concat()
    );
    machine.sh(&script).await?;
    machine.feed("install /dev/stdin /usr/local/bin/kubelet", &built("kubelet")?).await?;
    for image in images {
        machine.feed("ctr --namespace k8s.io images import -", image).await?;
    }
    cluster.print(&format!("{name} has kubelet and its images"));
    machine.sh("systemctl enable --now kubelet; sync").await?;
    wait_until_ready(cluster, name)
        .await
        .with_context(|| format!("see `journalctl -u kubelet` on {name}"))?;
    Ok(machine)
}

pub(super) async fn wait_until_ready(cluster: &Cluster, name: &str) -> Result<()> {
    let wait = ["wait", "--for=condition=Ready", "node", name, "--timeout=0"];
    cluster.eventually(&format!("{name} is ready"), async || cluster.kubectl(&wait).map(drop)).await
}
