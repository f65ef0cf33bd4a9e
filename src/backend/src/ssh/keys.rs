//! SSH keys from the settings: the appliance's host keys and the driver's private key.

use std::path::Path;

use russh::keys::ssh_key::public::KeyData;
use russh::keys::{PrivateKey, PublicKey, decode_secret_key};

/// The shortest accepted RSA key, in bits.
const MIN_RSA_BITS: u32 = 2_048;

/// Parses the host key in a line of a `known_hosts` file, of `ssh-keyscan` output or of a `.pub` file.
/// Returns `None` for an empty line or a comment. Host names in the line are ignored: every listed key
/// belongs to the appliance.
pub(crate) fn host_key(line: &str) -> Result<Option<PublicKey>, String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let key = match words[..] {
        [] => return Ok(None),
        [first, ..] if first.starts_with('#') => return Ok(None),
        [first, ..] if first.starts_with('@') => {
            return Err(format!("{first} is not supported: give the server's own key"));
        }
        [key_type, key, ..] if is_key_type(key_type) => [key_type, key],
        [_, key_type, key, ..] if is_key_type(key_type) => [key_type, key],
        _ => {
            return Err("not a line as ssh-keyscan prints it: host, ssh-ed25519 or ssh-rsa, key".to_owned());
        }
    };
    let key =
        PublicKey::from_openssh(&key.join(" ")).map_err(|error| format!("the key is damaged: {error}"))?;
    if let KeyData::Rsa(rsa) = key.key_data()
        && rsa.key_size() < MIN_RSA_BITS
    {
        return Err(format!(
            "an RSA key of {} bits is too short: use at least {MIN_RSA_BITS}",
            rsa.key_size()
        ));
    }
    if matches!(key.key_data(), KeyData::Rsa(_) | KeyData::Ed25519(_) | KeyData::Ecdsa(_)) {
        Ok(Some(key))
    } else {
        Err(format!("{} keys are not supported: use ed25519 or RSA", key.algorithm()))
    }
}

fn is_key_type(word: &str) -> bool {
    let is_security_key = word.starts_with("sk-") && word.ends_with("@openssh.com");
    matches!(word, "ssh-ed25519" | "ssh-rsa" | "ssh-dss")
        || word.starts_with("ecdsa-sha2-nistp")
        || is_security_key
}

/// Reads the driver's private key. RSA keys are rejected: the timing of a signature can reveal the key.
pub(crate) fn private_key(path: &Path) -> Result<PrivateKey, String> {
    let text = text::read_text(path).map_err(|error| error.to_string())?;
    let text = String::from_iter(text.lines().flat_map(|line| [line.trim(), "\n"]));
    let key = decode_secret_key(&text, None).map_err(|error| {
        if matches!(error, russh::keys::Error::KeyIsEncrypted) {
            "the key has a passphrase: the driver needs a key without one".to_owned()
        } else {
            format!("not a private key in OpenSSH format: {error}")
        }
    })?;
    if key.algorithm().is_rsa() {
        return Err(
            "RSA keys are not supported: create a key with `ssh-keygen -t ed25519 -N '' -f rds-csi`, \
                    and import rds-csi.pub on the server"
                .to_owned(),
        );
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "AAAAC3NzaC1lZDI1NTE5AAAAIJdD7y3aLq454yWBdwLWbieU1ebz9/cu7/QEXn9OIeZJ";

    #[test]
    fn a_host_key_is_found_in_each_kind_of_line() {
        let expected = host_key(&format!("ssh-ed25519 {KEY}")).unwrap().unwrap();
        for line in [
            format!("ssh-ed25519 {KEY} admin@rds"),
            format!("  10.0.0.2\tssh-ed25519   {KEY}\r"),
            format!("[rds.example.com]:2222,10.0.0.2 ssh-ed25519 {KEY} since May"),
            format!("|1|F1E1KeoE/eEWhi10WpGv4OdiO6Y=|3988QV0VE8wmZL7suNrYQLITLCg= ssh-ed25519 {KEY}"),
        ] {
            assert_eq!(host_key(&line).unwrap().unwrap().key_data(), expected.key_data(), "{line}");
        }
        for nothing in ["", " \t", "# 10.0.0.2:22 SSH-2.0-ROSSSH", "#"] {
            assert_eq!(host_key(nothing), Ok(None), "{nothing:?}");
        }
    }

    #[test]
    fn an_error_names_the_problem_without_quoting_the_line() {
        let damaged = format!("ssh-ed25519 {}", &KEY[..40]);
        for (line, expected) in [
            (KEY, "as ssh-keyscan prints it"),
            (concat!("-----BEGIN OPENSSH PRIVATE ", "KEY-----"), "as ssh-keyscan prints it"),
            (damaged.as_str(), "the key is damaged"),
            (&format!("@cert-authority * ssh-ed25519 {KEY}"), "@cert-authority is not supported"),
        ] {
            let error = host_key(line).unwrap_err();
            assert!(error.contains(expected) && !error.contains(&KEY[..20]), "{line}: {error}");
        }
    }
}
