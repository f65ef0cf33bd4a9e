//! Replaces certificate files while a server and its clients run, over real sockets.

// Helpers of tests may panic too; clippy only knows the tests themselves.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use rcgen::CertificateParams;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, SignatureScheme};
use tempfile::TempDir;
use testkit::{Authority, Issued};
use tls::{ClientCertificates, Files, OwnFiles, REREAD_INTERVAL, Tls, TlsError};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const NAME: &str = "server.example";
/// Limit of unauthenticated connections.
const MAX_UNAUTHENTICATED: usize = 32;
/// Timeout for anything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(20);

struct CertificateFiles {
    dir: TempDir,
    issuer: Authority,
}

impl CertificateFiles {
    fn new() -> Self {
        let issuer = Authority::new().unwrap();
        let certificates = Self { dir: tempfile::tempdir().unwrap(), issuer };
        fs::write(certificates.files().ca, certificates.issuer.pem()).unwrap();
        certificates.reissue();
        certificates
    }

    fn files(&self) -> Files {
        let file = |name: &str| self.dir.path().join(name);
        Files { ca: file("ca.pem"), own: Some(OwnFiles { cert: file("cert.pem"), key: file("key.pem") }) }
    }

    /// Replaces the certificate and returns the new one.
    fn reissue(&self) -> CertificateDer<'static> {
        let OwnFiles { cert, key } = self.files().own.unwrap();
        let Issued { certificate, key: new_key } = self.issuer.issue(&[NAME], None).unwrap();
        fs::write(cert, certificate.pem()).unwrap();
        fs::write(key, new_key.serialize_pem()).unwrap();
        certificate.der().clone()
    }
}

/// Serves until the test ends, and accepts every client that passes the handshake.
async fn serve(tls: &Tls, callers: ClientCertificates) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut incoming = Box::pin(tls.incoming(listener, callers, MAX_UNAUTHENTICATED).unwrap());
    tokio::spawn(async move {
        while let Some(stream) = incoming.next().await {
            // Like a real server: waits for requests and drops a failed connection.
            tokio::spawn(async move { stream.unwrap().read_u8().await });
        }
    });
    address
}

/// Records whether the server requested a client certificate; presents none.
#[derive(Debug, Default)]
struct CertificateRequest(AtomicBool);

impl ResolvesClientCert for CertificateRequest {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.store(true, Ordering::Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Connects without a certificate and offers `protocols`.
async fn connect(
    address: SocketAddr,
    ca: &Path,
    protocols: &[&str],
    asked: Arc<CertificateRequest>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let provider = tls::provider();
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_client_cert_resolver(asked);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    let connect = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from(NAME).unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    };
    tokio::time::timeout(TIMEOUT, connect).await.unwrap()
}

/// The certificate that the server presents.
async fn server_certificate(address: SocketAddr, ca: &Path) -> CertificateDer<'static> {
    let stream = connect(address, ca, &[], Arc::default()).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].clone()
}

#[tokio::test]
async fn new_connections_use_the_new_certificate_and_an_invalid_one_is_ignored() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(certificates.files()).unwrap();
    let address = serve(&tls, ClientCertificates::Optional).await;
    let ca = certificates.files().ca;
    let first = server_certificate(address, &ca).await;
    assert!(!tls.reread().unwrap(), "nothing has changed");

    let second = certificates.reissue();
    assert!(tls.reread().unwrap());
    assert_eq!(server_certificate(address, &ca).await, second);
    assert_ne!(first, second);

    fs::write(certificates.files().own.unwrap().cert, "-----BEGIN CERTIFICATE-----\nhalf").unwrap();
    let error = tls.reread().unwrap_err();
    assert!(matches!(&error, TlsError::Content { path, .. } if path.ends_with("cert.pem")), "{error}");
    assert_eq!(server_certificate(address, &ca).await, second);
}

#[tokio::test(start_paused = true)]
async fn changed_files_are_read_periodically() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(certificates.files()).unwrap();
    let before = tls.expiry();
    let mut params = CertificateParams::new(vec![NAME.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2400, 1, 1);
    let Issued { certificate, key } = certificates.issuer.sign(&params).unwrap();
    let OwnFiles { cert, key: key_file } = certificates.files().own.unwrap();
    fs::write(cert, certificate.pem()).unwrap();
    fs::write(key_file, key.serialize_pem()).unwrap();
    tokio::time::sleep(REREAD_INTERVAL * 2).await;
    let after = tls.expiry();
    assert_eq!(after.own, Some(13_569_465_600));
    assert_ne!(before, after);
    assert_eq!(before.ca, after.ca);
}

