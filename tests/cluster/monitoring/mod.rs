//! What an operator sees: `ctl`, metrics, alerts and the status page.

pub(crate) mod browser;
pub(crate) mod metrics;
pub(crate) mod problems;
pub(crate) mod prometheus;
pub(crate) mod status_page;
pub(crate) mod view;
