//! The processes that serve the controllers' logins.

use std::fs;

use anyhow::Context;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

/// Their whole command line, as `deploy/server/serve` starts them.
const COMMAND_LINE: &[u8] = b"rds-csi\0storage-server\0serve\0";

/// Ends them, and returns their number. The pool tolerates that at any time, as it does a power cut.
pub(super) fn end() -> anyhow::Result<usize> {
    let mut ended = 0;
    for entry in fs::read_dir("/proc").context("cannot list the processes")?.flatten() {
        let id = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        if let Some(id) = id
            && fs::read(entry.path().join("cmdline")).is_ok_and(|line| line == COMMAND_LINE)
        {
            match kill_process(id, Signal::TERM) {
                Ok(()) | Err(Errno::SRCH) => ended += 1,
                Err(error) => return Err(error).context("cannot end a login"),
            }
        }
    }
    Ok(ended)
}
