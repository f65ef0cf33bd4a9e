//! A node with a kernel of its own: Debian's containerd, and kubelet as a unit of systemd.
//!
//! It has no kube-proxy. Its packets to Services go to the first node, whose kube-proxy translates them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tests::vm::{Artifacts, DebianMachine, Role};

use super::ZONE;
use crate::cluster::control_plane::node_user;
use crate::cluster::network::Layout;
use crate::cluster::program::built;
use crate::cluster::{self, Cluster, NODES, SPARE_NODE, VIRTUAL_NODES};
use crate::cluster::{images, network, node_settings};

const NETWORKS: &str = "/etc/cni/net.d";
/// runc runs from a new copy of itself each time, which QEMU has to translate again.
const CRUN: &str = r#"[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "/usr/bin/crun" }
"#;
pub(crate) const CRUN_WITH_SYSTEMD: &str = r#"[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "/usr/bin/crun", SystemdCgroup = true }
"#;
const RUNC_WITH_SYSTEMD: &str = r#"[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
"#;
/// kubelet exits without the processor's frequency, which User-Mode Linux does not report.
const ADD_FREQUENCY: &str = "grep -q MHz /proc/cpuinfo || { (grep . /proc/cpuinfo; echo cpu MHz : 2000.000; echo) >/run/cpuinfo; \
                             mount --bind /run/cpuinfo /proc/cpuinfo; }";
/// Each switch between processes empties QEMU's caches.
const FEWER_SWITCHES: &str =
    "cd /sys/kernel/debug/sched; echo NO_WAKEUP_PREEMPTION >features; echo 30000000 >base_slice_ns";

/// Boots a machine, and waits until it is a ready node with the driver's images and these.
pub(crate) async fn join(
    cluster: &Cluster,
    name: &str,
    role: Role,
    images: &[PathBuf],
) -> Result<DebianMachine> {
    let new = NewNode::boot(cluster, name, role).await?;
    new.install(cluster, images).await?;
    new.start(cluster).await
}

/// A machine on its way to being a node. Its settings can be changed until [`Self::install`].
pub(crate) struct NewNode<'a> {
    pub(crate) name: &'a str,
    pub(crate) number: u8,
    pub(crate) machine: DebianMachine,
    pub(crate) kubelet: Value,
    /// For containerd's settings.
    pub(crate) runtime: &'static str,
    /// A script that precedes kubelet.
    preparation: &'static str,
}

impl<'a> NewNode<'a> {
    pub(crate) async fn boot(cluster: &Cluster, name: &'a str, role: Role) -> Result<Self> {
        let position =
            NODES.into_iter().chain(VIRTUAL_NODES).chain([SPARE_NODE]).position(|node| node == name);
        let number = u8::try_from(position.with_context(|| format!("no node {name}"))?)?;
        let port = network::port(number);
        let machine = DebianMachine::start(&Artifacts::find()?, name, role, port).await?;
        cluster.print(&format!("{name} has booted"));
        if cluster.control_plane.layout == Layout::Routed {
            network::add_route_to_pods(number)?;
        }
        let mut kubelet = node_settings::kubelet(port.address.into(), &cluster.control_plane);
        // The default of 5 min delays the detachment after a refused attachment.
        kubelet["nodeStatusReportFrequency"] = json!("10s");
        // How soon kubelet sees that a volume has to be expanded.
        kubelet["syncFrequency"] = json!("20s");
        let (runtime, preparation) = if role == Role::UserModeNode {
            kubelet["cgroupDriver"] = json!("systemd");
            // KubeVirt gives some containers 1.5 % of a processor, which here is too little for them to start.
            kubelet["cpuCFSQuota"] = json!(false);
            (RUNC_WITH_SYSTEMD, ADD_FREQUENCY)
        } else {
            (CRUN, FEWER_SWITCHES)
        };
        Ok(Self { name, number, machine, kubelet, runtime, preparation })
    }

    pub(crate) async fn install(&self, cluster: &Cluster, images: &[PathBuf]) -> Result<()> {
        let Self { name, number, machine, kubelet, runtime, preparation } = self;
        let control_plane = &cluster.control_plane;
        let (authority, layout) = (&control_plane.authority.certificate, control_plane.layout);
        let unit = format!(
            "[Unit]\nAfter=containerd.service\n[Install]\nWantedBy=multi-user.target\n[Service]\nRestart=always\n\
         ExecStartPre=-sh -ec '{preparation}'\n\
         ExecStart=/usr/local/bin/kubelet --config=/etc/kubelet.json --kubeconfig=/etc/kubelet.conf --node-ip={} \
         --node-labels={}={ZONE} --housekeeping-interval=60s",
            node_settings::addresses(*number, network::port(*number).address.into(), layout),
            cluster::ZONE.0,
        );
        let files = [
            (format!("{NETWORKS}/pods.conflist"), node_settings::network(*number, layout).to_string()),
            (
                "/etc/containerd/config.toml".into(),
                node_settings::containerd(Path::new("/var/lib/containerd"), Path::new(NETWORKS)) + runtime,
            ),
            ("/etc/kubelet.json".into(), kubelet.to_string()),
            ("/etc/kubelet.conf".into(), fs::read_to_string(control_plane.kubeconfig(&node_user(name)))?),
            (authority.display().to_string(), fs::read_to_string(authority)?),
            ("/etc/systemd/system/kubelet.service".into(), unit),
            ("/etc/hostname".into(), (*name).to_owned()),
        ];
        // All copies of the disk have one machine ID. /tmp, which can hold the certificate, has to outlast a boot.
        let script = format!(
        "systemctl mask --now tmp.mount; : >/etc/tmpfiles.d/tmp.conf; hostname {name}; : >/etc/resolv.conf
        tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id\n{}systemctl restart containerd",
        files.map(write).concat()
    );
        machine.sh(&script).await?;
        machine.feed("install /dev/stdin /usr/local/bin/kubelet", &built("kubelet")?).await?;
        for image in images::for_virtual_nodes(&cluster.directory.join("images"))?.iter().chain(images) {
            machine.feed("ctr --namespace k8s.io images import -", image).await?;
        }
        cluster.print(&format!("{name} has kubelet and its images"));
        Ok(())
    }

    pub(crate) async fn start(self, cluster: &Cluster) -> Result<DebianMachine> {
        let Self { name, machine, .. } = self;
        machine.sh("systemctl enable --now kubelet; sync").await?;
        wait_until_ready(cluster, name)
            .await
            .with_context(|| format!("see `journalctl -u kubelet` on {name}"))?;
        Ok(machine)
    }
}

/// A command that writes a file with this text.
pub(crate) fn write((path, text): (String, String)) -> String {
    format!("install -D -m 644 /dev/stdin {path} <<'END'\n{text}\nEND\n")
}

pub(crate) async fn wait_until_ready(cluster: &Cluster, name: &str) -> Result<()> {
    let wait = ["wait", "--for=condition=Ready", "node", name, "--timeout=0"];
    cluster.eventually(&format!("{name} is ready"), async || cluster.kubectl(&wait).map(drop)).await
}