#[tokio::test]
async fn an_idle_client_does_not_delay_others() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(certificates.files()).unwrap();
    let address = serve(&tls, ClientCertificates::Optional).await;
    let mut idle = TcpStream::connect(address).await.unwrap();
    server_certificate(address, &certificates.files().ca).await;
    assert!(!is_closed(&mut idle).await, "served only after the idle client's handshake has timed out");
}

#[tokio::test]
async fn many_idle_clients_do_not_lock_out_others() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(certificates.files()).unwrap();
    let address = serve(&tls, ClientCertificates::Optional).await;
    let mut idle = Vec::new();
    for _ in 0..MAX_UNAUTHENTICATED * 4 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    // A client without a certificate counts as unauthenticated after its handshake too.
    for _ in 0..MAX_UNAUTHENTICATED {
        connect(address, &certificates.files().ca, &["h2"], Arc::default()).await.unwrap();
    }
    let mut newest = TcpStream::connect(address).await.unwrap();
    let mut client = own_connection(&certificates, address).await.unwrap();
    assert!(!is_closed(&mut newest).await, "served only after the idle clients' handshakes have timed out");
    assert!(is_closed(&mut idle.swap_remove(0)).await, "the oldest idle connection is still open");
    for _ in 0..MAX_UNAUTHENTICATED * 4 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    assert!(!is_closed(&mut client).await, "an authenticated connection was closed in favour of idle ones");
}

#[tokio::test]
async fn a_connection_is_closed_when_its_certificate_is_no_longer_accepted() {
    let (certificates, other) = (CertificateFiles::new(), CertificateFiles::new());
    let tls = Tls::follow(certificates.files()).unwrap();
    let address = serve(&tls, ClientCertificates::Required).await;
    let mut client = own_connection(&certificates, address).await.unwrap();

    let ca = certificates.files().ca;
    fs::write(&ca, certificates.issuer.pem() + &other.issuer.pem()).unwrap();
    assert!(tls.reread().unwrap());
    assert!(!is_closed(&mut client).await, "its CA is still trusted");
    fs::write(&ca, other.issuer.pem()).unwrap();
    assert!(tls.reread().unwrap());
    assert!(is_closed(&mut client).await, "its CA is no longer trusted");
}

/// Connects with a client certificate of the issuer.
async fn own_connection(
    certificates: &CertificateFiles,
    address: SocketAddr,
) -> std::io::Result<TlsStream<TcpStream>> {
    let OwnFiles { cert, key } = certificates.files().own.unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificates.issuer.certificate().der().clone()).unwrap();
    let provider = tls::provider();
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let chain = vec![CertificateDer::from_pem_file(cert).unwrap()];
    let config = builder.with_root_certificates(roots);
    let config = config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    let connecting =
        TlsConnector::from(Arc::new(config)).connect(ServerName::try_from(NAME).unwrap(), stream);
    tokio::time::timeout(TIMEOUT, connecting).await.unwrap()
}

/// Whether the server closes the connection within 500 ms. It never sends data on it.
async fn is_closed(connection: &mut (impl AsyncRead + Unpin)) -> bool {
    tokio::time::timeout(Duration::from_millis(500), connection.read_u8()).await.is_ok()
}

#[tokio::test]
async fn only_a_server_needs_a_certificate() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(Files { own: None, ..certificates.files() }).unwrap();
    assert_eq!(tls.expiry().own, None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    std::assert_matches!(
        tls.incoming(listener, ClientCertificates::Optional, MAX_UNAUTHENTICATED).err(),
        Some(TlsError::NoServer)
    );
}

#[tokio::test]
async fn webhooks_use_http_1_and_request_no_client_certificate() {
    let certificates = CertificateFiles::new();
    let tls = Tls::follow(certificates.files()).unwrap();
    let ca = certificates.files().ca;
    for (callers, protocol, other, is_asked) in [
        (ClientCertificates::NotRequested, "http/1.1", "h2", false),
        (ClientCertificates::Optional, "h2", "http/1.1", true),
    ] {
        let address = serve(&tls, callers).await;
        let asked = Arc::new(CertificateRequest::default());
        let stream = connect(address, &ca, &[protocol, other], asked.clone()).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
        assert_eq!(asked.0.load(Ordering::Relaxed), is_asked, "{callers:?}");
        assert!(connect(address, &ca, &[other], asked).await.is_err(), "{callers:?} accepts {other}");
    }
}
