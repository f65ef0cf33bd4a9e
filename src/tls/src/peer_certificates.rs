//! The peer certificates of open connections.
//!
//! TLS verifies a certificate only in the handshake, but a connection may outlive the certificate or its CA.
//! Certificates are therefore verified again when the CA certificates change and when a certificate expires.
//! If one is no longer accepted, its connection is closed; the peer can reconnect with a valid certificate.

use std::mem;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::parse_x509_certificate;

use crate::connection::Handle;
use crate::files::Configs;

#[derive(Default)]
pub(crate) struct PeerCertificates {
    open: Mutex<Vec<PeerCertificate>>,
}

/// A certificate chain and the connection that it was accepted for.
pub(crate) struct PeerCertificate {
    connection: Weak<Handle>,
    chain: Vec<CertificateDer<'static>>,
    /// The expected server name, if the peer is a server.
    server: Option<ServerName<'static>>,
    /// Expiry times of the certificates that were still valid at the last check, in seconds since 1970.
    expiries: Vec<i64>,
}

impl PeerCertificate {
    pub(crate) fn new(
        connection: &Arc<Handle>,
        chain: &[CertificateDer<'static>],
        server: Option<ServerName<'static>>,
    ) -> Self {
        let expiry = |certificate| {
            parse_x509_certificate(certificate).map(|(_, read)| read.validity().not_after.timestamp())
        };
        // The handshake has already parsed them.
        let expiries = chain.iter().filter_map(|certificate| expiry(certificate).ok()).collect();
        Self { connection: Arc::downgrade(connection), chain: chain.to_vec(), server, expiries }
    }

    /// Verifies the certificate again if necessary, and closes the connection if it fails. Returns whether
    /// the connection is still open.
    fn recheck(&mut self, configs: &Configs, have_changed: bool, now: Duration) -> bool {
        let Some(connection) = self.connection.upgrade() else { return false };
        let (held, now_seconds) = (self.expiries.len(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        self.expiries.retain(|expiry| *expiry >= now_seconds);
        if !have_changed && self.expiries.len() == held {
            return true;
        }
        let checked = configs.accept(&self.chain, self.server.as_ref(), UnixTime::since_unix_epoch(now));
        if let Err(error) = &checked {
            tracing::info!(%error, "closed a connection: the peer's certificate is no longer accepted");
            connection.close();
        }
        checked.is_ok()
    }
}

impl PeerCertificates {
    /// Registers a certificate that was accepted with the configuration `accepted_with`. If the configuration
    /// has changed since, verifies the certificate again first.
    pub(crate) fn add(
        &self,
        mut certificate: PeerCertificate,
        mut accepted_with: Arc<Configs>,
        in_use: impl Fn() -> Arc<Configs>,
    ) {
        loop {
            // Compare under the lock: a later change of the configuration checks all registered certificates.
            let mut open = self.open.lock();
            let in_use = in_use();
            if Arc::ptr_eq(&accepted_with, &in_use) {
                open.push(certificate);
                return;
            }
            drop(open);
            if !certificate.recheck(&in_use, true, since_1970()) {
                return;
            }
            accepted_with = in_use;
        }
    }

    /// Closes the connections whose certificates are no longer accepted.
    pub(crate) fn check(&self, configs: &Configs, have_changed: bool) {
        let now = since_1970();
        // Not under the lock, because thousands of signatures may have to be verified.
        let mut open = mem::take(&mut *self.open.lock());
        open.retain_mut(|certificate| certificate.recheck(configs, have_changed, now));
        self.open.lock().append(&mut open);
    }
}

/// A clock before 1970 counts as 1970.
fn since_1970() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
