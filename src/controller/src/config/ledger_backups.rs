//! `[ledger_backups]`: the ledger's own backups in the pools.

use schemars::JsonSchema;
use serde::Deserialize;

/// Largest `interval_seconds`: a week.
const LONGEST_INTERVAL_SECONDS: u32 = 604_800;
const MOST_KEPT: u32 = 1_000;

/// The leader stores backups of the ledger in the pool of a Linux server. RouterOS gets none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LedgerBackupsConfig {
    /// Time between two backups, in seconds. 0 turns them off.
    pub interval_seconds: u32,
    /// How many are kept, as far as they fit into 1 % of the pool's file system.
    pub keep: u32,
}

impl Default for LedgerBackupsConfig {
    fn default() -> Self {
        Self { interval_seconds: 3_600, keep: 12 }
    }
}

impl LedgerBackupsConfig {
    pub(super) fn mistakes(&self) -> Vec<String> {
        let numbers = [
            ("interval_seconds", self.interval_seconds, 0, LONGEST_INTERVAL_SECONDS),
            ("keep", self.keep, 1, MOST_KEPT),
        ];
        let wrong = numbers.into_iter().filter(|(_, value, least, most)| !(*least..=*most).contains(value));
        wrong
            .map(|(name, value, least, most)| {
                format!("ledger_backups.{name}: {value} is not from {least} to {most}")
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_can_be_turned_off_but_one_is_always_kept() {
        let found = LedgerBackupsConfig { interval_seconds: 0, keep: 0 }.mistakes();
        assert_eq!(found, ["ledger_backups.keep: 0 is not from 1 to 1000"]);
    }
}
