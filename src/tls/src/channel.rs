//! TLS clients: each new connection of a channel uses the current certificates.

use std::io;

use hyper_util::rt::TokioIo;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, Service, service_fn};

use crate::connection::Connection;
use crate::files::TlsError;
use crate::peer_certificates::PeerCertificate;
use crate::reload::Tls;

impl Tls {
    /// A channel to `address`, which is `host:port`. The server's certificate must have the name `server`, on
    /// whatever host it runs. The channel connects on first use and reconnects after a failure. `connector`
    /// opens the TCP connections. A connect timeout in `settings` includes the TLS handshake. Needs a Tokio
    /// runtime.
    pub fn channel<Connector>(
        &self,
        server: &'static str,
        address: &str,
        connector: Connector,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, TlsError>
    where
        Connector: Service<Uri, Response = TokioIo<TcpStream>, Error: Into<BoxError>, Future: Send>
            + Clone
            + Send
            + 'static,
    {
        let invalid_address = |problem: String| TlsError::Address { address: address.to_owned(), problem };
        let server = ServerName::try_from(server);
        let server = server.map_err(|error: InvalidDnsNameError| invalid_address(error.to_string()))?;
        // TLS is done by the connector: tonic's own TLS for an https URI would never use changed files.
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|error| invalid_address(error.to_string()))?;
        let tls = self.clone();
        let connect = service_fn(move |uri: Uri| {
            let (tls, mut tcp, server) = (tls.clone(), connector.clone(), server.clone());
            async move {
                let tcp = Connection::new(tcp.call(uri).await.map_err(Into::into)?.into_inner());
                let handle = tcp.handle().clone();
                let configs = tls.configs();
                let connector = TlsConnector::from(configs.client.clone());
                let stream = connector.connect(server.clone(), tcp).await.map_err(with_tls_prefix)?;
                let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
                tls.track(PeerCertificate::new(&handle, chain, Some(server)), configs);
                Ok::<_, BoxError>(TokioIo::new(stream))
            }
        });
        Ok(settings(endpoint).connect_with_connector_lazy(connect))
    }
}

/// Marks an error as a TLS error: "connection reset" alone would look like a network problem.
fn with_tls_prefix(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("TLS: {error}"))
}
