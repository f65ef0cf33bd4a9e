//! What CSI's callers get of volumes and snapshots.

pub(crate) mod block_lists;
pub(crate) mod executor;
pub(crate) mod exports;
pub(crate) mod io_limits;
pub(crate) mod rollback;
pub(crate) mod snapshots;
pub(crate) mod topology;
pub(crate) mod trash;
