//! Keeps pods away from the pools' ports, and finds the addresses from which this node reaches them.
//!
//! The node's own connections are not forwarded, so no rule here drops them. The table outlives the process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::str::FromStr;
use std::time::Duration;

use futures::future::join_all;
use linux::tool::{self, ToolError};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use types::HostAddress;

const TABLE: &str = "inet rds_csi_pods";
const INTERVAL: Duration = Duration::from_secs(10);
const LOOKUP_LIMIT: Duration = Duration::from_secs(5);
const NFT_LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoragePorts {
    pub ports: Vec<StoragePort>,
    pub block_pods: bool,
    /// Nodes whose connections this node forwards.
    pub routed_nodes: Vec<Network>,
}

/// `HOST:PORT`, without brackets around an IPv6 address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoragePort(HostAddress, NonZeroU16);

impl FromStr for StoragePort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, port) = text.rsplit_once(':').ok_or("use HOST:PORT")?;
        let host = HostAddress::parse(host).map_err(|error| format!("the host {error}"))?;
        Ok(Self(host, port.parse().map_err(|_| "the port is not from 1 to 65535")?))
    }
}

/// `ADDRESS` or `ADDRESS/BITS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network(IpAddr, u8);

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, bits) = text.split_once('/').map_or((text, None), |(start, end)| (start, Some(end)));
        let address: IpAddr =
            address.parse().map_err(|_| "use an IP address, or a network as in 10.0.1.0/24")?;
        let most: u8 = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Some(most), |bits| bits.parse().ok()).filter(|bits| *bits <= most);
        Ok(Self(address, bits.ok_or_else(|| format!("the prefix length is not from 0 to {most}"))?))
    }
}

impl StoragePorts {
    /// Runs for ever, unless there are no ports. `report` regularly gets this node's addresses.
    pub(crate) async fn maintain(&self, report: impl Fn(Vec<String>)) {
        if self.ports.is_empty() {
            return;
        }
        if !self.block_pods
            && let Err(error) = remove_table().await
        {
            tracing::warn!(%error, table = TABLE, "cannot remove the rule that blocks pods");
        }
        let (mut resolved, mut applied, mut logged) = (BTreeMap::new(), String::new(), Vec::new());
        loop {
            let mut problems = Vec::new();
            let found = join_all(Vec::from_iter(self.ports.iter().map(resolve))).await;
            for (port, found) in self.ports.iter().zip(found) {
                // A name keeps its last addresses while DNS fails.
                match found {
                    Some(addresses) => drop(resolved.insert(port.clone(), addresses)),
                    None => problems.push(format!("cannot resolve {}", port.0)),
                }
            }
            let targets = BTreeSet::from_iter(resolved.values().flatten().copied());
            let sources = BTreeSet::from_iter(targets.iter().copied().filter_map(source_for));
            report(sources.iter().map(ToString::to_string).collect());
            if self.block_pods && !targets.is_empty() {
                match keep_table(rules(&targets, &self.routed_nodes), &mut applied).await {
                    Ok(spared) if spared.is_empty() => {}
                    Ok(spared) => problems.push(format!(
                        "{spared:?} were connected through this node before the rule, and are admitted until it reboots; \
                         add those that are nodes to node.routedNodes"
                    )),
                    Err(error) => problems.push(error.to_string()),
                }
            }
            if problems != logged && !problems.is_empty() {
                tracing::warn!(?problems, "pods may reach the storage port");
            }
            logged = problems;
            sleep(INTERVAL).await;
        }
    }
}

async fn resolve(StoragePort(host, port): &StoragePort) -> Option<Vec<SocketAddr>> {
    let found = timeout(LOOKUP_LIMIT, lookup_host((host.to_string(), port.get()))).await.ok()?.ok()?;
    Some(found.map(|one| SocketAddr::new(one.ip().to_canonical(), one.port())).collect())
}

