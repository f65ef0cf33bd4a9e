//! What the tests of several packages need, and `dev` for its simulated Kubernetes. It depends on no package of the driver.

mod api_server;
mod authority;
mod kubelets;
pub mod objects;
mod waiting;

pub use api_server::{Scene, SimulatedApiServer};
pub use authority::{Authority, Issued};
pub use kubelets::Kubelets;
pub use waiting::{PATIENCE, eventually, eventually_within, wait_for};
