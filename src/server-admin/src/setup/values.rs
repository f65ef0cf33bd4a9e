//! The Helm values for this server.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result};
use storage_server::pair::is_of_one_host;
use storage_server::{PublicKey, ServerConfig};
use types::{ApplianceName, HostAddress};

use super::login::Sshd;
use crate::instance::Instance;

/// The chart's default.
const SSH_PORT: u16 = 22;

/// Refuses what the cluster cannot connect to.
pub(super) fn parse_address(text: &str) -> Result<HostAddress, String> {
    match text.parse() {
        Ok(address) if !is_of_one_host(address) => Err("is not the address of one machine".to_owned()),
        _ => csi::parse::host_address(text, "the chart's sshPort"),
    }
}

/// Where the controllers log in.
pub(super) struct Endpoint {
    address: String,
    /// Unknown unless this program runs in an SSH session.
    port: Option<u16>,
}

impl Endpoint {
    pub(super) fn find(given: Option<&HostAddress>) -> Result<Self> {
        // The client's address and port, then the server's.
        let connection = std::env::var("SSH_CONNECTION").unwrap_or_default();
        let mut server = connection.split_whitespace().skip(2);
        let seen =
            server.next().and_then(|address| address.parse::<IpAddr>().ok()).map(|ip| ip.to_canonical());
        let seen = seen.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string());
        let address = given.map(ToString::to_string).or(seen).context(
            "--address: name this machine's address for the cluster; no SSH connection shows one (sudo hides it)",
        )?;
        Ok(Self { address, port: server.next().and_then(|port| port.parse().ok()) })
    }

    /// `None` for a DNS name.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.address.parse().ok()
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.address.parse::<Ipv6Addr>().is_ok()
    }
}

/// How the controllers reach one machine.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) address: String,
    pub(super) ssh_port: u16,
    pub(super) host_keys: Vec<PublicKey>,
}

impl Login {
    pub(super) fn new(endpoint: Endpoint, sshd: Sshd) -> Self {
        Self {
            address: endpoint.address,
            ssh_port: endpoint.port.unwrap_or(sshd.port),
            host_keys: sshd.host_keys,
        }
    }
}

pub(super) enum Servers {
    One,
    /// The floating address, and the other server.
    Pair(Ipv4Addr, Login),
    /// This run does not know the other server's login.
    HalfOfPair,
}

pub(super) struct Values {
    /// `None` for the first appliance of a cluster.
    name: Option<ApplianceName>,
    /// `None` for the chart's default.
    user: Option<String>,
    login: Login,
    servers: Servers,
    nvme_port: u16,
}

impl Values {
    pub(super) fn new(
        name: Option<ApplianceName>,
        instance: &Instance,
        login: Login,
        servers: Servers,
        config: &ServerConfig,
    ) -> Self {
        Self {
            name: name.or_else(|| instance.0.clone()),
            user: instance.0.is_some().then(|| instance.user()),
            login,
            servers,
            nvme_port: config.listen.port(),
        }
    }

    /// A step may have changed the settings.
    pub(super) fn follow(&mut self, config: &ServerConfig) {
        self.nvme_port = config.listen.port();
    }

    pub(super) fn doubt(&self, config: &ServerConfig) -> Option<String> {
        let listen = config.listen.ip();
        (!listen.is_unspecified() && listen.to_string() != self.login.address).then(|| {
            format!(
                "the nodes have to connect to {listen}, not {}: set storageIP in the values",
                self.login.address
            )
        })
    }
}

impl fmt::Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, other) = match &self.servers {
            Servers::One => (self.login.address.clone(), None),
            Servers::Pair(floating, other) => (floating.to_string(), Some(other)),
            Servers::HalfOfPair => {
                return writeln!(f, "# `setup --join` on the other server prints the pair's values.");
            }
        };
        let (heading, indent) = match &self.name {
            None => ("appliance:".to_owned(), "  "),
            // Quoted, as YAML would take `no` or `1` for something else.
            Some(name) => (format!("appliances:\n  \"{name}\":"), "    "),
        };
        writeln!(f, "{heading}\n{indent}kind: linux\n{indent}address: \"{address}\"")?;
        if let Some(other) = other {
            writeln!(
                f,
                "{indent}pair:\n{indent}  servers: [\"{}\", \"{}\"]",
                other.address, self.login.address
            )?;
        }
        if self.login.ssh_port != SSH_PORT {
            writeln!(f, "{indent}sshPort: {}", self.login.ssh_port)?;
        }
        if let Some(user) = &self.user {
            writeln!(f, "{indent}sshUser: {user}")?;
        }
        if self.nvme_port != ServerConfig::default().listen.port() {
            writeln!(f, "{indent}nvmePort: {}", self.nvme_port)?;
        }
        writeln!(f, "{indent}hostKeys: |")?;
        other
            .into_iter()
            .chain([&self.login])
            .flat_map(|login| &login.host_keys)
            .try_for_each(|key| writeln!(f, "{indent}  {key}"))
    }
}
