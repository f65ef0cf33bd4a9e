//! The version that a program reports to others. It is only shown: what programs may send each other follows from the cluster
//! version and from capabilities.

use std::sync::OnceLock;

/// As the value of a Kubernetes label.
const MAX_BYTES: usize = 63;

static OWN: OnceLock<&str> = OnceLock::new();

/// The program calls this at its start. Its version changes with each build, so as a constant it would have all packages
/// compiled again.
pub fn set_own(version: &'static str) {
    OWN.get_or_init(|| version);
}

pub fn own() -> &'static str {
    OWN.get().copied().unwrap_or(concat!(env!("CARGO_PKG_VERSION"), "-dev"))
}

/// What to keep of the version that another program has sent. Programs before 0.4.0 send an empty one.
pub fn received(version: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-+".contains(&byte);
    if version.len() <= MAX_BYTES && version.bytes().all(is_plain) { version } else { "invalid" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_and_plain_version_is_kept() {
        for version in ["", "0.4.0", "0.4.0-dev.20261229193400.g3d33e8b.dirty"] {
            assert_eq!(received(version), version);
        }
        for version in ["0.4.0\n", "\x1b[2J", &"1".repeat(MAX_BYTES + 1)] {
            assert_eq!(received(version), "invalid");
        }
    }
}
