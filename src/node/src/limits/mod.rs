//! Limits of the volumes' I/O, and of their number on a node.

pub(crate) mod io_limits;
pub(crate) mod io_max;
pub(crate) mod volume_limit;
