//! Builds the rustls configuration from PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{ClientConfig, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ServerConfig, WebPkiClientVerifier};
use rustls::{ConfigBuilder, ConfigSide, RootCertStore, WantsVerifier, WantsVersions};
use thiserror::Error;
use x509_parser::parse_x509_certificate;

use crate::own_certificate::OwnCertificate;

/// The application protocol of gRPC.
const ALPN: &[u8] = b"h2";
/// The application protocol of webhooks: the API server offers no other.
const WEBHOOK_ALPN: &[u8] = b"http/1.1";

/// The certificate files, in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// The trusted CA certificates; several during a change of the CA.
    pub ca: PathBuf,
    /// This program's certificate. Optional for clients.
    pub own: Option<OwnFiles>,
}

/// A certificate and its private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnFiles {
    /// The certificate, followed by intermediate ones.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Why certificate files cannot be used.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {problem}; the file must contain {wanted} in PEM format", path.display())]
    Content {
        path: PathBuf,
        problem: String,
        /// The expected content.
        wanted: &'static str,
    },
    /// Certificate and key do not match, or TLS does not support them.
    #[error("{} and its key cannot be used: {source}", cert.display())]
    Own { cert: PathBuf, source: rustls::Error },
    #[error("{}: its key type is not supported: use ECDSA with P-256 or P-384, Ed25519 or RSA", path.display())]
    Key { path: PathBuf },
    /// The CA certificates cannot be used to verify certificates.
    #[error("{} cannot be used to verify certificates: {problem}", path.display())]
    Authorities { path: PathBuf, problem: String },
    #[error("a server needs a certificate of its own")]
    NoServer,
    #[error("{address} is not host:port: {problem}")]
    Address { address: String, problem: String },
}

#[derive(PartialEq, Eq)]
pub(crate) struct Content {
    ca: Vec<u8>,
    own: Option<(Vec<u8>, Vec<u8>)>,
}

impl Content {
    pub(crate) fn read(files: &Files) -> Result<Self, TlsError> {
        let own = files.own.as_ref();
        Ok(Self {
            ca: read(&files.ca)?,
            own: own.map(|own| Ok::<_, TlsError>((read(&own.cert)?, read(&own.key)?))).transpose()?,
        })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    text::read_pem(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

/// The TLS configuration for new connections.
pub(crate) struct Configs {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) servers: Option<Servers>,
    /// When the last CA certificate expires, in seconds since 1970.
    pub(crate) ca_not_after: i64,
    /// This program's certificate.
    pub(crate) own: Option<OwnCertificate>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
}

/// Server configurations for the variants of [`crate::ClientCertificates`].
pub(crate) struct Servers {
    pub(crate) certificate_required: Arc<ServerConfig>,
    pub(crate) certificate_optional: Arc<ServerConfig>,
    pub(crate) no_certificate_request: Arc<ServerConfig>,
}

impl Configs {
    pub(crate) fn build(files: &Files, content: &Content) -> Result<Self, TlsError> {
        let authorities = certificates(&files.ca, &content.ca)?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            let added = roots.add(authority.clone());
            added.map_err(|error| invalid_certificate(&files.ca, error.to_string()))?;
        }
        let ends = authorities.iter().map(|authority| not_after(&files.ca, authority));
        let ca_not_after = ends.collect::<Result<Vec<_>, _>>()?.into_iter().max().unwrap_or_default();
        let roots = Arc::new(roots);
        let unusable_ca = |error: rustls::client::VerifierBuilderError| TlsError::Authorities {
            path: files.ca.clone(),
            problem: error.to_string(),
        };
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
        let client_verifier = client_verifier.build().map_err(unusable_ca)?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider());
        let server_verifier = server_verifier.build().map_err(unusable_ca)?;
        let client = versions(ClientConfig::builder_with_provider(provider()))?;
        let client = client.with_webpki_verifier(server_verifier.clone());
        let Some((own, (cert, key))) = files.own.as_ref().zip(content.own.as_ref()) else {
            let client = with_http2(client.with_no_client_auth());
            return Ok(Self {
                client,
                servers: None,
                ca_not_after,
                own: None,
                client_verifier,
                server_verifier,
            });
        };
        let chain = certificates(&own.cert, cert)?;
        let unusable_own = |source| TlsError::Own { cert: own.cert.clone(), source };
        let leaf = chain.first().map(|leaf| OwnCertificate::read(&own.cert, leaf)).transpose()?;
        let key = private_key(&own.key, key)?;
        let client = client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(unusable_own)?;
        let optional_clients = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let optional_clients = optional_clients.allow_unauthenticated().build().map_err(unusable_ca)?;
        let server = |verifier: &Arc<dyn ClientCertVerifier>| {
            let builder = versions(ServerConfig::builder_with_provider(provider()))?;
            let builder = builder.with_client_cert_verifier(verifier.clone());
            let mut config =
                builder.with_single_cert(chain.clone(), key.clone_key()).map_err(unusable_own)?;
            config.alpn_protocols = vec![ALPN.to_vec()];
            // No session resumption: every connection must present its certificate, also after a change of
            // the CA. It would rarely help either, because reconnecting nodes usually reach another replica.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Ok::<_, TlsError>(Arc::new(config))
        };
        let no_certificate_request =
            versions(ServerConfig::builder_with_provider(provider()))?.with_no_client_auth();
        let mut no_certificate_request =
            no_certificate_request.with_single_cert(chain.clone(), key.clone_key()).map_err(unusable_own)?;
        no_certificate_request.alpn_protocols = vec![WEBHOOK_ALPN.to_vec()];
        let servers = Servers {
            certificate_required: server(&client_verifier)?,
            certificate_optional: server(&optional_clients)?,
            no_certificate_request: Arc::new(no_certificate_request),
        };
        let client = with_http2(client);
        Ok(Self { client, servers: Some(servers), ca_not_after, own: leaf, client_verifier, server_verifier })
    }

