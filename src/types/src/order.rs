//! Numbers by which a late request or report is recognised.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::BootId;

/// An increasing number: each operation on a volume and each attachment gets the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Generation(pub u64);

impl Generation {
    /// The ledger's epoch in which it was given out.
    pub fn epoch(self) -> u64 {
        self.0 >> u32::BITS
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The time on a node, by its boot-time clock. It orders the node's reports about a volume, so that a delayed one changes
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeMoment {
    pub boot: BootId,
    pub since_boot_ns: u64,
}
