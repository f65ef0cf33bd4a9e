//! A small HTTP/1.1 client for `dev`, `bench` and tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Limit for a response body: several times the size of a controller's metrics or of a list from an API
/// server.
const MAX_BODY_BYTES: usize = 16 << 20;

/// Limit for connecting, and for each response. Generous, because the machine may be busy.
const TIMEOUT_S: u64 = 30;

/// An open connection, which can be used for several requests.
#[derive(Debug)]
pub struct Connection {
    requests: SendRequest<Full<Bytes>>,
    address: String,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: Bytes,
}

impl Answer {
    /// The body as text, with invalid UTF-8 replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

impl Connection {
    /// Connects to `host:port` without TLS.
    pub async fn open(address: &str) -> anyhow::Result<Self> {
        with_timeout(async { Self::start(connect(address).await?, address).await }).await
    }

    /// Connects to `host:port` over TLS. The server's certificate has to be signed by `authority`, a PEM
    /// file, and valid for `name`, which may be an IP address.
    pub async fn open_with_tls(address: &str, authority: &Path, name: &str) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        let cannot_read = || format!("cannot read {}", authority.display());
        let certificate = CertificateDer::from_pem_file(authority).with_context(cannot_read)?;
        roots.add(certificate).with_context(cannot_read)?;
        let provider = tls::provider();
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from(name.to_owned())?;
        let tls = TlsConnector::from(Arc::new(config));
        with_timeout(async {
            let stream = tls.connect(name, connect(address).await?).await;
            Self::start(stream.with_context(|| format!("TLS handshake with {address} failed"))?, address)
                .await
        })
        .await
    }

    async fn start<Stream>(stream: Stream, address: &str) -> anyhow::Result<Self>
    where
        Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (requests, connection) = handshake(TokioIo::new(stream)).await?;
        // The task ends with the connection. Its errors are also returned to the requests.
        tokio::spawn(connection);
        Ok(Self { requests, address: address.to_owned() })
    }

    /// Sends a request with these headers and waits for the complete response.
    pub async fn ask(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Vec<u8>,
    ) -> anyhow::Result<Answer> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::from(body))?;
        let answer = with_timeout(async {
            self.requests.ready().await?;
            let (head, body) = self.requests.send_request(request).await?.into_parts();
            let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
            let body = body.map_err(|error| anyhow!(error)).context("cannot read the response")?.to_bytes();
            Ok(Answer { status: head.status.as_u16(), body })
        });
        answer.await.with_context(|| format!("{method} {path} at {}", self.address))
    }

    pub async fn post(&mut self, path: &str, json: &[u8]) -> anyhow::Result<Answer> {
        self.ask("POST", path, &[("content-type", "application/json")], json.to_vec()).await
    }
}

async fn connect(address: &str) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address).await.with_context(|| format!("cannot reach {address}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn with_timeout<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(Duration::from_secs(TIMEOUT_S), work)
        .await
        .with_context(|| format!("no response within {TIMEOUT_S} s"))?
}

/// Sends one GET request to `host:port`, without TLS.
pub async fn get(address: &str, path: &str) -> anyhow::Result<Answer> {
    Connection::open(address).await?.ask("GET", path, &[], Vec::new()).await
}
