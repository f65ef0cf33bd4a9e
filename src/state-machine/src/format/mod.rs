//! The ledger's encoding: on disk, between replicas, and in backups.
//!
//! There are two kinds of layout.
//!
//! - **Released layouts** are positional, and frozen in [`v2`] (0.1.0), [`v6`] (0.2.0) and [`messages`]. They have types of
//!   their own, which are converted at the edge, so a change of the ledger's types cannot change their bytes.
//! - **The named layout** is MessagePack with the names of the ledger's own fields and variants: see [`named`].
//!
//! | Value | Layout |
//! |---|---|
//! | the state | that of its cluster version; named from version 7 on |
//! | a command, a response | a [`Layout`]; named from version 8 on |
//! | a piece of a backup | the released one if that holds all of the piece; otherwise named |
//!
//! A command that only the named layout holds needs cluster version 7, so a replica of 0.2.0 never receives one. Below
//! version 8, some have the names of [`v7`] (0.3.0).

mod derived;
mod frozen;
mod messages;
mod named;
pub(crate) mod piece;
mod state;
#[cfg(test)]
mod tests;
mod v2;
mod v6;
mod v7;

pub(crate) use messages::has_released_layout;
pub use messages::{InLayout, Layout};
pub use piece::{NamedPiece, ReleasedPiece};
