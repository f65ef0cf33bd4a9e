//! Reads the certificate files and reads them again when they change.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::RwLock;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::files::{Configs, Content, Files, TlsError};
use crate::own_certificate::OwnCertificate;
use crate::peer_certificates::{PeerCertificate, PeerCertificates};

pub const REREAD_INTERVAL: Duration = Duration::from_secs(10);

/// How often the log repeats that this program's certificate is invalid.
const REMINDER_INTERVAL: Duration = Duration::from_secs(3_600);

/// Expiry times of certificates, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    /// The CA certificate that expires last.
    pub ca: i64,
    /// This program's certificate.
    pub own: Option<i64>,
}

/// TLS with the current certificate files. Clones share the state.
#[derive(Clone)]
pub struct Tls {
    shared: Arc<Shared>,
}

struct Shared {
    files: Files,
    in_use: RwLock<InUse>,
    peer_certificates: PeerCertificates,
}

struct InUse {
    content: Content,
    configs: Arc<Configs>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("files", &self.shared.files).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files now and then periodically until the last clone is dropped. Needs a Tokio runtime.
    pub fn follow(files: Files) -> Result<Self, TlsError> {
        let tls = Self::read(files)?;
        tokio::spawn(follow(Arc::downgrade(&tls.shared)));
        Ok(tls)
    }

    /// Reads the files once, for a short-lived program.
    pub fn read(files: Files) -> Result<Self, TlsError> {
        let content = Content::read(&files)?;
        let configs = Arc::new(Configs::build(&files, &content)?);
        let in_use = RwLock::new(InUse { content, configs });
        Ok(Self {
            shared: Arc::new(Shared { files, in_use, peer_certificates: PeerCertificates::default() }),
        })
    }

    /// Reads the files again now. Returns whether changed files are now in use. On an error the previous
    /// content stays in use.
    pub fn reread(&self) -> Result<bool, TlsError> {
        self.shared.reread()
    }

    /// The expiry times of the certificates in use.
    #[must_use]
    pub fn expiry(&self) -> Expiry {
        let configs = self.configs();
        Expiry { ca: configs.ca_not_after, own: configs.own.as_ref().map(OwnCertificate::not_after) }
    }

    /// Why peers reject this program's certificate now, if they do.
    #[must_use]
    pub fn certificate_problem(&self) -> Option<String> {
        self.shared.certificate_problem()
    }

    /// This program's certificate, as DER.
    #[must_use]
    pub fn own_certificate(&self) -> Option<Vec<u8>> {
        self.configs().own.as_ref().map(|own| own.der.clone())
    }

    pub(crate) fn configs(&self) -> Arc<Configs> {
        self.shared.configs()
    }

    /// Registers a peer certificate, so that it is checked again while its connection is open.
    pub(crate) fn track(&self, certificate: PeerCertificate, accepted_with: Arc<Configs>) {
        self.shared.peer_certificates.add(certificate, accepted_with, || self.configs());
    }
}

impl Shared {
    fn configs(&self) -> Arc<Configs> {
        // A poisoned lock is harmless: each change replaces the whole value.
        self.in_use.read().configs.clone()
    }

    fn certificate_problem(&self) -> Option<String> {
        let configs = self.configs();
        // A clock before 1970 counts as 1970.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        configs.own.as_ref()?.certificate_problem(i64::try_from(now).unwrap_or(i64::MAX))
    }

    fn reread(&self) -> Result<bool, TlsError> {
        let content = Content::read(&self.files)?;
        if content == self.in_use.read().content {
            return Ok(false);
        }
        let configs = Arc::new(Configs::build(&self.files, &content)?);
        let (own_not_after, ca_not_after) =
            (configs.own.as_ref().map(OwnCertificate::not_after), configs.ca_not_after);
        *self.in_use.write() = InUse { content, configs };
        tracing::info!(
            ca = %self.files.ca.display(), ca_not_after, own_not_after,
            "certificates were replaced; new connections use the new ones"
        );
        self.peer_certificates.check(&self.configs(), true);
        Ok(true)
    }
}

async fn follow(shared: Weak<Shared>) {
    let mut last_logged: Option<(String, Instant)> = None;
    loop {
        if let Some(shared) = shared.upgrade() {
            let certificate_problem = shared.certificate_problem();
            let must_log = |(last, when): &(String, Instant)| {
                certificate_problem.as_ref() != Some(last) || when.elapsed() >= REMINDER_INTERVAL
            };
            if let Some(certificate_problem) = &certificate_problem
                && last_logged.as_ref().is_none_or(must_log)
            {
                tracing::error!(
                    "{certificate_problem}; peers reject it. Replace the file; no restart is needed"
                );
                last_logged = Some((certificate_problem.clone(), Instant::now()));
            }
            if certificate_problem.is_none() {
                last_logged = None;
            }
        }
        sleep(REREAD_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        let read = spawn_blocking(move || {
            if let Err(error) = shared.reread() {
                tracing::error!(
                    %error,
                    "cannot use the changed certificate files; the previous certificates stay in use until \
                     they expire"
                );
            }
            shared.peer_certificates.check(&shared.configs(), false);
        });
        if read.await.is_err() {
            // The runtime is shutting down.
            return;
        }
    }
}
