//! The client for the API server.

use std::time::Duration;

use kube::{Client, Config};
use thiserror::Error;

use crate::watch::WATCH_TIMEOUT_SECONDS;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than any watch, which the API server ends itself.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS as u64 + 15);

#[derive(Debug, Error)]
pub enum ConnectError {
    /// The process does not run in a pod with a ServiceAccount.
    #[error("cannot find the API server and the ServiceAccount of this pod")]
    NotInCluster(#[source] kube::config::InClusterError),
    #[error("the URL of the API server is invalid: {0}")]
    Url(String),
    /// For example because the certificate authority cannot be read.
    #[error("cannot create a client for the API server")]
    Client(#[source] kube::Error),
}

/// A client for the API server of this pod's cluster, with the pod's ServiceAccount. It does not connect yet,
/// and must be created inside an async runtime.
pub fn connect() -> Result<Client, ConnectError> {
    client(Config::incluster().map_err(ConnectError::NotInCluster)?)
}

/// A client without credentials, for simulated API servers.
pub fn connect_anonymously(api_server: &str) -> Result<Client, ConnectError> {
    match api_server.parse() {
        Ok(url) => client(Config::new(url)),
        Err(error) => Err(ConnectError::Url(error.to_string())),
    }
}

fn client(mut config: Config) -> Result<Client, ConnectError> {
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    // Otherwise the read timeout would include the time that a pooled connection was idle.
    config.reset_reader_on_write = true;
    // The callers retry, and must see at once that the API server is unavailable.
    config.default_retry = false;
    Client::try_from(config).map_err(ConnectError::Client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_supports_tls_with_the_ring_provider() {
        assert!(connect_anonymously("https://127.0.0.1:1").is_ok());
        assert!(matches!(connect_anonymously("no url"), Err(ConnectError::Url(_))));
    }
}
