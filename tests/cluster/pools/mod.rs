//! The controllers with one pool or several, on Linux servers and on RouterOS.

pub(crate) mod appliance;
pub(crate) mod linux;
pub(crate) mod orphans;
pub(crate) mod pair;
pub(crate) mod placement;
pub(crate) mod pool;
pub(crate) mod several;
