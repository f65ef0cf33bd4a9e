//! Checks of a replica's directory: whether it is another replica's, or was rolled back.

pub(crate) mod disk_guard;
pub(crate) mod disk_state;
pub(crate) mod opening;
pub(crate) mod promises;
