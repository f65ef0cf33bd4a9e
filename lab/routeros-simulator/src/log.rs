//! The log of the simulated appliance: every change that took effect, in order. Tests compare it with the
//! driver's state.

use serde::{Deserialize, Serialize};

/// One change that a script made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    DiskAdded {
        slot: String,
        size_bytes: u64,
        /// Whether it was added with its export.
        exported: bool,
    },
    DiskSet {
        slot: String,
        /// The new size, in bytes.
        size_bytes: u64,
        /// Whether it is exported after the change.
        exported: bool,
    },
    /// A disk was removed. Its file is kept.
    DiskRemoved {
        slot: String,
    },
    FileRemoved {
        /// Without the leading `/`.
        name: String,
    },
    /// A script object was added or changed.
    ScriptSet {
        name: String,
        source: String,
    },
    ScriptRemoved {
        name: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// Time in ms since the simulator started.
    pub at_ms: u64,
    /// The number that the same script stored in a script object before: the driver's fence.
    pub fence: Option<u64>,
    pub effect: Effect,
}

/// Converts the effects of one script to log entries.
pub(crate) fn entries(at_ms: u64, effects: Vec<Effect>) -> Vec<LogEntry> {
    let mut fence = None;
    effects
        .into_iter()
        .map(|effect| {
            if let Effect::ScriptSet { source, .. } = &effect {
                fence = source.parse().ok();
            }
            LogEntry { at_ms, fence, effect }
        })
        .collect()
}
