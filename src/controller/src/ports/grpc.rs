//! The port that peers, nodes and operators share. The caller's certificate or token determines its role.
//!
//! ClientCertificates without a certificate are served by a separate server with lower limits. Until the token of such a
//! caller is accepted, only the headers of its requests are read, and HTTP/2 windows bound the unread data.

use std::io;
use std::pin::pin;

use futures::{Stream, StreamExt};
use tls::{ClientCertificates, Connection, Tls, TlsError};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::config::{LimitsConfig, count};

/// HTTP/2 window of a connection, and of a request, without a certificate. HTTP/2 allows no smaller one for a
/// connection.
const WINDOW_BYTES: u32 = 65_535;

type TlsConnection = tokio_rustls::server::TlsStream<Connection>;

pub(crate) struct Port {
    pub(crate) tls: Tls,
    /// Whether callers without a certificate may connect. Only the services for nodes accept them.
    pub(crate) tokens_accepted: bool,
    pub(crate) limits: LimitsConfig,
    pub(crate) routes: Routes,
}

impl Port {
    /// Serves until `stop`, then waits for open connections to end.
    pub(crate) fn serve(
        self,
        listener: TcpListener,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = Result<(), tonic::transport::Error>> + use<>, TlsError> {
        let Self { tls, tokens_accepted, limits, routes } = self;
        let callers =
            if tokens_accepted { ClientCertificates::Optional } else { ClientCertificates::Required };
        let incoming = tls.incoming(listener, callers, count(limits.unknown_callers))?;
        let (certified, with_certificate) = mpsc::channel(1);
        let (uncertified, without_certificate) = mpsc::channel(1);
        let dispatching = stop.clone().run_until_cancelled_owned(dispatch(incoming, certified, uncertified));
        let of_certified = Server::builder().add_routes(routes.clone()).serve_with_incoming_shutdown(
            ReceiverStream::new(with_certificate),
            stop.clone().cancelled_owned(),
        );
        let of_uncertified = Server::builder()
            .max_concurrent_streams(limits.requests_without_certificate.get())
            .initial_connection_window_size(WINDOW_BYTES)
            .initial_stream_window_size(WINDOW_BYTES)
            .add_routes(routes)
            .serve_with_incoming_shutdown(ReceiverStream::new(without_certificate), stop.cancelled_owned());
        Ok(async move {
            let (_, served, also_served) = tokio::join!(dispatching, of_certified, of_uncertified);
            served.and(also_served)
        })
    }
}

/// Passes each connection to the server for callers with, or without, a certificate.
async fn dispatch(
    incoming: impl Stream<Item = io::Result<TlsConnection>>,
    certified: mpsc::Sender<io::Result<TlsConnection>>,
    uncertified: mpsc::Sender<io::Result<TlsConnection>>,
) {
    let mut incoming = pin!(incoming);
    while let Some(accepted) = incoming.next().await {
        let has_certificate =
            accepted.as_ref().is_ok_and(|stream| stream.get_ref().1.peer_certificates().is_some());
        let server = if has_certificate { &certified } else { &uncertified };
        if server.send(accepted).await.is_err() {
            return;
        }
    }
}
