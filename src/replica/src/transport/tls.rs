//! The certificates of replicas. Only theirs have the DNS name [`SERVER_NAME`], so no node or operator can pose as a
//! replica's server.

use std::path::PathBuf;

pub use proto::SERVER_NAME;
use tls::{Files, OwnFiles};

/// The paths of the PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    pub ca: PathBuf,
    /// The replica's certificate, with intermediate ones.
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl From<TlsFiles> for Files {
    fn from(TlsFiles { ca, cert, key }: TlsFiles) -> Self {
        Self { ca, own: Some(OwnFiles { cert, key }) }
    }
}
