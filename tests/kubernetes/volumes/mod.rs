//! Scenarios with claims, pods and VMs.

pub(crate) mod changed_blocks;
pub(crate) mod disruption;
pub(crate) mod hotplug;
pub(crate) mod life_cycle;
pub(crate) mod linux;
pub(crate) mod migration;
pub(crate) mod pods;
pub(crate) mod sidecars;
pub(crate) mod yesterday;
