//! A client of another replica.

use proto::peer::v1::peer_client::PeerClient;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceExt};

use crate::host::{Host, ReplicaTypes};
use crate::transport::codec::MAX_MESSAGE_BYTES;

pub(crate) type Client<C> = PeerClient<<<C as ReplicaTypes>::Host as Host<C>>::Channel>;

/// A connection to another replica's gRPC server, from any host.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

pub(crate) fn boxed<S>(channel: S) -> Channel
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + Sync + 'static,
    S::Error: Into<BoxError>,
    S::Future: Send + 'static,
{
    Channel::new(channel.map_err(|error| Status::from_error(error.into())))
}

pub(crate) fn client<C: ReplicaTypes>(
    host: &C::Host,
    name: &str,
    address: &str,
) -> Result<Client<C>, String> {
    Ok(PeerClient::new(host.channel(name, address)?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}
