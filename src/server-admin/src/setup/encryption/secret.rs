//! The key of an encrypted pool. It is one line of text, so that it can always be typed at a console.

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::fs::{MemfdFlags, memfd_create};

const FORM: &str = "must be one line of text";
const MIN_CHARACTERS: usize = 12;
/// Within what the prompt of cryptsetup accepts.
const MAX_BYTES: usize = 500;

/// It has neither `Debug` nor `Display`, so no message can contain it.
#[derive(Clone)]
pub(in crate::setup) struct Secret(String);

impl Secret {
    pub(in crate::setup) fn read(path: &Path) -> Result<Self> {
        let text = if path == Path::new("-") {
            text::read_text_from(std::io::stdin())
        } else {
            text::read_text(path)
        };
        // The usual advice, to save it as UTF-8, would change a binary key.
        let text = text.map_err(|error| {
            if error.kind() != ErrorKind::InvalidData {
                return error.into();
            }
            anyhow!("{FORM}. Do not convert a binary key; `cryptsetup luksAddKey` adds one of text")
        });
        let secret = text.and_then(|text| Self::parse(&text));
        secret.with_context(|| format!("--encryption-key {}", path.display()))
    }

    /// cryptsetup would take a file's line end as a part of the key, which nobody could then type.
    fn parse(text: &str) -> Result<Self> {
        let (line, rest) = text.split_once(['\r', '\n']).unwrap_or((text, ""));
        ensure!(
            !line.is_empty()
                && line.len() <= MAX_BYTES
                && !line.contains(char::is_control)
                && rest.trim().is_empty(),
            "{FORM} with at most {MAX_BYTES} bytes; `head -c 32 /dev/urandom | base64` makes a key"
        );
        Ok(Self(line.to_owned()))
    }

    /// Only for a new disk: the operator may have given an existing one any key.
    pub(in crate::setup) fn check_new(&self) -> Result<()> {
        ensure!(
            self.0.chars().count() >= MIN_CHARACTERS,
            "--encryption-key: needs at least {MIN_CHARACTERS} characters"
        );
        ensure!(self.0.trim() == self.0, "--encryption-key: begins or ends with a space; remove that");
        ensure!(
            storage_server::PublicKey::parse(&self.0).is_err(),
            "--encryption-key: is a public SSH key, which is no secret"
        );
        Ok(())
    }

    pub(in crate::setup) fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// A tool's standard input, in memory. systemd-cryptenroll cannot read a pipe.
    pub(in crate::setup) fn input(&self) -> Result<File> {
        let file = File::from(memfd_create("key", MemfdFlags::CLOEXEC)?);
        file.set_permissions(Permissions::from_mode(0o600))?;
        file.write_all_at(self.bytes(), 0)?;
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_gets_the_same_key_however_the_file_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for saved in ["a key", "a key\n", "a key\r\n\r\n", "a key\n  \n", "\u{feff}a key\r\n"] {
            std::fs::write(&file, saved).unwrap();
            let input = Secret::read(file.path()).unwrap().input().unwrap();
            assert_eq!(std::io::read_to_string(input).unwrap(), "a key");
        }
        std::fs::write(&file, [0x80, 0xff, 0x13, 0xc3, 0x28]).unwrap();
        let refusal = format!("{:#}", Secret::read(file.path()).err().unwrap());
        assert!(refusal.contains("Do not convert") && !refusal.contains("save it"), "{refusal}");
    }
}
