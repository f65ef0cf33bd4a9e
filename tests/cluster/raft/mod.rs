//! The replicas: kills, hand-overs, lost data, and changes of members.

pub(crate) mod drill;
pub(crate) mod hand_over;
pub(crate) mod names;
pub(crate) mod quorum;
pub(crate) mod replicas;
pub(crate) mod restarts;
pub(crate) mod wiped;
