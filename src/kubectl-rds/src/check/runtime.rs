//! Where each container runtime has the setting that lets CDI's pods open block devices.

use crate::objects::Node;

pub(super) const SETTING: &str = "device_ownership_from_security_context";

/// The tables in which the setting has an effect, without quotes.
pub(super) const TABLES: [&str; 4] = [
    "[plugins.io.containerd.grpc.v1.cri]",
    "[plugins.io.containerd.cri.v1.runtime]",
    "[plugins.cri]",
    "[crio.runtime]",
];

pub(super) struct Runtime {
    /// A later file takes precedence. The probe also reads what they import.
    pub(super) files: &'static [&'static str],
    pub(super) remedy: String,
}

impl Runtime {
    pub(super) fn of(node: &Node) -> Option<Self> {
        let info = &node.status.node_info;
        let (name, version) = info.container_runtime_version.split_once("://")?;
        let kubelet = &info.kubelet_version;
        let table = match name {
            "cri-o" => "[crio.runtime]",
            "containerd" if version.starts_with("1.") => r#"[plugins."io.containerd.grpc.v1.cri"]"#,
            "containerd" => r#"[plugins."io.containerd.cri.v1.runtime"]"#,
            _ => return None,
        };
        let edit =
            |file, service| format!("Set `{SETTING} = true` under {table} in {file}, and restart {service}.");
        let option = |name| {
            format!("Set `nonroot-devices: true` in /etc/rancher/{name}/config.yaml, and restart {name}.")
        };
        let (files, remedy): (&[&str], _) = if name == "cri-o" {
            (
                &["/etc/crio/crio.conf", "/etc/crio/crio.conf.d/*"],
                edit("a file in /etc/crio/crio.conf.d", "CRI-O"),
            )
        } else if kubelet.contains("+rke2") && version.contains("k3s") {
            (&["/var/lib/rancher/rke2/agent/etc/containerd/config.toml"], option("rke2"))
        } else if version.contains("k3s") {
            (&["/var/lib/rancher/k3s/agent/etc/containerd/config.toml"], option("k3s"))
        } else if kubelet.contains("+k0s") {
            (&["/etc/k0s/containerd.toml"], edit("a .toml file in /etc/k0s/containerd.d", "k0s"))
        } else if node.label("microk8s.io/cluster").is_some() {
            let template = "/var/snap/microk8s/current/args/containerd-template.toml";
            (&["/var/snap/microk8s/current/args/containerd.toml"], edit(template, "MicroK8s"))
        } else if is_talos(node) {
            (
                &["/etc/cri/containerd.toml"],
                edit("the machine's file /etc/cri/conf.d/20-customization.part", "the node"),
            )
        } else {
            (&["/etc/containerd/config.toml"], edit("/etc/containerd/config.toml", "containerd"))
        };
        Some(Self { files, remedy })
    }
}

pub(super) fn is_talos(node: &Node) -> bool {
    node.status.node_info.os_image.starts_with("Talos")
}
