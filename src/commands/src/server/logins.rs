//! The processes that serve the controllers' logins.

use std::fs;

use anyhow::Context;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::instance::Instance;

/// Ends them, and returns their number. The pool tolerates that at any time, as it does a power cut.
pub(super) fn end(instance: &Instance) -> anyhow::Result<usize> {
    let command_line = instance.login_command_line();
    let mut ended = 0;
    for entry in fs::read_dir("/proc").context("cannot list the processes")?.flatten() {
        let id = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        if let Some(id) = id
            && fs::read(entry.path().join("cmdline")).is_ok_and(|line| line == command_line.as_bytes())
        {
            match kill_process(id, Signal::TERM) {
                Ok(()) | Err(Errno::SRCH) => ended += 1,
                Err(error) => return Err(error).context("cannot end a login"),
            }
        }
    }
    Ok(ended)
}
