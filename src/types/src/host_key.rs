//! The secret with which a node authenticates to the appliance. The ledger never stores one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{IdError, check_characters};

/// The longest key has 64 bytes and a checksum, in base64.
const MAX_KEY_BYTES: usize = 128;

/// A DH-HMAC-CHAP secret in the kernel's notation. It cannot be printed by accident, and contains no separator of options.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct HostKey(String);

impl HostKey {
    pub fn parse(text: &str) -> Result<Self, IdError> {
        check_characters(text, MAX_KEY_BYTES, "-:+/=", "those of base64, '-' and ':'")?;
        if !text.starts_with("DHHC-1:") {
            return Err(IdError::Malformed("must begin with 'DHHC-1:'"));
        }
        Ok(Self(text.to_owned()))
    }

    pub fn secret(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for HostKey {
    type Error = IdError;

    fn try_from(text: String) -> Result<Self, IdError> {
        Self::parse(&text)
    }
}

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostKey(hidden)")
    }
}
