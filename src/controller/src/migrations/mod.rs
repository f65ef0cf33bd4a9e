//! The leader's work on migrations: their results, and the reaper with its evidence.

pub(crate) mod evidence;
pub(crate) mod reaper;
pub(crate) mod results;
