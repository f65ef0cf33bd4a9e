//! Mutual TLS with certificate files that can be replaced at run time (`docs/design.md`, Security).
//!
//! [`Tls::follow`] reads the files and fails if they are invalid. It reads them again every
//! [`REREAD_INTERVAL`]; valid changes apply to new connections ([`Tls::channel`], [`Tls::incoming`]). An open
//! connection ends when its peer's certificate would no longer be accepted (`peer_certificates`). Invalid
//! files, for example half-written ones, are logged on each attempt, and the previous content stays in use.
//!
//! The files are compared by content, not watched: Kubernetes replaces a mounted Secret by swapping a
//! symbolic link, which a watch on the file does not notice.

mod channel;
mod connection;
mod files;
mod incoming;
mod own_certificate;
mod peer_certificates;
mod reload;

pub use connection::{Caller, Connection, Remote};
pub use files::{Files, OwnFiles, TlsError, provider};
pub use incoming::{ClientCertificates, client_address};
pub use reload::{Expiry, REREAD_INTERVAL, Tls};
