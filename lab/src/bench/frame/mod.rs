//! What all benchmarks share.

pub(crate) mod cluster;
pub(crate) mod machine;
pub(crate) mod pool;
pub(crate) mod samples;
