//! Parses the appliance's output to records, and records to disks.
//!
//! The appliance prints one JSON list per query. Only `[]` is an empty list; output that cannot be parsed is
//! an error.

mod disk;
mod json;

use std::collections::BTreeMap;

use thiserror::Error;

pub(super) use disk::{Lookup, capacity, disks_with_marks, files_without_disk, our_disks, parse_lookups};
pub(super) use json::lists;

/// Why a response cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot parse the server's response: {0}")]
pub(crate) struct ParseError(pub(super) String);

impl ParseError {
    fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }
}

/// One item of a menu: property values as text. Booleans are `yes` and `no`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Record(BTreeMap<String, String>);

impl Record {
    fn insert(&mut self, key: String, value: String) -> Result<(), ParseError> {
        match self.0.insert(key.clone(), value) {
            None => Ok(()),
            Some(_) => Err(ParseError::new(format!("property {key} occurs twice"))),
        }
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn required(&self, key: &str) -> Result<&str, ParseError> {
        self.text(key).ok_or_else(|| ParseError::new(format!("property {key} is missing")))
    }

    fn number(&self, key: &str) -> Result<u64, ParseError> {
        let text = self.required(key)?;
        let digits: String = text.chars().filter(|c| *c != ' ').collect();
        digits.parse().map_err(|_| ParseError::new(format!("property {key} is not a number")))
    }

    fn flag(&self, key: &str) -> Result<Option<bool>, ParseError> {
        match self.text(key) {
            None => Ok(None),
            Some("yes" | "true") => Ok(Some(true)),
            Some("no" | "false") => Ok(Some(false)),
            Some(_) => Err(ParseError::new(format!("property {key} is neither yes nor no"))),
        }
    }
}