    /// Verifies a certificate chain at `now`: for the server with this name, or for a client.
    pub(crate) fn accept(
        &self,
        chain: &[CertificateDer<'_>],
        server: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        match server {
            Some(name) => {
                self.server_verifier.verify_server_cert(leaf, intermediates, name, &[], now).map(drop)
            }
            None => self.client_verifier.verify_client_cert(leaf, intermediates, now).map(drop),
        }
    }
}

/// The algorithms of all connections with TLS.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but rustls' other provider is a large build of C"
)]
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn versions<Side: ConfigSide>(
    builder: ConfigBuilder<Side, WantsVersions>,
) -> Result<ConfigBuilder<Side, WantsVerifier>, TlsError> {
    let versions = builder.with_safe_default_protocol_versions();
    versions.map_err(|source| TlsError::Own { cert: PathBuf::new(), source })
}

fn with_http2(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![ALPN.to_vec()];
    Arc::new(config)
}

pub(crate) fn invalid_certificate(path: &Path, problem: impl ToString) -> TlsError {
    let problem = problem.to_string();
    TlsError::Content { path: path.to_owned(), problem, wanted: "one or more certificates" }
}

/// Parses one or more certificates.
fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(found) if found.is_empty() => Err(invalid_certificate(path, "no certificate found")),
        Ok(found) => Ok(found),
        Err(error) => Err(invalid_certificate(path, error)),
    }
}

fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    // The error is dropped, because it could quote the private key.
    PrivateKeyDer::from_pem_slice(pem).map_err(|_| TlsError::Content {
        path: path.to_owned(),
        problem: "no complete private key found".to_owned(),
        wanted: "a private key",
    })
}

/// When a certificate expires, in seconds since 1970.
fn not_after(path: &Path, certificate: &CertificateDer<'_>) -> Result<i64, TlsError> {
    let parsed = parse_x509_certificate(certificate);
    let (_, certificate) = parsed.map_err(|error| invalid_certificate(path, error))?;
    Ok(certificate.validity().not_after.timestamp())
}
