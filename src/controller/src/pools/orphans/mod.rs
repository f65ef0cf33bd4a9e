//! Orphans: volumes on the appliance that neither the ledger nor a PersistentVolume has. The leader lists
//! them regularly and, if configured, removes some. Each appliance has its own passes.
//!
//! Only disks in slots `pvc-...`, and files named like a volume's, are considered. If several installations
//! share an appliance, each sees the others' volumes as orphans. So an orphan is removable only if this
//! ledger has a record of creating it, or if it is under a path that is declared exclusive.
//!
//! Volumes that are in the ledger without a PersistentVolume are listed too, and never removed.
//!
//! - `decide`: the verdict on one object, without IO
//! - `first_seen`: how long each object has been seen in this term
//! - `reconciler`: one pass: list, decide, remove
//! - `lookup`: who uses a volume, as the leader knows it
//! - `snapshots`: the same for snapshots, without removal
//! - `shell`: timer, requests, logs and metrics
//!
//! Removals use the executor's client, so that one sequence of fence numbers orders both: see
//! [`backend::Volumes::remove_unneeded`].

mod decide;
mod first_seen;
mod lookup;
mod reconciler;
mod shell;
mod snapshots;
#[cfg(test)]
mod tests;

pub(crate) use lookup::LeaderLookup;
pub(crate) use shell::{Orphans, Search};
