//! The table `[pair]` of a server's settings.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use types::Side;

/// What the link's buffers allow.
const MAX_RESYNC_MIB_PER_SECOND: u32 = 800;

/// Makes this machine one server of a mirrored pair. `setup` writes the table. A change needs a restart of the unit rds-csi-pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PairConfig {
    /// A random number that both servers of the pair have.
    pub id: u32,
    /// `first` or `second`: the ledger's name for this server. It says nothing about its role, and must never change.
    #[schemars(with = "String")]
    pub side: Side,
    /// The disk with this server's copy.
    pub disk: PathBuf,
    /// The UUID of the pool's file system. A disk with another one is never written to.
    pub file_system: String,
    /// This server's address and port for the mirror link.
    pub link: SocketAddr,
    /// Those of the other server.
    pub peer: SocketAddr,
    /// The address for nodes and controllers, which the primary has.
    pub floating_address: Ipv4Addr,
    /// The network interface for the floating address.
    pub interface: String,
    /// The highest speed of a resynchronization or a verification, in MiB/s.
    #[serde(default = "PairConfig::default_resync")]
    pub resync_mib_per_second: u32,
    /// The primary verifies the copies when neither server has done so for this many days. 0 turns that off.
    #[serde(default = "PairConfig::default_verify")]
    pub verify_every_days: u16,
}

/// Whether a machine can have this address as its own.
pub fn is_of_one_host(address: IpAddr) -> bool {
    let address = address.to_canonical();
    !(address.is_unspecified() || address.is_multicast() || address == Ipv4Addr::BROADCAST)
}

impl PairConfig {
    pub fn default_resync() -> u32 {
        200
    }

    pub fn default_verify() -> u16 {
        30
    }

    /// Each invalid value, with the name of its setting.
    pub fn mistakes(&self) -> Vec<String> {
        let Self { link, peer, floating_address: floating, interface, .. } = self;
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let rules = [
            (self.disk.is_absolute(), "disk: must be an absolute path".to_owned()),
            (uuid::Uuid::try_parse(&self.file_system).is_ok(), "file_system: must be a UUID".to_owned()),
            (link.port() != 0, "link: the port must not be 0".to_owned()),
            (peer.port() != 0, "peer: the port must not be 0".to_owned()),
            (
                interface.starts_with(|c: char| c.is_ascii_alphanumeric()) && interface.chars().all(is_name),
                "interface: must be the name of a network interface".to_owned(),
            ),
            (
                (1..=MAX_RESYNC_MIB_PER_SECOND).contains(&self.resync_mib_per_second),
                format!("resync_mib_per_second: must be 1 to {MAX_RESYNC_MIB_PER_SECOND}"),
            ),
        ];
        let own = rules.into_iter().filter(|(holds, _)| !holds).map(|(_, mistake)| format!("pair.{mistake}"));
        let names = ["pair.link", "pair.peer", "pair.floating_address"];
        own.chain(Self::mistakes_in_addresses(link.ip(), peer.ip(), *floating, names)).collect()
    }

    /// `names` are the settings or flags that gave the three addresses.
    pub fn mistakes_in_addresses(
        link: IpAddr,
        peer: IpAddr,
        floating: Ipv4Addr,
        names: [&str; 3],
    ) -> Vec<String> {
        let ([of_link, of_peer, of_floating], floating) = (names, IpAddr::from(floating));
        let rules = [
            (is_of_one_host(link), format!("{of_link}: needs an address of this machine")),
            (
                is_of_one_host(peer) && peer != link && peer.is_ipv4() == link.is_ipv4(),
                format!(
                    "{of_peer}: needs another machine's address of the same IP version as this one's, {link}"
                ),
            ),
            (
                is_of_one_host(floating) && !floating.is_loopback() && ![link, peer].contains(&floating),
                format!("{of_floating}: must be a host's address, and not that of either server"),
            ),
        ];
        rules.into_iter().filter(|(holds, _)| !holds).map(|(_, mistake)| mistake).collect()
    }
}
