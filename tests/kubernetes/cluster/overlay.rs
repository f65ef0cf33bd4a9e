//! The network of [`Layout::Overlay`]: flannel's VXLAN between the nodes, and both IP families with IPv6 first.
//!
//! flannel's daemon is real. Its CNI plugin is left out: that only passes the node's subnets to the bridge plugin.

use std::net::Ipv6Addr;

use anyhow::Result;
use serde_json::{Value, json};

use crate::cluster::Cluster;
#[cfg(doc)]
use crate::cluster::network::Layout;
use crate::cluster::network::{self, PODS};

pub(crate) const FLANNEL: &str = "flanneld";
pub(crate) const SERVICES_V6: &str = "fd00:96::/112";
pub(crate) const API_SERVICE_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x96, 0, 0, 0, 0, 0, 1);
pub(crate) const PODS_V6: &str = "fd00:245::/48";
/// VXLAN over IPv6 takes 70 bytes.
pub(crate) const MTU: u16 = 1_430;

/// In a network with a prefix of 64 bits. The first node's is the gateway.
pub(crate) fn address_v6(number: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0x244, 0, 0, 0, 0, 0, u16::from(number) + 1)
}

/// The commands that give a node its address on this device, and a route to the Services.
pub(crate) fn configure_v6(number: u8, device: &str) -> String {
    let route = if number == 0 {
        format!("{SERVICES_V6} dev {device}")
    } else {
        format!("default via {}", address_v6(0))
    };
    format!(
        "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding; echo 1 >/proc/sys/net/ipv4/ip_forward; \
         ip address replace {}/64 dev {device} nodad; ip -6 route replace {route}",
        address_v6(number)
    )
}

pub(crate) fn pods_of(number: u8) -> [String; 2] {
    [format!("fd00:245:0:{}::/64", number + 1), network::pods_of(number + 1)]
}

pub(crate) fn settings() -> Value {
    json!({"Network": PODS, "EnableIPv6": true, "IPv6Network": PODS_V6, "Backend": {"Type": "vxlan"}})
}

/// The node's name has to be in the variable `NODE_NAME`. The usual checks of its rules would keep an emulated node busy.
pub(crate) fn flags(kubeconfig: &str, settings: &str, device: &str) -> Vec<String> {
    let files = [format!("--kubeconfig-file={kubeconfig}"), format!("--net-config-path={settings}")];
    [
        "--kube-subnet-mgr".to_owned(),
        "--ip-masq".to_owned(),
        "--iptables-resync=3600".to_owned(),
        format!("--iface={device}"),
    ]
    .into_iter()
    .chain(files)
    .collect()
}

impl Cluster {
    /// flannel reads them from the Node.
    pub(crate) fn assign_subnets(&self, node: &str, number: u8) -> Result<()> {
        let subnets = pods_of(number);
        let patch = json!({"spec": {"podCIDR": subnets[0], "podCIDRs": subnets}});
        self.kubectl(&["patch", "node", node, "--patch", &patch.to_string()]).map(drop)
    }
}
