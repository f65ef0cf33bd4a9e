//! `[limits]`: limits for callers that are not authenticated yet.

use std::num::NonZeroU32;

use schemars::JsonSchema;
use serde::Deserialize;

/// The defaults are sufficient for 5,000 nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsConfig {
    /// Most connections to `listen` from callers whose certificate or token has not been accepted yet. Beyond
    /// that, the oldest one is closed. All nodes connect at once to a new leader, so the value must exceed
    /// their number.
    pub unknown_callers: NonZeroU32,
    /// Most concurrent requests on a connection without a client certificate. Further ones wait at the
    /// caller.
    pub requests_without_certificate: NonZeroU32,
    /// Most connections to each of `metrics_address` and `hotplug.listen`. Beyond that, the address with the most
    /// connections loses the one that has been idle longest.
    pub http_connections: NonZeroU32,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        let limit = |number: u32| NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN);
        Self {
            unknown_callers: limit(8_192),
            requests_without_certificate: limit(64),
            http_connections: limit(256),
        }
    }
}

pub(crate) fn count(limit: NonZeroU32) -> usize {
    usize::try_from(limit.get()).unwrap_or(usize::MAX)
}
