//! This machine as one server of a mirrored pair. [`appliance::pair::Member`] decides what to do; this is the doing.
//!
//! The pool's service ([`run`]) also owns DRBD, the mount and the floating address, for which it has all of root's rights.
//!
//! - `server`, `linux`: what a server asks of its machine, as traits; this machine. The simulator runs what is above those traits
//! - `config`, `files`: the table `[pair]`; what is kept outside the pool
//! - `drbd`, `requests`: the engine's commands and its status; its oldest requests, and a flush that is stuck
//! - `machine`, `parts`: the member's facts and actions; the actions that use the file system
//! - `writing`, `reading`: whether the primary completes writes, and can read its disk
//! - `watch`, `background`: the checks that run beside the member, and their threads
//! - `worker`, `service`: the member's thread; the process and its protocol
//! - `verify`, `maintenance`, `growth`, `check`: the operator's commands

mod background;
pub(crate) mod check;
mod config;
mod drbd;
mod files;
pub(crate) mod growth;
mod linux;
mod machine;
pub mod maintenance;
mod parts;
mod reading;
mod requests;
mod server;
mod service;
mod verify;
mod watch;
mod worker;
mod writing;

use crate::error::PoolError;
pub use check::{await_start, can_authenticate};
pub use config::{PairConfig, is_of_one_host};
pub use drbd::{DISK_OPTIONS, LINK_OPTIONS};
pub use files::{Item, METADATA_ON_DISK, Mark, NOTE, PairFiles, REFUSES_CACHE};
pub use linux::address::check_arping;
pub use linux::cache::{CACHE_REMEDY, volatile_cache};
pub use linux::disk::{file_system_bytes, file_system_on};
pub use linux::metadata::{bytes_before_metadata, check_directory_for_metadata};
pub(crate) use linux::refuse_stuck;
pub use linux::{check_kernel, mirrored_bytes};
pub use reading::check_readable;
pub use server::{Blocks, DrbdDriver, Files, LocalDisk, Mount, Network, PoolService, Server};
pub use service::{relay, run};
pub use verify::{BlockOwner, Repaired, list_differences, repair, repair_on, verify};
pub use worker::{Message, Messages, Worker};

pub(crate) fn not_primary() -> PoolError {
    PoolError::Failed(
        "only the primary of a pair has the pool; `ctl pair` shows which server that is".to_owned(),
    )
}
