//! This machine as one server of a mirrored pair. [`appliance::pair::Member`] decides what to do; this is the doing.
//!
//! The pool's service ([`run`]) also owns DRBD, the mount and the floating address, for which it has all of root's rights.
//!
//! - `config`, `files`: the table `[pair]`; what is kept outside the pool
//! - `drbd`, `metadata`, `disk`, `address`, `mount`: the engine, its metadata and its disk; the floating address; the file system
//! - `cache`, `requests`: the two things that DRBD gets wrong: a disk's volatile cache, and a flush during a suspension
//! - `machine`, `parts`: the member's facts and actions, made of those; the actions that use the file system
//! - `writing`, `reading`, `readiness`: whether the primary completes writes, and can read its disk; whether the standby could serve
//! - `watch`, `background`: the checks that run beside the member, and their threads
//! - `service`: the process and its protocol
//! - `verify`, `maintenance`, `growth`, `check`: the operator's commands

mod address;
mod background;
mod cache;
pub(crate) mod check;
mod config;
mod disk;
mod drbd;
mod files;
pub(crate) mod growth;
mod machine;
pub mod maintenance;
mod metadata;
mod mount;
mod parts;
mod readiness;
mod reading;
mod requests;
mod service;
mod verify;
mod watch;
mod writing;

use crate::error::PoolError;
use crate::tool::tool;
pub use address::check_arping;
pub use cache::{CACHE_REMEDY, volatile_cache};
pub use check::{await_start, can_authenticate};
pub use config::{PairConfig, is_of_one_host};
pub use disk::{file_system_bytes, file_system_on};
pub use drbd::{DISK_OPTIONS, LINK_OPTIONS, check_kernel, mirrored_bytes};
pub use files::{METADATA_ON_DISK, NOTE, PairFiles, REFUSES_CACHE};
pub use metadata::{bytes_before_metadata, check_directory_for_metadata};
pub use reading::check_readable;
pub(crate) use requests::refuse_stuck;
pub use service::{relay, run};
pub use verify::{Repaired, list_differences, repair, verify};

pub(crate) fn not_primary() -> PoolError {
    PoolError::Failed(
        "only the primary of a pair has the pool; `ctl pair` shows which server that is".to_owned(),
    )
}
