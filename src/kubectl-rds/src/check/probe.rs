//! What `probe.sh` is asked, and what it answers.

use super::facts::{Gateway, Known};
use super::runtime::Runtime;
use super::settings::{Appliance, Settings};
use crate::DEFAULT_APPLIANCE;
use crate::objects::Node;

pub(super) const SCRIPT: &str = include_str!("probe.sh");
/// The module without which no volume can be connected.
pub(super) const FABRIC_MODULE: &str = "nvme-tcp";
/// Of k0s and MicroK8s. They come first, because /var/lib/kubelet can be a link to them.
pub(super) const OTHER_KUBELET_DIRECTORIES: [&str; 2] =
    ["/var/lib/k0s/kubelet", "/var/snap/microk8s/common/var/lib/kubelet"];
const CONNECT_SECONDS: &str = "5";
/// A probe tries its ports in turn. With more, appliances that do not answer would use up its time.
const APPLIANCES_PER_PROBE: usize = 3;

/// A run of the script on a node.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) node: String,
    pub(super) place: Place,
    pub(super) variables: Vec<(&'static str, String)>,
}

#[derive(Debug)]
pub(super) enum Place {
    /// In the node's network, with its files read-only.
    Host,
    /// In the pods' network, with this directory of the node writable.
    Pod { disk: Option<String> },
}

pub(super) fn modules(settings: &Settings) -> Vec<&str> {
    let others =
        settings.modules.iter().map(String::as_str).filter(|name| name.replace('_', "-") != FABRIC_MODULE);
    [FABRIC_MODULE].into_iter().chain(others).collect()
}

/// A pair has twice as many ports to try.
pub(super) fn appliances_per_probe(settings: &Settings) -> usize {
    if settings.has_pair() { 1 } else { APPLIANCES_PER_PROBE }
}

/// The role of a port on one server of a pair.
pub(super) fn on_server(role: &str, index: usize) -> String {
    format!("{role}-{index}")
}

impl Probe {
    pub(super) fn on_host(
        node: &Node,
        settings: &Settings,
        appliances: &[Appliance],
        gateways: &[Gateway],
        ledger: Option<&str>,
    ) -> Self {
        let storage = |one: &Appliance| port("storage", one, &one.storage_address, one.nvme_port);
        let mut ports: String = appliances.iter().filter(|one| one.serves(node)).map(storage).collect();
        ports.extend(
            gateways.iter().map(|Gateway { pod, address, port }| format!("{pod} {address} {port}\n")),
        );
        let kubelet =
            [&OTHER_KUBELET_DIRECTORIES[..], &[settings.kubelet_directory.as_str(), "/var/lib/kubelet"]]
                .concat();
        let variables = vec![
            ("MODULES", modules(settings).join("\n")),
            ("KUBELET", kubelet.join("\n")),
            ("RUNTIME", Runtime::of(node).map(|runtime| runtime.files.join("\n")).unwrap_or_default()),
            ("LEDGER", ledger.unwrap_or_default().to_owned()),
            ("PORTS", ports),
            ("CONNECT_SECONDS", CONNECT_SECONDS.to_owned()),
        ];
        Self { node: node.name().to_owned(), place: Place::Host, variables }
    }

    pub(super) fn in_pod(node: &Node, appliances: &[Appliance], disk: Option<&str>) -> Self {
        let mut ports = String::new();
        for one in appliances {
            ports += &port("ssh", one, &one.management_address, one.ssh_port);
            if one.serves(node) {
                ports += &port("storage", one, &one.storage_address, one.nvme_port);
                // By default the appliance exports on all of its addresses.
                if one.management_address != one.storage_address {
                    ports += &port("other", one, &one.management_address, one.nvme_port);
                }
            }
            for (index, address) in one.pair_servers.iter().enumerate() {
                ports += &port(&on_server("ssh", index), one, address, one.ssh_port);
                if one.serves(node) {
                    ports += &port(&on_server("other", index), one, address, one.nvme_port);
                }
            }
        }
        let variables = vec![("PORTS", ports), ("CONNECT_SECONDS", CONNECT_SECONDS.to_owned())];
        Self { node: node.name().to_owned(), place: Place::Pod { disk: disk.map(str::to_owned) }, variables }
    }
}

fn port(role: &str, appliance: &Appliance, address: &str, number: u64) -> String {
    let name = port_name(role, appliance);
    if address.is_empty() { String::new() } else { format!("{name} {address} {number}\n") }
}

fn port_name(role: &str, Appliance { name, .. }: &Appliance) -> String {
    if name == DEFAULT_APPLIANCE { role.to_owned() } else { format!("{role}.{name}") }
}

/// The complete output of the script.
#[derive(Debug, Clone)]
pub(super) struct Answer(String);

/// The result of an attempt to connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Port {
    Open,
    /// With a reset, as from a port on which nothing listens.
    Refused,
    /// Dropped, rejected or without a route; the text says which.
    Blocked(String),
    Unresolved,
    Unknown(String),
}

impl Answer {
    pub(super) fn parse(output: &str) -> Known<Self> {
        match output.lines().last() {
            Some("end") => Ok(Self(output.to_owned())),
            last => Err(format!("the probe did not finish: {}", last.unwrap_or("it printed nothing")).into()),
        }
    }

    pub(super) fn append(&mut self, later: &Self) {
        self.0.push('\n');
        self.0.push_str(&later.0);
    }

    pub(super) fn all(&self, key: &str) -> Vec<&str> {
        self.0.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).collect()
    }

    pub(super) fn first(&self, key: &str) -> Option<&str> {
        self.all(key).first().copied()
    }

    pub(super) fn port_of(&self, role: &str, appliance: &Appliance) -> Port {
        self.port(&port_name(role, appliance))
    }

    pub(super) fn port(&self, name: &str) -> Port {
        let line = self.first(&format!("port-{name}")).unwrap_or("no result");
        let blocked = |how: &str| Port::Blocked(how.to_owned());
        match line.split(' ').next() {
            Some("0") => Port::Open,
            // SIGTERM from busybox' timeout, or the status of another one.
            Some("143" | "124") => {
                blocked("there is no answer: a firewall drops the packets, or the server is off")
            }
            _ if line.contains("refused") && line.contains("icmp=yes") => {
                blocked("a firewall rejects the connection")
            }
            _ if line.contains("refused") => Port::Refused,
            _ if ["No route to host", "Host is unreachable"].iter().any(|error| line.contains(error)) => {
                blocked("no route to host: a firewall rejects the connection, or no machine has the address")
            }
            _ if line.contains("unreachable") => blocked("there is no route to its network"),
            _ if ["not permitted", "Permission denied"].iter().any(|error| line.contains(error)) => {
                blocked("a firewall rejects the connection")
            }
            _ if line.contains("bad address") => Port::Unresolved,
            _ => Port::Unknown(format!("the attempt to connect ended with: {line}")),
        }
    }
}
