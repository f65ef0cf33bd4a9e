//! The network: a bridge between the nodes, which have a network namespace each. The first node has that of the test.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use anyhow::Result;
use tests::vm::Port;

use crate::cluster::program::run;

/// The bridge's address, which is also that of the API server and the appliance.
pub(crate) const GATEWAY: IpAddr = IpAddr::V4(GATEWAY_V4);
const GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 1);
pub(crate) const SERVICES: &str = "10.96.0.0/24";
/// The Service of the API server, which creates it.
pub(crate) const API_SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1));
/// The Service of the cluster's DNS.
pub(crate) const DNS_ADDRESS: &str = "10.96.0.10";
/// The addresses of the pods.
pub(crate) const PODS: &str = "10.245.0.0/16";

/// How the pods of different nodes reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Over the first node, with IPv4.
    Routed,
    /// See [`crate::cluster::overlay`].
    Overlay,
}

pub(crate) const BRIDGE: &str = "nodes";
/// Prefix length of the nodes' network.
const PREFIX: u8 = 24;

/// The place of a node in the nodes' network.
pub(crate) fn port(number: u8) -> Port {
    Port {
        address: Ipv4Addr::new(10, 244, 0, 10_u8.saturating_add(number)),
        gateway: GATEWAY_V4,
        bridge: BRIDGE,
    }
}

/// The places of the Linux servers, with the manual's addresses. Only a pair has the second one.
pub(crate) const SERVERS: [Port; 2] = [server_port(2), server_port(3)];

const fn server_port(host: u8) -> Port {
    Port { address: Ipv4Addr::new(10, 0, 0, host), gateway: Ipv4Addr::new(10, 0, 0, 1), bridge: "storage" }
}

/// Creates the network of [`SERVERS`], and returns the first one's place. The first node routes to it.
pub(crate) fn create_server_port() -> Result<Port> {
    let port = SERVERS[0];
    ip(&["link", "add", port.bridge, "up", "type", "bridge"])?;
    ip(&["address", "add", &format!("{}/{PREFIX}", port.gateway), "dev", port.bridge])?;
    Ok(port)
}

/// The path of the network namespace `name`.
pub(crate) fn namespace(name: &str) -> String {
    format!("/run/netns/{name}")
}

pub(crate) fn create_bridge() -> Result<()> {
    // The first node routes for the others, also before the bridge plugin turns this on for its first pod.
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")?;
    ip(&["link", "set", "lo", "up"])?;
    ip(&["link", "add", BRIDGE, "type", "bridge"])?;
    ip(&["address", "add", &format!("{GATEWAY}/{PREFIX}"), "dev", BRIDGE])?;
    ip(&["link", "set", BRIDGE, "up"])
}

/// Creates the network namespace `name` with this address. `number` must be unique.
pub(crate) fn create_namespace(name: &str, number: u8, address: IpAddr) -> Result<()> {
    let end = format!("node{number}");
    ip(&["netns", "add", name])?;
    ip(&["link", "add", &end, "type", "veth", "peer", "name", "eth0", "netns", name])?;
    ip(&["link", "set", &end, "master", BRIDGE, "up"])?;
    ip(&["-n", name, "address", "add", &format!("{address}/{PREFIX}"), "dev", "eth0"])?;
    ip(&["-n", name, "link", "set", "eth0", "up"])?;
    ip(&["-n", name, "link", "set", "lo", "up"])
}

/// Sets the bridge's end of a node's link `up` or `down`.
pub(crate) fn set_link(number: usize, state: &str) -> Result<()> {
    ip(&["link", "set", &format!("node{number}"), state])
}

/// The addresses of the pods on a node.
pub(crate) fn pods_of(number: u8) -> String {
    format!("10.245.{number}.0/24")
}

pub(crate) fn add_default_route(node: &str) -> Result<()> {
    ip(&["-n", node, "route", "add", "default", "via", &GATEWAY.to_string()])
}

pub(crate) fn add_route_to_pods(number: u8) -> Result<()> {
    ip(&["route", "add", &pods_of(number), "via", &port(number).address.to_string()])
}

/// Adds the route that a connection to a Service needs before kube-proxy's rules apply.
pub(crate) fn add_route_to_services() -> Result<()> {
    ip(&["route", "add", SERVICES, "dev", BRIDGE])
}

fn ip(arguments: &[&str]) -> Result<()> {
    run(Command::new("ip").args(arguments)).map(drop)
}
