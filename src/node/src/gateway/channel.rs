//! gRPC channels to the controllers. A connection is closed when the other host stops acknowledging data, or
//! the process stops answering keep-alives.

use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use thiserror::Error;
use tls::{Files, OwnFiles, Tls, TlsError};
use tonic::transport::{Channel, Endpoint};

use crate::config::NodeConfig;

/// Time limit for a connection attempt, in ms.
const CONNECT_LIMIT_MS: u64 = 1_000;
/// How long the kernel waits for data to be acknowledged, in ms. A session sends data at least every 10 s.
const ACKNOWLEDGE_LIMIT_MS: u64 = 5_000;
/// Time between keep-alives on an idle connection, in ms. They find a process that hangs on a working host.
/// With thousands of nodes they are most of the load that sessions put on the leader.
const KEEP_ALIVE_MS: u64 = 20_000;
/// Time limit for the answer to a keep-alive, in ms.
const KEEP_ALIVE_LIMIT_MS: u64 = 5_000;

/// A channel that connects when it is first used, and reconnects after it was closed. Needs a runtime.
#[must_use]
pub fn connect_lazily(endpoint: Endpoint) -> Channel {
    with_limits(endpoint).connect_with_connector_lazy(connector())
}

#[derive(Debug, Error)]
#[error("cannot prepare TLS for the connections to the controllers: {0}")]
pub struct ChannelError(#[from] TlsError);

/// The certificates, and a channel to each controller with its address. Needs a runtime.
pub(crate) fn to_controllers(
    config: &NodeConfig,
) -> Result<(Tls, Vec<(String, proto::Channel)>), ChannelError> {
    let own = config.tls.cert.clone().zip(config.tls.key.clone()).map(|(cert, key)| OwnFiles { cert, key });
    let tls = Tls::follow(Files { ca: config.tls.ca.clone(), own })?;
    let channels = config.controllers.iter().map(|address| {
        Ok((address.clone(), tls.channel(proto::SERVER_NAME, address, connector(), with_limits)?.into()))
    });
    let channels = channels.collect::<Result<_, ChannelError>>()?;
    Ok((tls, channels))
}

fn connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    // The endpoint adds TLS.
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_tcp_user_timeout(Some(Duration::from_millis(ACKNOWLEDGE_LIMIT_MS)));
    connector
}

fn with_limits(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(Duration::from_millis(CONNECT_LIMIT_MS))
        .http2_keep_alive_interval(Duration::from_millis(KEEP_ALIVE_MS))
        .keep_alive_timeout(Duration::from_millis(KEEP_ALIVE_LIMIT_MS))
}
