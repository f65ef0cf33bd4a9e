//! Ed25519 SSH keys in OpenSSH format.

use std::io;
use std::path::Path;

use russh::keys::ssh_key::LineEnding;
use russh::keys::{Algorithm, PrivateKey};

/// Generates a client key, writes it to `path` (readable by the owner only) and returns the public key line.
pub fn generate_client_key(path: &Path) -> io::Result<String> {
    let key = generate()?;
    key.write_openssh_file(path, LineEnding::LF).map_err(io::Error::other)?;
    key.public_key().to_openssh().map_err(io::Error::other)
}

/// Reads the host key from `path`, or generates it if the file is missing. Without a path, always generates
/// one.
pub(crate) fn host_key(path: Option<&Path>) -> io::Result<PrivateKey> {
    let Some(path) = path else { return generate() };
    if path.exists() {
        return PrivateKey::read_openssh_file(path).map_err(io::Error::other);
    }
    let key = generate()?;
    key.write_openssh_file(path, LineEnding::LF).map_err(io::Error::other)?;
    Ok(key)
}

pub(crate) fn generate() -> io::Result<PrivateKey> {
    PrivateKey::random(&mut russh::keys::key::safe_rng(), Algorithm::Ed25519).map_err(io::Error::other)
}
