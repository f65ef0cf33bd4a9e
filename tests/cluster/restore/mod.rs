//! A lost ledger: its backups, restore, rebuild and import.

pub(crate) mod ledger_backups;
pub(crate) mod recover;
pub(crate) mod restore_races;
