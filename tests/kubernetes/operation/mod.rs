//! Scenarios of an operator: installation, upgrades, the examples and the plugin.

pub(crate) mod bad_days;
pub(crate) mod check;
pub(crate) mod examples;
pub(crate) mod explain;
pub(crate) mod go_driver;
pub(crate) mod installation;
pub(crate) mod last_release;
pub(crate) mod profiles;
pub(crate) mod uninstallation;
pub(crate) mod upgrade;
