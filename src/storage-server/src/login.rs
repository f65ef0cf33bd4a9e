//! Public SSH keys, and the lines of `authorized_keys` that admit the controllers.

use std::fmt;

use appliance::SERVE_COMMAND;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use sha2::{Digest, Sha256};

const NEW_KEY: &str = "create a key with `ssh-keygen -t ed25519 -N '' -f rds-csi`, and use rds-csi.pub";
const RSA: &str = "ssh-rsa";
/// The forced command of new lines. It is the user's shell too, so older lines with [`SERVE_COMMAND`] need no sudo either.
const COMMAND: &str = "/usr/lib/rds-csi/serve";

/// The types of keys, each with the number of fields after its name, and the length of the last one in bytes if that is fixed.
const TYPES: [(&str, usize, Option<usize>); 5] = [
    ("ssh-ed25519", 1, Some(32)),
    ("ecdsa-sha2-nistp256", 2, Some(65)),
    ("ecdsa-sha2-nistp384", 2, Some(97)),
    ("ecdsa-sha2-nistp521", 2, Some(133)),
    (RSA, 2, None),
];

/// A complete public key, without its comment. Errors never quote the input, which may be a private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    kind: &'static str,
    blob: Vec<u8>,
}

impl PublicKey {
    /// Parses a line of a `.pub` file.
    pub fn parse(line: &str) -> Result<Self, String> {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        let Some((kind, count, last_bytes)) = TYPES.into_iter().find(|(kind, ..)| *kind == name) else {
            return Err(format!("not a public key of the type ed25519 or ecdsa; {NEW_KEY}"));
        };
        let is_complete = |blob: &Vec<u8>| {
            fields(blob).is_some_and(|fields| {
                fields.len() == count + 1
                    && fields[0] == kind.as_bytes()
                    && last_bytes.is_none_or(|bytes| fields[count].len() == bytes)
            })
        };
        let blob = words.next().and_then(|word| STANDARD.decode(word).ok()).filter(is_complete);
        Ok(Self { kind, blob: blob.ok_or("the key is cut off or damaged; copy the .pub file again")? })
    }

    /// Parses the content of the `.pub` file of the controllers' key.
    pub fn of_controllers(text: &str) -> Result<Self, String> {
        if text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
            return Err(
                "this is a private key, which does not belong on the server; use the .pub file".to_owned()
            );
        }
        if text.contains("BEGIN SSH2 PUBLIC KEY") {
            return Err(
                "the key is in the format of RFC 4716; convert it with `ssh-keygen -i -f FILE`".to_owned()
            );
        }
        match content_lines(text).collect::<Vec<_>>()[..] {
            [] => Err(format!("the file has no key; {NEW_KEY}")),
            [(_, line)] => Self::parse(line)?.for_signing(),
            _ => Err("the file has several lines; it needs one key, on one line".to_owned()),
        }
    }

    fn for_signing(self) -> Result<Self, String> {
        if self.is_rsa() {
            Err(format!("the driver does not sign with RSA keys; {NEW_KEY}"))
        } else {
            Ok(self)
        }
    }

    pub fn is_rsa(&self) -> bool {
        self.kind == RSA
    }

    /// As `ssh-keygen -l` prints it.
    pub fn fingerprint(&self) -> String {
        format!("SHA256:{}", STANDARD_NO_PAD.encode(Sha256::digest(&self.blob)))
    }

    /// The line of `authorized_keys` that lets this key run the server, and nothing else.
    pub fn authorized_line(&self) -> String {
        format!("{} {self}", options(COMMAND))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, STANDARD.encode(&self.blob))
    }
}

/// Splits a key into its strings, each after its length (RFC 4251). `None` if one is incomplete.
fn fields(mut blob: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !blob.is_empty() {
        let (length, rest) = blob.split_first_chunk()?;
        let (field, rest) = rest.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
        fields.push(field);
        blob = rest;
    }
    Some(fields)
}

fn content_lines(text: &str) -> impl Iterator<Item = (u32, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

fn options(command: &str) -> String {
    format!("restrict,command=\"{command}\"")
}

pub(crate) fn line_form() -> String {
    format!("`{} ssh-ed25519 AAAA...`", options(COMMAND))
}

/// The key or the mistake in each line of an `authorized_keys` file, with the line's number.
pub fn authorized_keys(content: &[u8]) -> Vec<(u32, Result<PublicKey, String>)> {
    let parse = |line: &str| {
        let rest =
            [COMMAND, SERVE_COMMAND].into_iter().find_map(|command| line.strip_prefix(&options(command)));
        // Further options, such as `from`, may follow ours.
        let key = rest.and_then(|rest| {
            TYPES.iter().find_map(|(kind, ..)| rest.get(rest.find(&format!(" {kind} "))?..))
        });
        PublicKey::parse(key.ok_or_else(|| format!("not of the form {}", line_form()))?)?.for_signing()
    };
    // Not decoded like other text files: sshd reads the bytes as they are.
    content_lines(&String::from_utf8_lossy(content)).map(|(number, line)| (number, parse(line))).collect()
}
