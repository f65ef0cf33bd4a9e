//! Compatibility with released versions: their data directories and backups can be opened, and their programs
//! can run together with the new one.
//!
//! The subdirectory `bf9d5ca` (0.1.0) contains:
//! - `log-only.tar.xz`: the data directories of three controllers and of the simulated appliance, created by
//!   `rds-csi dev`, with 6 volumes, 5 attachments and an active migration
//! - `with-snapshot.tar.xz`: the same after 21,000 log entries, with a snapshot and a purged log; the
//!   migration timed out
//! - `ledger.backup`: the output of `rds-csi ctl backup` for the first one
//! - `configuration.md`, `values.yaml`: the settings and chart values
//! - `*.volumes.json`, `*.migrations.json`: the output of `rds-csi ctl -o json` for each
//!
//! `fe73838` (0.2.0) has the same kinds of files for a Linux server: `linux.tar.xz` with 6 volumes, 5 attachments, an active
//! migration, two snapshots and a group, and `content.txt` with the size and the first line of each file in its pool. The keys of
//! its hosts are all zeros.
//!
//! `prepare` builds the released programs. The modules:
//! - `files`: unpacks and compares the files
//! - `linux`: the data of 0.2.0 opens, and its programs are replaced under load
//! - `long_run`: the programs of 0.1.0 are replaced under load
//! - `opens`: the new program opens released data
//! - `settings`: released settings and chart values are accepted
//! - `upgrade`: the steps of these replacements

mod files;
mod linux;
mod long_run;
mod opens;
mod settings;
mod upgrade;
