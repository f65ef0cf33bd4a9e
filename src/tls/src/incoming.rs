//! TLS servers: each new connection uses the current certificates.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, Stream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::connection::{Connection, Handle};
use crate::files::TlsError;
use crate::peer_certificates::PeerCertificate;
use crate::reload::Tls;

/// Timeout for the TLS handshake of a client.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a connection could not be accepted, for example because there were no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Connections from one address that are not authenticated yet. Each can fill its buffers of TLS and HTTP/2. Loopback
/// addresses are exempt: a proxy in the pod, or a benchmark, has all its clients there.
const MAX_UNAUTHENTICATED_OF_ONE_ADDRESS: usize = 512;

/// Whether clients need a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients need a certificate of the configured CA.
    Required,
    /// Clients may connect without a certificate. The services decide what such a client may do.
    Optional,
    /// Clients are not asked for a certificate, and use HTTP/1.1: the API server as a client of webhooks.
    NotRequested,
}

struct Acceptor {
    tls: Tls,
    callers: ClientCertificates,
    listener: TcpListener,
    handshakes: JoinSet<io::Result<TlsStream<Connection>>>,
    unauthenticated: UnauthenticatedConnections,
}

/// Connections of clients that are not authenticated yet, oldest first.
struct UnauthenticatedConnections {
    limit: usize,
    connections: VecDeque<(IpAddr, Weak<Handle>)>,
}

impl UnauthenticatedConnections {
    /// Adds a connection. Above a limit, closes the oldest one: clients authenticate at once, so idle
    /// connections cannot lock them out.
    fn add(&mut self, address: IpAddr, connection: &Arc<Handle>) {
        if !address.to_canonical().is_loopback() {
            self.make_room(MAX_UNAUTHENTICATED_OF_ONE_ADDRESS, |from| from == address);
        }
        if self.connections.len() >= self.limit {
            self.make_room(self.limit, |_| true);
        }
        self.connections.push_back((address, Arc::downgrade(connection)));
    }

    /// Closes the oldest of the connections whose address `counts`, if there are `limit` of them.
    fn make_room(&mut self, limit: usize, counts: impl Fn(IpAddr) -> bool) {
        let is_full = |all: &Self| all.connections.iter().filter(|(from, _)| counts(*from)).count() >= limit;
        if !is_full(self) {
            return;
        }
        self.connections.retain(|(_, open)| open.upgrade().is_some_and(|open| !open.is_authenticated()));
        if is_full(self)
            && let Some(oldest) = self.connections.iter().position(|(from, _)| counts(*from))
            && let Some(oldest) = self.connections.remove(oldest).and_then(|(_, oldest)| oldest.upgrade())
        {
            oldest.close();
        }
    }
}

impl Tls {
    /// Accepts connections on `listener` after a successful TLS handshake, and drops those that fail it. The
    /// stream never ends; dropping it closes the listener.
    ///
    /// At most `max_unauthenticated` connections are open from clients that have authenticated neither with a
    /// certificate nor to a service ([`Remote::mark_authenticated`](crate::Remote::mark_authenticated)).
    pub fn incoming(
        &self,
        listener: TcpListener,
        callers: ClientCertificates,
        max_unauthenticated: usize,
    ) -> Result<impl Stream<Item = io::Result<TlsStream<Connection>>> + Send + use<>, TlsError> {
        if self.configs().servers.is_none() {
            return Err(TlsError::NoServer);
        }
        let unauthenticated =
            UnauthenticatedConnections { limit: max_unauthenticated, connections: VecDeque::new() };
        let acceptor =
            Acceptor { tls: self.clone(), callers, listener, handshakes: JoinSet::new(), unauthenticated };
        Ok(stream::unfold(
            acceptor,
            |mut acceptor| async move { Some((Ok(acceptor.next().await), acceptor)) },
        ))
    }
}

/// The address of an accepted connection's client.
pub fn client_address(stream: &TlsStream<Connection>) -> Option<IpAddr> {
    stream.get_ref().0.connect_info().address.map(|address| address.ip())
}

impl Acceptor {
    /// The next connection with a successful handshake.
    async fn next(&mut self) -> TlsStream<Connection> {
        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, address)) => self.start_handshake(stream, address.ip()),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
                Some(finished) = self.handshakes.join_next() => match finished {
                    Ok(Ok(stream)) => return stream,
                    Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
                    Err(error) => tracing::warn!(%error, "TLS handshake task failed"),
                },
            }
        }
    }

    fn start_handshake(&mut self, stream: TcpStream, address: IpAddr) {
        let configs = self.tls.configs();
        let Some(servers) = &configs.servers else { return };
        let config = match self.callers {
            ClientCertificates::Required => &servers.certificate_required,
            ClientCertificates::Optional => &servers.certificate_optional,
            ClientCertificates::NotRequested => &servers.no_certificate_request,
        };
        let acceptor = TlsAcceptor::from(config.clone());
        let (tls, asks_for_certificate) =
            (self.tls.clone(), self.callers != ClientCertificates::NotRequested);
        let connection = Connection::new(stream);
        let handle = connection.handle().clone();
        self.unauthenticated.add(address, &handle);
        self.handshakes.spawn(async move {
            connection.set_socket_options()?;
            let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(connection)).await??;
            let chain = stream.get_ref().1.peer_certificates();
            if chain.is_some() || !asks_for_certificate {
                handle.mark_authenticated();
            }
            if let Some(chain) = chain {
                tls.track(PeerCertificate::new(&handle, chain, None), configs);
            }
            Ok(stream)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_at_its_limit_loses_its_own_oldest_connection() {
        let limit = MAX_UNAUTHENTICATED_OF_ONE_ADDRESS;
        let mut all = UnauthenticatedConnections { limit: 4 * limit, connections: VecDeque::new() };
        let mut handles: Vec<Arc<Handle>> = Vec::new();
        let mut connect = |address: [u8; 4], count: usize| {
            for _ in 0..count {
                let handle = Arc::default();
                all.add(address.into(), &handle);
                handles.push(handle);
            }
            all.connections.len()
        };
        assert_eq!(connect([192, 0, 2, 1], 1), 1);
        assert_eq!(connect([192, 0, 2, 2], limit + 10), 1 + limit);
        assert_eq!(connect([127, 0, 0, 1], 2 * limit), 1 + 3 * limit);
        let is_kept = |index: usize| Arc::weak_count(&handles[index]) > 0;
        assert_eq!([0, 1, 10, 11].map(is_kept), [true, false, false, true]);
    }
}
