//! Calls the driver as Kubernetes does, for `dev`, the benchmarks, the tests and the chaos suite.
//!
//! [`Csi`] makes the calls of the sidecars, and [`Kubelet`] those of a node. Each call is one attempt with a timeout, which
//! [`retry`] repeats. The package opens no socket and takes its time from `tasks`, so the simulator uses it too.

mod kubelet;
mod requests;
mod retry;
mod sidecars;

pub use kubelet::Kubelet;
pub use requests::{
    Context, CreateOptions, Volume, block, context, create, file_system, of_snapshot, of_volume, read_only,
    rwx_block, with_timeout,
};
pub use retry::{is_transient, retry};
pub use sidecars::{Connection, Csi, Timeout};
