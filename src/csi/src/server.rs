//! Serves CSI on a unix socket.
//!
//! When [`CsiServer::serve`] is stopped, it accepts no new requests, gives running ones [`DRAIN_TIMEOUT_MS`]
//! to end, and removes the socket's file.

use std::time::Duration;

use proto::csi::v1::controller_server::{Controller, ControllerServer};
use proto::csi::v1::group_controller_server::{GroupController, GroupControllerServer};
use proto::csi::v1::identity_server::IdentityServer;
use proto::csi::v1::node_server::{Node, NodeServer};
use proto::csi::v1::snapshot_metadata_server::{SnapshotMetadata, SnapshotMetadataServer};
use thiserror::Error;
use tokio::time::sleep;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::identity::PluginIdentity;
use crate::requests::{MAX_REQUESTS_IN_FLIGHT, Requests};
use crate::socket::Socket;

/// The largest request. The specification limits strings to 128 bytes and maps to 4 KiB. A list of empty messages
/// takes about 45 times its size in memory.
pub const MAX_MESSAGE_BYTES: usize = 256 << 10;
const MAX_STREAMS_PER_CONNECTION: u32 = 256;
/// For running requests after the stop. After it they are dropped, and their callers retry.
const DRAIN_TIMEOUT_MS: u64 = 5_000;

#[derive(Debug, Error)]
#[error("cannot serve CSI on the socket: {0}")]
pub struct ServeError(#[from] tonic::transport::Error);

#[derive(Debug, Clone)]
pub struct CsiServer {
    routes: Routes,
}

impl Default for CsiServer {
    fn default() -> Self {
        Self::new()
    }
}

impl CsiServer {
    /// A server with only the Identity service, for volumes that are reachable from every node.
    pub fn new() -> Self {
        Self::with_identity(PluginIdentity::default())
    }

    /// A server with only the Identity service.
    pub fn with_identity(identity: PluginIdentity) -> Self {
        let identity = IdentityServer::new(identity).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { routes: Routes::new(identity) }
    }

    pub fn controller(self, service: impl Controller) -> Self {
        let service = ControllerServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { routes: self.routes.add_service(service) }
    }

    pub fn group_controller(self, service: impl GroupController) -> Self {
        let service = GroupControllerServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { routes: self.routes.add_service(service) }
    }

    pub fn snapshot_metadata(self, service: impl SnapshotMetadata) -> Self {
        let service = SnapshotMetadataServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { routes: self.routes.add_service(service) }
    }

    pub fn node(self, service: impl Node) -> Self {
        let service = NodeServer::new(service).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Self { routes: self.routes.add_service(service) }
    }

    /// Serves `socket` until `stop` is cancelled, then removes it.
    pub async fn serve(self, socket: Socket, stop: CancellationToken) -> Result<(), ServeError> {
        let Socket { listener, file } = socket;
        let path = file.path().display().to_string();
        tracing::info!(path, "serving CSI");
        let requests = Requests::new(self.routes.prepare(), MAX_REQUESTS_IN_FLIGHT);
        let serving = Server::builder()
            .max_concurrent_streams(MAX_STREAMS_PER_CONNECTION)
            .serve_with_incoming_shutdown(
                requests,
                UnixListenerStream::new(listener),
                stop.clone().cancelled_owned(),
            );
        let drain_timeout = async {
            stop.cancelled().await;
            sleep(Duration::from_millis(DRAIN_TIMEOUT_MS)).await;
        };
        tokio::select! {
            ended = serving => ended?,
            () = drain_timeout => tracing::warn!(path, "stopped with running requests; callers will retry"),
        }
        Ok(())
    }
}
