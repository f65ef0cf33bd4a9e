//! The file that one server of a pair writes for the other. It has the link's secret.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use storage_server::PublicKey;
use storage_server::pair::PairFiles;
use types::Side;

use crate::setup::kept_settings::shared_in_pair;
use crate::setup::values::{Login, parse_address};

/// As the server that joins sees the pair.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::setup) struct Invitation {
    pub(in crate::setup) id: u32,
    pub(in crate::setup) side: Side,
    pub(in crate::setup) file_system: String,
    pub(in crate::setup) link: SocketAddr,
    pub(in crate::setup) peer: SocketAddr,
    pub(in crate::setup) floating_address: Ipv4Addr,
    pub(in crate::setup) secret: String,
    pub(in crate::setup) disk_bytes: u64,
    pub(in crate::setup) sector_bytes: u32,
    pub(in crate::setup) nvme_port: u16,
    /// Whether the kernel has DH-HMAC-CHAP.
    pub(in crate::setup) can_authenticate: bool,
    /// Left out otherwise, so that an older release can read the file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::setup) is_encrypted: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::setup) require_authentication: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::setup) only_nodes: bool,
    /// How the controllers reach the server that invites.
    pub(in crate::setup) address: String,
    pub(in crate::setup) ssh_port: u16,
    pub(in crate::setup) user: String,
    pub(in crate::setup) host_keys: Vec<String>,
    /// Those of [`shared_in_pair`].
    #[serde(default, skip_serializing_if = "toml::Table::is_empty")]
    pub(in crate::setup) settings: toml::Table,
}

impl Invitation {
    /// An error never quotes the file.
    pub(in crate::setup) fn read(path: &Path) -> Result<(Self, Login)> {
        let read = || {
            let text = if path == Path::new("-") {
                text::read_text_from(std::io::stdin())
            } else {
                text::read_text(path)
            };
            let mut invitation: Self = toml::from_str(&text?).map_err(|_| {
                anyhow!("not an invitation, or cut off; copy the file that `setup --pair-with` has named")
            })?;
            ensure!(PairFiles::is_secret(&invitation.secret), "secret: is damaged; copy the file again");
            // The other server has written it, and it becomes part of the Helm values.
            ensure!(
                parse_address(&invitation.address).is_ok(),
                "address: is not that of a server; copy the file again"
            );
            let settings = crate::parse(&invitation.settings.to_string());
            invitation.settings = shared_in_pair(
                &settings.map_err(|_| anyhow!("settings: are invalid, or of a newer release"))?,
            )?;
            let keys = invitation.host_keys.iter().map(|key| PublicKey::parse(key));
            let host_keys = keys.collect::<Result<_, _>>().map_err(|error| anyhow!("host_keys: {error}"))?;
            let login =
                Login { address: invitation.address.clone(), ssh_port: invitation.ssh_port, host_keys };
            Ok((invitation, login))
        };
        read().map_err(|error: anyhow::Error| anyhow!("--join {}: {error:#}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_with(address: &str) -> Result<String> {
        let link = SocketAddr::from(([192, 0, 2, 2], 7789));
        let invitation = Invitation {
            id: 0,
            side: Side::Second,
            file_system: String::new(),
            link,
            peer: link,
            floating_address: Ipv4Addr::new(192, 0, 2, 4),
            secret: "0".repeat(48),
            disk_bytes: 1 << 30,
            sector_bytes: 512,
            nvme_port: 4420,
            can_authenticate: true,
            is_encrypted: false,
            require_authentication: false,
            only_nodes: false,
            address: address.to_owned(),
            ssh_port: 22,
            user: "rds-csi".to_owned(),
            host_keys: Vec::new(),
            settings: toml::Table::new(),
        };
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), toml::to_string(&invitation)?)?;
        Ok(Invitation::read(file.path())?.1.address)
    }

    #[test]
    fn an_invitations_address_cannot_add_helm_values() {
        for address in ["192.0.2.2", "2001:db8::2", "server.example"] {
            assert_eq!(read_with(address).unwrap(), address);
        }
        for address in ["", "a\", \"b", "a\"]\nimage: {repository: other}\n#"] {
            let error = read_with(address).unwrap_err().to_string();
            assert!(error.contains("address: ") && !error.contains("repository"), "{error}");
        }
    }
}
