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
//! migration, two snapshots and a group, and `linux.content.txt` with the size and the first line of each file in its pool. The keys of
//! its hosts are all zeros.
//!
//! `3d33e8b` (0.3.0) has `linux.tar.xz` with 9 volumes of all kinds, 6 attachments, an active and an ended migration and 5
//! snapshots, and `pools.tar.xz` with the same cluster later, which has a second appliance. Each has a backup, lists and
//! `*.content.txt`, with each file's SHA-256 too. Of `status`, `nodes` and `orphans` only the names of the fields count. Its servers
//! are as on a new machine, and the keys of its hosts were made for the recording.
//!
//! `61e204e` (0.4.0) has the same two clusters, with I/O limits, a snapshot that the pool gave up, and a trash (`*.trash.json`). Its
//! entries expire in January 2028; after that, a server keeps them for ten minutes from its start. It also has what the release
//! offered: `*help.txt`, `*.proto`, `metrics.md` and `storage-class.md`.
//!
//! `prepare` builds the released programs. The modules:
//! - `files`: unpacks and compares the files
//! - `formats`: a format rises only with the version
//! - `interfaces`: released commands, protocols, metrics and class parameters are kept
//! - `linux`: the data of 0.2.0 opens
//! - `long_run`: the programs of 0.1.0 are replaced under load
//! - `opens`: the data of 0.1.0 opens
//! - `pool`: starts and compares a recorded Linux server
//! - `pools`: the data of 0.3.0 and later releases opens
//! - `releases`: the releases with their formats
//! - `rolling`: the programs of later releases are replaced under load
//! - `settings`: released settings and chart values are accepted
//! - `trash`: the deleted volumes of 0.4.0 come back
//! - `upgrade`: the steps of these replacements

mod files;
mod formats;
mod interfaces;
mod linux;
mod long_run;
mod opens;
mod pool;
mod pools;
mod releases;
mod rolling;
mod settings;
mod trash;
mod upgrade;
