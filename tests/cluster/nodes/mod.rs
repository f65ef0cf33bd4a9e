//! Nodes that report, are cloned, or are off.

pub(crate) mod clones;
pub(crate) mod dead_nodes;
pub(crate) mod detach;
pub(crate) mod off;
pub(crate) mod sessions;
