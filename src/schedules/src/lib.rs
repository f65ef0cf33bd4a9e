//! The command `schedule`, which a CronJob runs (docs/schedules.md). It uses only Kubernetes' API, and keeps no state: its
//! snapshots have a label and two annotations.
//!
//! - `command`: the flags
//! - `run`: the steps of one run
//! - `objects`: what it reads
//! - `selection`: the claims and VMs that get a snapshot
//! - `made`: the schedule's own snapshots, and whether they are good
//! - `tiers`: the periods, and the snapshots that they keep
//! - `take`, `expire`: the changes

pub mod command;
mod expire;
mod made;
mod objects;
mod run;
mod selection;
mod take;
mod tiers;

#[cfg(test)]
mod tests;
