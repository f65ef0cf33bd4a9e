//! The settings that all nodes have in common, whether they share this machine's kernel or have their own.

use std::net::IpAddr;
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::control_plane::ControlPlane;
use crate::cluster::images::BUSYBOX;
use crate::cluster::network::{self, DNS_ADDRESS, Layout};
use crate::cluster::overlay;

/// The pods' network, for the CNI plugins.
pub(crate) fn network(number: u8, layout: Layout) -> Value {
    let mut bridge = json!({
        "type": "bridge", "bridge": "cni0",
        "isGateway": true, "isDefaultGateway": true, "hairpinMode": true,
        "ipam": {"type": "host-local", "ranges": [[{"subnet": network::pods_of(number)}]]},
    });
    if layout == Layout::Overlay {
        bridge["ipam"]["ranges"] = json!(overlay::pods_of(number).map(|subnet| [json!({"subnet": subnet})]));
        bridge["mtu"] = json!(overlay::MTU);
    }
    json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
}

/// For kubelet's `--node-ip`.
pub(crate) fn addresses(number: u8, address: IpAddr, layout: Layout) -> String {
    match layout {
        Layout::Routed => address.to_string(),
        Layout::Overlay => format!("{},{address}", overlay::address_v6(number)),
    }
}

/// Root lacks CAP_SYS_RESOURCE in some development environments, so the OOM score is restricted.
pub(crate) fn containerd(root: &Path, networks: &Path) -> String {
    format!(
        "version = 2\nroot = {root:?}\n\
         [plugins.\"io.containerd.grpc.v1.cri\"]\n\
         sandbox_image = {BUSYBOX:?}\nrestrict_oom_score_adj = true\ndisable_apparmor = true\n\
         device_ownership_from_security_context = true\n\
         [plugins.\"io.containerd.grpc.v1.cri\".cni]\nbin_dir = \"/usr/lib/cni\"\nconf_dir = {networks:?}\n"
    )
}

pub(crate) fn kubelet(address: IpAddr, control_plane: &ControlPlane) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "address": if control_plane.layout == Layout::Overlay { json!("::") } else { json!(address) },
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true},
                           "x509": {"clientCAFile": control_plane.authority.certificate}},
        "authorization": {"mode": "Webhook"},
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "cgroupfs", "failCgroupV1": false, "failSwapOn": false,
        "clusterDNS": [DNS_ADDRESS], "clusterDomain": "cluster.local",
        "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1%", "imagefs.available": "1%"},
        "imageGCHighThresholdPercent": 100,
    })
}
