//! Planted bugs and failpoints, in programs that have them.

use std::fs;
use std::path::PathBuf;
use std::process;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, SystemTime};

use crate::{BUGS, Bug};

/// Name of the bug to plant in this process.
const BUG_VARIABLE: &str = "RDS_CSI_PLANTED_BUG";
/// Path of a file with the name of the active failpoint.
const POINT_VARIABLE: &str = "RDS_CSI_FAILPOINT_FILE";
/// The environment was not read yet.
const NOT_READ: u8 = u8::MAX;
const NONE: u8 = 0;

static PLANTED: AtomicU8 = AtomicU8::new(NOT_READ);
static WALL_CLOCK: OnceLock<fn() -> Duration> = OnceLock::new();

/// Whether `bug` is planted in this process, by [`plant`] or by its environment.
#[must_use]
pub fn is(bug: Bug) -> bool {
    let planted = PLANTED.load(Ordering::Relaxed);
    if planted != NOT_READ {
        return planted == bug as u8;
    }
    let name = std::env::var(BUG_VARIABLE).unwrap_or_default();
    plant(BUGS.iter().copied().find(|bug| bug.name() == name));
    is(bug)
}

/// Plants `bug` in this process in place of the previous one.
pub fn plant(bug: Option<Bug>) {
    PLANTED.store(bug.map_or(NONE, |bug| bug as u8), Ordering::Relaxed);
}

/// Replaces the wall clock with a simulated one.
pub fn set_wall_clock(clock: fn() -> Duration) {
    let _ = WALL_CLOCK.set(clock);
}

/// The time since 1970, for [`Bug::WallClockReaper`].
#[must_use]
pub fn wall_clock() -> Duration {
    let system = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    WALL_CLOCK.get().map_or_else(system, |clock| clock())
}

/// Aborts the process if this failpoint is active, and deactivates it.
pub fn point(name: &'static str) {
    if once(name) {
        // No destructor runs and no buffer is flushed.
        process::abort();
    }
}

/// Whether this failpoint is active. Deactivates it.
pub fn once(name: &'static str) -> bool {
    active_file(name).is_some_and(|file| fs::remove_file(file).is_ok())
}

/// Whether this failpoint is active. Leaves it active, and reports with a `.felt` file beside the first one
/// that it was reached.
pub fn lasting(name: &'static str) -> bool {
    active_file(name).is_some_and(|file| fs::write(file.with_extension("felt"), name).is_ok())
}

fn active_file(name: &str) -> Option<&'static PathBuf> {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os(POINT_VARIABLE).map(PathBuf::from)).as_ref()?;
    fs::read_to_string(file).is_ok_and(|active| active.trim() == name).then_some(file)
}
