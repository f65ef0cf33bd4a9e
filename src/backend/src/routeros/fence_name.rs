//! The name of the fence, which is part of every script.

use std::fmt;

/// Maximum length of a [`FenceName`], in bytes.
const MAX_FENCE_NAME_BYTES: usize = 64;

/// The name of the script object that stores the fence on RouterOS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FenceName(String);

impl FenceName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let is_safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let fits = !text.is_empty() && text.len() <= MAX_FENCE_NAME_BYTES;
        (fits && text.chars().all(is_safe)).then(|| Self(text.to_owned()))
    }
}

impl fmt::Display for FenceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
