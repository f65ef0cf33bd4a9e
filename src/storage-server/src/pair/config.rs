//! The table `[pair]` of a server's settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use state_machine::Side;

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
}

impl PairConfig {
    pub fn default_resync() -> u32 {
        200
    }

    /// Each invalid value, with the name of its setting.
    pub fn mistakes(&self) -> Vec<String> {
        let Self { link, peer, floating_address: floating, interface, .. } = self;
        let is_usable = |end: &SocketAddr| !end.ip().is_unspecified() && end.port() != 0;
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let rules = [
            (self.disk.is_absolute(), "disk: must be an absolute path".to_owned()),
            (uuid::Uuid::try_parse(&self.file_system).is_ok(), "file_system: must be a UUID".to_owned()),
            (is_usable(link), "link: needs an address of this machine, and a port".to_owned()),
            (
                is_usable(peer) && peer.ip() != link.ip() && peer.is_ipv4() == link.is_ipv4(),
                "peer: needs another machine's address of the same IP version as `link`, and a port"
                    .to_owned(),
            ),
            (
                !(floating.is_unspecified() || floating.is_loopback() || floating.is_multicast())
                    && [link, peer].iter().all(|end| end.ip() != *floating),
                "floating_address: must be a host's address, and not that of `link` or `peer`".to_owned(),
            ),
            (
                interface.starts_with(|c: char| c.is_ascii_alphanumeric()) && interface.chars().all(is_name),
                "interface: must be the name of a network interface".to_owned(),
            ),
            (
                (1..=MAX_RESYNC_MIB_PER_SECOND).contains(&self.resync_mib_per_second),
                format!("resync_mib_per_second: must be 1 to {MAX_RESYNC_MIB_PER_SECOND}"),
            ),
        ];
        rules.into_iter().filter(|(holds, _)| !holds).map(|(_, mistake)| format!("pair.{mistake}")).collect()
    }
}
