//! The pool's file system on a server of a pair.

use std::fs;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::durable::at;
use crate::file_system::is_mount_point;
use crate::pair::files::PairFiles;

/// How long the kernel's target and killed processes may take to close their files.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_POLL: Duration = Duration::from_millis(20);

pub(super) fn mount(device: &str, directory: &Path, has_cache: bool) -> io::Result<()> {
    if is_mount_point(directory) {
        return Ok(());
    }
    fs::create_dir_all(directory).map_err(at(directory))?;
    let options = std::ffi::CString::new(if has_cache { crate::XFS_OPTION_WITH_CACHE } else { "" })?;
    rustix::mount::mount(device, directory, "xfs", MountFlags::empty(), options.as_c_str())
        .map_err(|error| io::Error::other(format!("cannot mount {device}: {error}; see the kernel's log")))
}

pub(super) fn unmount(directory: &Path, files: &PairFiles) -> io::Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        kill_users(files)?;
        match rustix::mount::unmount(directory, UnmountFlags::empty()) {
            // The last two: it is not mounted.
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) if Instant::now() < deadline => sleep(RELEASE_POLL),
            Err(error) => {
                let directory = directory.display();
                return Err(io::Error::other(format!(
                    "cannot unmount {directory}: {error}; `fuser -vm {directory}` shows who uses it"
                )));
            }
        }
    }
}

/// Kills the other processes of this program that have opened the pool. It tolerates that at any time, as it does a power cut.
pub(super) fn kill_users(files: &PairFiles) -> io::Result<()> {
    let mark = files.transient("users");
    for process in fs::read_dir("/proc")?.flatten() {
        let id = process.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        let Some(id) = id.filter(|id| *id != getpid()) else { continue };
        let mut open = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        if open.any(|file| fs::read_link(file.path()).is_ok_and(|path| path == mark)) {
            // It may have ended by itself.
            let _ = kill_process(id, Signal::KILL);
        }
    }
    Ok(())
}
