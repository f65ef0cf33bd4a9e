//! Gives DRBD's device the room of two enlarged disks.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use appliance::pair::Link;

use super::check::has_pool;
use super::linux::{Linux, mirrored_bytes};
use super::not_primary;
use super::server::Server;
use crate::config::ServerConfig;
use crate::pool::size;

/// DRBD learns the size of the standby's disk from its answer. A standby whose metadata is a file has to notice its new size first.
const ATTEMPTS: u32 = 3;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(100);

/// Returns a line for the report if this server's disk has at least `min_room_bytes` more than the device.
pub(crate) fn grow_device(
    config: &ServerConfig,
    min_room_bytes: u64,
    is_dry_run: bool,
) -> io::Result<Option<String>> {
    if !has_pool(config) {
        return Err(not_primary().into());
    }
    let drbd = &Server::of(config)?.drbd;
    let linux = Linux::of(config)?;
    let mirrored = || mirrored_bytes(config.listen.port()).unwrap_or_default();
    if drbd.require_mirror()?.link == Link::Verifying {
        return Err(io::Error::other("the copies are being verified; try again when that has ended"));
    }
    let (before, usable) = (mirrored(), linux.metadata().usable_bytes()?);
    if usable < before + min_room_bytes {
        return Ok(None);
    }
    let room = format!(
        "this server's disk has {} for the pool, of which {} are mirrored",
        size(usable),
        size(before)
    );
    if is_dry_run {
        return Ok(Some(format!(
            "{room}; would grow the mirror and the file system as far as the standby's disk allows"
        )));
    }
    linux.metadata().fit()?;
    for _ in 0..ATTEMPTS {
        drbd.resize()?;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        while mirrored() <= before && Instant::now() < deadline {
            sleep(POLL);
        }
        if mirrored() > before {
            return Ok(Some(
                "the standby gets a copy of the new part, and is not current until then".to_owned(),
            ));
        }
    }
    Ok(Some(format!("{room}; enlarge the standby's disk too")))
}
