//! The processes that serve the controllers: their logins, and the pool's service.

use std::fs;

use anyhow::Context;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::instance::Instance;
use super::setup::restart_service;

/// Ends the logins, and returns their number. The service restarts if it is running. The pool tolerates both at any time, as
/// it does a power cut.
pub(super) fn end(instance: &Instance, is_pair: bool) -> anyhow::Result<usize> {
    let command_lines = instance.login_command_lines();
    let mut ended = 0;
    for entry in fs::read_dir("/proc").context("cannot list the processes")?.flatten() {
        let id = entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
        if let Some(id) = id
            && fs::read_to_string(entry.path().join("cmdline"))
                .is_ok_and(|line| command_lines.contains(&line))
        {
            match kill_process(id, Signal::TERM) {
                Ok(()) | Err(Errno::SRCH) => ended += 1,
                Err(error) => return Err(error).context("cannot end a login"),
            }
        }
    }
    restart_service(instance, is_pair)?;
    Ok(ended)
}
