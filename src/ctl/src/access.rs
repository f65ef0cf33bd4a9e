//! The replicas' addresses, and the operator's certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use commands::settings;
use serde::{Deserialize, Serialize};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// A valid access file, as [`settings::read`] needs it.
const SAMPLE: &str = "endpoints = []\nca = 'ca'\ncert = 'cert'\nkey = 'key'\n";

const CONNECT_TIMEOUT_MS: u64 = 2_000;

/// The file for `ctl --config` (TOML).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessFile {
    /// Replicas as `host:port`, tried in this order.
    pub endpoints: Vec<String>,
    /// Certificate of the authority that signed the replicas' certificates.
    pub ca: PathBuf,
    /// Certificate of the operator.
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl AccessFile {
    pub fn read(path: &Path) -> Result<Self, Vec<String>> {
        let parse = |text: &str| toml::from_str(text).map_err(|error| vec![error.to_string()]);
        settings::read::<Self, _>(path, SAMPLE, parse)
    }
}

/// A checked [`AccessFile`] with the content of its certificates.
#[derive(Debug, Clone)]
pub struct Access {
    replicas: Vec<(String, Endpoint)>,
}

impl Access {
    /// Reads the certificates and checks the endpoints; the error lists every mistake.
    pub fn load(file: &AccessFile) -> Result<Self, Vec<String>> {
        let mut mistakes = Vec::new();
        let mut read = |name: &str, path: &Path| {
            text::read_pem(path).unwrap_or_else(|error| {
                mistakes.push(format!("{name}: {}: {error}", path.display()));
                Vec::new()
            })
        };
        let (ca, cert, key) = (read("ca", &file.ca), read("cert", &file.cert), read("key", &file.key));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca))
            .identity(Identity::from_pem(cert, key))
            .domain_name(proto::SERVER_NAME);
        if file.endpoints.is_empty() {
            mistakes.push("endpoints: add at least one".to_owned());
        }
        let can_connect = mistakes.is_empty();
        let mut replicas = Vec::new();
        for address in &file.endpoints {
            match endpoint(address, can_connect.then_some(&tls)) {
                Ok(endpoint) => replicas.push((address.clone(), endpoint)),
                Err(mistake) => mistakes.push(mistake),
            }
        }
        if mistakes.is_empty() { Ok(Self { replicas }) } else { Err(mistakes) }
    }

    /// A channel to each replica, which connects at its first request.
    pub fn channels(&self) -> impl ExactSizeIterator<Item = (&str, Channel)> {
        self.replicas.iter().map(|(address, endpoint)| (address.as_str(), endpoint.connect_lazy()))
    }
}

pub(super) fn host_and_port(address: &str) -> Result<String, String> {
    let has_port = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0));
    if has_port { Ok(address.to_owned()) } else { Err(format!("{address:?} is not host:port")) }
}

fn endpoint(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Endpoint, String> {
    host_and_port(address).map_err(|mistake| format!("endpoints: {mistake}"))?;
    let endpoint = Endpoint::from_shared(format!("https://{address}"))
        .map_err(|_| format!("endpoints: {address:?} is not host:port"))?
        .connect_timeout(Duration::from_millis(CONNECT_TIMEOUT_MS))
        .tcp_nodelay(true);
    match tls {
        None => Ok(endpoint),
        Some(tls) => endpoint
            .tls_config(tls.clone())
            .map_err(|error| format!("--ca, --cert or --key is invalid: {:#}", anyhow::Error::from(error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mistake_is_reported() {
        let nowhere = PathBuf::from("/nonexistent/file.pem");
        let file = AccessFile {
            endpoints: vec![
                "127.0.0.1:1".to_owned(),
                "no-port".to_owned(),
                "h:0".to_owned(),
                ":5".to_owned(),
            ],
            ca: nowhere.clone(),
            cert: nowhere.clone(),
            key: nowhere,
        };
        let mistakes = Access::load(&file).unwrap_err();
        assert_eq!(mistakes.len(), 6, "{mistakes:?}");
    }
}
