//! Changes of leader that do not wait for the timers of Raft.

pub(crate) mod fast_election;
pub(crate) mod hand_over;
pub(crate) mod heartbeats;
