//! The algorithms that the driver offers to an SSH server.

use russh::keys::{Algorithm, HashAlg, PublicKey};
use russh::{Preferred, kex};

/// russh does not offer these by default. A hardened server may allow no others.
const LARGE_GROUPS: [kex::Name; 4] =
    [kex::DH_G16_SHA512, kex::DH_G15_SHA512, kex::DH_G17_SHA512, kex::DH_G18_SHA512];

/// Has only the signatures of `host_keys`, so that the server does not present a key of another type.
pub(super) fn offered(host_keys: &[PublicKey]) -> Preferred {
    let mut preferred =
        Preferred { key: host_keys.iter().flat_map(signatures).collect(), ..Preferred::default() };
    preferred.kex.to_mut().extend(LARGE_GROUPS);
    preferred
}

/// The signatures that a server may make with this key. SHA-1 is excluded because its signatures can be forged.
fn signatures(key: &PublicKey) -> Vec<Algorithm> {
    if key.algorithm().is_rsa() {
        [HashAlg::Sha512, HashAlg::Sha256].map(|hash| Algorithm::Rsa { hash: Some(hash) }).to_vec()
    } else {
        vec![key.algorithm()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They depend on russh's version and features.
    #[test]
    fn all_algorithms_of_the_releases_are_offered() {
        let Preferred { kex, cipher, mac, .. } = offered(&[]);
        let mut names: Vec<&str> = kex.iter().map(AsRef::as_ref).collect();
        names.extend(cipher.iter().map(AsRef::<str>::as_ref));
        names.extend(mac.iter().map(AsRef::<str>::as_ref));
        let released = "mlkem768x25519-sha256 curve25519-sha256 curve25519-sha256@libssh.org
            diffie-hellman-group-exchange-sha256 diffie-hellman-group14-sha256 diffie-hellman-group15-sha512
            diffie-hellman-group16-sha512 diffie-hellman-group17-sha512 diffie-hellman-group18-sha512
            chacha20-poly1305@openssh.com aes256-gcm@openssh.com aes256-ctr aes192-ctr aes128-ctr
            hmac-sha2-512-etm@openssh.com hmac-sha2-256-etm@openssh.com hmac-sha2-512 hmac-sha2-256";
        for name in released.split_whitespace() {
            assert!(names.contains(&name), "{name} is not among {names:?}");
        }
    }
}
