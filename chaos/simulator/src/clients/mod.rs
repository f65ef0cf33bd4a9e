//! Those who use the cluster: sidecars, VMs, a backup tool and an operator.

pub(crate) mod background;
pub(crate) mod backups;
pub(crate) mod contents;
pub(crate) mod copies;
pub(crate) mod operator;
pub(crate) mod rollbacks;
pub(crate) mod sidecars;
pub(crate) mod undeletions;
pub(crate) mod vms;
