//! What the plugin shows about itself and about the I/O of its volumes.

pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod progress;
pub(crate) mod volume_io;
