//! What the tests of several packages need. It depends on no package of the driver.

mod api_server;
mod authority;
mod waiting;

pub use api_server::{Scene, SimulatedApiServer};
pub use authority::{Authority, Issued};
pub use waiting::{PATIENCE, eventually, eventually_within, wait_for};
