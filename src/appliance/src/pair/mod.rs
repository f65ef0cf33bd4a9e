//! A pool that DRBD mirrors on two servers (`docs/design.md`, A mirrored pair). The ledger's record is
//! [`types::Pair`].
//!
//! - `report`: what a server sees, and what it remembers outside the pool
//! - `member`: what a server does about a record
//! - `arbiter`: which change the leader commits, given both reports
//! - `messages`: the same terms in `rdscsi.storage.v1`

mod arbiter;
mod member;
pub mod messages;
mod report;
#[cfg(test)]
mod tests;

pub use arbiter::{Refused, Request, Seen, Situation};
pub use member::{Action, Advice, Machine, Member, Order, STUCK_REQUEST};
pub use report::{Checks, Disk, Facts, Link, Maintenance, Note, Reading, Report, Verification, Writing};

/// What a login sends before its first request if it is about the pair, and not about the pool.
pub const PAIR_LOGIN: &[u8] = b"pair\n";
