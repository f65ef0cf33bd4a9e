//! This machine as one server of a mirrored pair. [`appliance::pair::Member`] decides what to do; this is the doing.
//!
//! A process with all of root's rights ([`run`]) owns DRBD, the mount and the floating address. The controllers' logins have
//! none of those rights, and reach it through a socket.
//!
//! - `config`, `files`: the table `[pair]`; what is kept outside the pool
//! - `drbd`, `disk`, `address`, `mount`: the engine, its disk, the floating address, the pool's file system
//! - `cache`, `requests`: the two things that DRBD gets wrong: a disk's volatile cache, and a flush during a suspension
//! - `machine`: the member's actions, made of those
//! - `service`: the process and its protocol
//! - `verify`, `check`: the operator's commands

mod address;
mod cache;
pub(crate) mod check;
mod config;
mod disk;
mod drbd;
mod files;
mod machine;
mod mount;
mod requests;
mod service;
mod verify;

use std::io;
use std::process::{Command, Stdio};

pub use cache::{CACHE_REMEDY, volatile_cache};
pub use check::{await_start, can_authenticate};
pub use config::PairConfig;
pub use disk::file_system_on;
pub use drbd::{DISK_OPTIONS, LINK_OPTIONS, check_kernel, mirrored_bytes};
pub use files::{NOTE, PairFiles, REFUSES_CACHE};
pub(crate) use requests::refuse_stuck;
pub use service::{relay, run};
pub use verify::verify;

/// Runs a tool, and returns its output. An error names the tool and its first argument; others may be secret.
fn tool(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let printed = String::from_utf8_lossy(&output.stderr);
    let printed = Vec::from_iter(printed.split_whitespace()).join(" ");
    Err(io::Error::other(format!("`{program} {}` failed: {printed}", arguments.first().unwrap_or(&""))))
}
