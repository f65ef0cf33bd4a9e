//! The two emulated nodes, and what is unusual about each.

use std::fs;

use anyhow::Result;
use serde_json::json;
use tests::vm::{DebianMachine, Role};

use crate::cluster::program::built;
use crate::cluster::{Cluster, VIRTUAL_NODES, overlay};
use crate::whole::node::{self, NewNode};

/// It has systemd's cgroup driver, a firewall with a named set, and no `/lib/modules`.
pub(super) const ELSEWHERE: &str = VIRTUAL_NODES[0];
/// It has no NVMe authentication, and runs containerd and kubelet in a PID namespace of their own.
pub(super) const NESTED: &str = VIRTUAL_NODES[1];

const DEVICE: &str = "eth1";
/// udev renames the device at some moment of each boot.
const KEEP_NAME: &str = "ln -sf /dev/null /etc/systemd/network/99-default.link
    name=$(ip route show default | cut -d ' ' -f 5); [ $name = eth1 ] || ip link set $name name eth1";
const MOVE_MODULES: &str = r#"mkdir -p /opt/kernel/usr/lib; ln -s usr/lib /opt/kernel/lib; mv /usr/lib/modules /opt/kernel/usr/lib
    printf '#!/bin/sh\nexec /sbin/modprobe --dirname /opt/kernel "$@"\n' | install /dev/stdin /opt/kernel/modprobe
    echo kernel.modprobe=/opt/kernel/modprobe >/etc/sysctl.d/modprobe.conf; sysctl --quiet --load /etc/sysctl.d/modprobe.conf"#;
/// The nft of Debian 12 crashes beside such a set of Debian 13's.
const FIREWALL: &str = "nft \"add table inet firewall; add set inet firewall banned { type ipv4_addr; }\"";

pub(super) async fn with_modules_elsewhere(cluster: &Cluster) -> Result<DebianMachine> {
    let mut new = NewNode::boot(cluster, ELSEWHERE, Role::Node).await?;
    new.kubelet["cgroupDriver"] = json!("systemd");
    new.runtime = node::CRUN_WITH_SYSTEMD;
    new.machine.sh(MOVE_MODULES).await?;
    connect(cluster, &new, FIREWALL).await?;
    new.install(cluster, &[]).await?;
    start(cluster, new).await
}

pub(super) async fn nested(cluster: &Cluster) -> Result<DebianMachine> {
    let new = NewNode::boot(cluster, NESTED, Role::OldNode).await?;
    connect(cluster, &new, "true").await?;
    new.install(cluster, &[]).await?;
    let nest = r#"systemctl disable --now containerd
        sed -i 's|^ExecStart=\(.*\)|ExecStart=unshare --pid --fork --mount-proc bash -c "mount --make-rshared /; containerd \& \1; exit"|' \
            /etc/systemd/system/kubelet.service"#;
    new.machine.sh(nest).await?;
    start(cluster, new).await
}

/// The unit `networking` stands for ifupdown's, which takes the link down at a shutdown. It also loads the modules that
/// kubelet and flannel need.
async fn connect(cluster: &Cluster, new: &NewNode<'_>, firewall: &str) -> Result<()> {
    let install = "[Install]\nWantedBy=multi-user.target";
    let networking = format!(
        "[Unit]\nBefore=network.target\nWants=network.target\n{install}\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
         ExecStart=sh -ec '$(cat /proc/sys/kernel/modprobe) --all loop br_netfilter vxlan overlay; {}; {firewall}'\n\
         ExecStop=ip link set {DEVICE} down",
        overlay::configure_v6(new.number, DEVICE)
    );
    let flannel = format!(
        "[Unit]\nAfter=network.target\n{install}\n[Service]\nRestart=always\nRestartSec=5\nEnvironment=NODE_NAME={}\n\
         ExecStart=/usr/local/bin/flanneld {}",
        new.name,
        overlay::flags("/etc/flannel.conf", "/etc/flannel.json", DEVICE).join(" ")
    );
    let files = [
        ("/etc/systemd/system/networking.service".into(), networking.replace('$', "$$")),
        ("/etc/systemd/system/flannel.service".into(), flannel),
        ("/etc/flannel.json".into(), overlay::settings().to_string()),
        ("/etc/flannel.conf".into(), fs::read_to_string(cluster.control_plane.administrator())?),
    ];
    new.machine
        .sh(&format!(
            "{KEEP_NAME}\n{}systemctl enable --now networking || {{ journalctl --unit networking; false; }}",
            files.map(node::write).concat()
        ))
        .await?;
    new.machine.feed("install /dev/stdin /usr/local/bin/flanneld", &built(overlay::FLANNEL)?).await.map(drop)
}

async fn start(cluster: &Cluster, new: NewNode<'_>) -> Result<DebianMachine> {
    let (name, number) = (new.name, new.number);
    let machine = new.start(cluster).await?;
    cluster.assign_subnets(name, number)?;
    machine.sh("systemctl enable --now flannel; sync").await?;
    let has_lease = async || machine.sh("test -s /run/flannel/subnet.env").await;
    cluster.eventually_slowly(&format!("flannel runs on {name}"), has_lease).await?;
    Ok(machine)
}
