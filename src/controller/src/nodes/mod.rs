//! The node plugins' gateway and sessions, and the recovery of dead nodes.

pub(crate) mod callers;
pub(crate) mod dead_nodes;
pub(crate) mod gateway;
pub(crate) mod keys;
pub(crate) mod sessions;
