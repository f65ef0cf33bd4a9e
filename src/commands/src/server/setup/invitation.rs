//! The file that one server of a pair writes for the other. It has the link's secret.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use state_machine::Side;
use storage_server::PublicKey;
use storage_server::pair::PairFiles;

use super::values::Login;

/// As the server that joins sees the pair.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Invitation {
    pub(super) id: u32,
    pub(super) side: Side,
    pub(super) file_system: String,
    pub(super) link: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) floating_address: Ipv4Addr,
    pub(super) secret: String,
    pub(super) disk_bytes: u64,
    pub(super) sector_bytes: u32,
    pub(super) nvme_port: u16,
    /// Whether the kernel has DH-HMAC-CHAP.
    pub(super) can_authenticate: bool,
    /// How the controllers reach the server that invites.
    pub(super) address: String,
    pub(super) ssh_port: u16,
    pub(super) user: String,
    pub(super) host_keys: Vec<String>,
}

impl Invitation {
    /// An error never quotes the file.
    pub(super) fn read(path: &Path) -> Result<(Self, Login)> {
        let read = || {
            let text = if path == Path::new("-") {
                text::read_text_from(std::io::stdin())
            } else {
                text::read_text(path)
            };
            let invitation: Self = toml::from_str(&text?).map_err(|_| {
                anyhow!("not an invitation, or cut off; copy the file that `setup --pair-with` has named")
            })?;
            ensure!(PairFiles::is_secret(&invitation.secret), "secret: is damaged; copy the file again");
            let keys = invitation.host_keys.iter().map(|key| PublicKey::parse(key));
            let host_keys = keys.collect::<Result<_, _>>().map_err(|error| anyhow!("host_keys: {error}"))?;
            let login =
                Login { address: invitation.address.clone(), ssh_port: invitation.ssh_port, host_keys };
            Ok((invitation, login))
        };
        read().map_err(|error: anyhow::Error| anyhow!("--join {}: {error:#}", path.display()))
    }
}