/// Asks the routing table; no packet is sent.
fn source_for(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// An address to which a server sends data was connected before the rule. It may be a node behind this one, which an upgrade must not
/// cut off. The way back counts, and only from the server's interface, because a pod can forge packets. Linux before 5.19
/// checks that interface only before the routing.
fn rules(targets: &BTreeSet<SocketAddr>, routed_nodes: &[Network]) -> String {
    let mut commands = vec![format!(
        "add table {TABLE}; add chain {TABLE} forward {{ type filter hook forward priority -10; }}; flush chain {TABLE} forward; \
         add chain {TABLE} replies {{ type filter hook prerouting priority -10; }}; flush chain {TABLE} replies; \
         add set {TABLE} spared_ip {{ type ipv4_addr; size 256; flags dynamic, timeout; timeout 1d; }}; \
         add set {TABLE} spared_ip6 {{ type ipv6_addr; size 256; flags dynamic, timeout; timeout 1d; }}"
    )];
    let (rule, reply) = (format!("add rule {TABLE} forward"), format!("add rule {TABLE} replies"));
    for Network(address, bits) in routed_nodes {
        let ip = family(*address);
        commands.push(format!(
            "{rule} {ip} saddr {address}/{bits} return; {reply} {ip} daddr {address}/{bits} return"
        ));
    }
    for target in targets {
        let (ip, address, port) = (family(target.ip()), target.ip(), target.port());
        commands.push(format!(
            "{reply} {ip} saddr {address} tcp sport {port} tcp flags & psh == psh fib daddr type != local \
             fib saddr . iif oif exists update @spared_{ip} {{ {ip} daddr }}; \
             {rule} {ip} daddr {address} tcp dport {port} tcp flags & (syn | ack) == syn {ip} saddr != @spared_{ip} counter drop"
        ));
    }
    commands.join("; ")
}

/// Writes only after a change or a flush. Returns the spared addresses.
async fn keep_table(rules: String, applied: &mut String) -> Result<BTreeSet<IpAddr>, ToolError> {
    let listed = nft(&format!("list table {TABLE}")).await.unwrap_or_default();
    if rules != *applied || !listed.contains(" drop") {
        nft(&rules).await?;
        tracing::info!(table = TABLE, "closed the storage ports to pods");
        *applied = rules;
    }
    let sets = listed.split("elements = {").skip(1).filter_map(|rest| rest.split('}').next());
    Ok(sets.flat_map(str::split_whitespace).filter_map(|word| word.parse().ok()).collect())
}

async fn remove_table() -> Result<(), ToolError> {
    nft(&format!("add table {TABLE}; delete table {TABLE}")).await.map(drop)
}

async fn nft(commands: &str) -> Result<String, ToolError> {
    Ok(tool::succeed("nft", &[commands.as_ref()], NFT_LIMIT).await?.stdout)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_addresses_and_numbers_reach_the_rules() {
        for port in ["10.0.0.2:4420", "2001:db8::2:4420", "nas.example.com:1"] {
            assert!(port.parse::<StoragePort>().is_ok(), "{port}");
        }
        for port in ["10.0.0.2", "10.0.0.2:0", ":4420", "a b:4420"] {
            assert!(port.parse::<StoragePort>().is_err(), "{port}");
        }
        for network in ["", "node-a", "10.0.0.0/33", "10.0.0.0/", "10.0.0.0/8 accept"] {
            assert!(network.parse::<Network>().is_err(), "{network}");
        }
    }

    #[test]
    #[ignore = "needs root and nftables: tests/all runs it"]
    fn a_pod_is_blocked_and_no_node_is() {
        let targets: BTreeSet<SocketAddr> =
            ["192.0.2.2:4420", "[2001:db8::2]:4420"].map(|text| text.parse::<SocketAddr>().unwrap()).into();
        let output = Command::new("unshare")
            .args([
                "--net",
                "--mount",
                "--pid",
                "--fork",
                "bash",
                "-exc",
                include_str!("../../tests/storage-ports.sh"),
            ])
            .env("RULES", rules(&targets, &[]))
            .env("WITH_ROUTED_NODE", rules(&targets, &["198.51.100.0/24".parse().unwrap()]))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}
