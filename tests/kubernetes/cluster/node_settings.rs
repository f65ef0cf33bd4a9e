//! The settings that all nodes have in common, whether they share this machine's kernel or have their own.

use std::net::IpAddr;
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::control_plane::ControlPlane;
use crate::cluster::images::BUSYBOX;
use crate::cluster::network::{self, DNS_ADDRESS};

/// The pods' network, for the CNI plugins.
pub(crate) fn network(number: u8) -> Value {
    json!({
        "cniVersion": "1.0.0", "name": "pods",
        "plugins": [{
            "type": "bridge", "bridge": "cni0",
            "isGateway": true, "isDefaultGateway": true, "hairpinMode": true,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": network::pods_of(number)}]]},
        }],
    })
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
        "address": address,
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
