//! Runs other programs, each with a deadline.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

/// Enough for each tool that does not write much to a disk.
const LIMIT: Duration = Duration::from_secs(120);
const SHORTEST_POLL: Duration = Duration::from_micros(500);
const LONGEST_POLL: Duration = Duration::from_millis(20);
const MAX_OUTPUT_BYTES: u64 = 16 << 20;

/// Tools that were killed and have not ended, as they hang in the kernel; by what they do.
static HUNG: Mutex<Vec<(String, Child)>> = Mutex::new(Vec::new());

#[derive(Debug, thiserror::Error)]
#[error("{label} failed: {printed}")]
struct Failure {
    label: String,
    code: Option<i32>,
    printed: String,
}

/// For a tool that answers "no" with the exit code 1. BusyBox has that code for errors too, but then prints a message.
pub(crate) fn ask_tool(program: &str, arguments: &[&str]) -> io::Result<bool> {
    let Err(error) = tool(program, arguments) else { return Ok(true) };
    let failure = error.get_ref().and_then(|inner| inner.downcast_ref::<Failure>());
    let is_no = failure.is_some_and(|failure| failure.code == Some(1) && failure.printed.is_empty());
    if is_no { Ok(false) } else { Err(error) }
}

/// Returns the tool's output. An error names the tool and the first word of its arguments; others may be secret.
pub(crate) fn tool(program: &str, arguments: &[&str]) -> io::Result<String> {
    tool_within(LIMIT, program, arguments)
}

pub(crate) fn tool_within(limit: Duration, program: &str, arguments: &[&str]) -> io::Result<String> {
    let verb = arguments.first().and_then(|first| first.split(' ').next()).unwrap_or_default();
    let label = format!("`{program} {verb}`");
    if is_hung(&label) {
        return Err(io::Error::other(format!("an earlier {label} hangs; see the kernel's log")));
    }
    // Unlike a pipe, a file needs no reader while the tool runs.
    let capture = || memfd_create("output", MemfdFlags::CLOEXEC).map(File::from);
    let (stdout, stderr) = (capture()?, capture()?);
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::new(error.kind(), format!("cannot run {program}: {error}")))?;
    let begun = Instant::now();
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if begun.elapsed() < limit => {
                sleep((begun.elapsed() / 10).clamp(SHORTEST_POLL, LONGEST_POLL))
            }
            None => {
                let error =
                    io::Error::other(format!("{label} has not ended within {limit:?}; see the kernel's log"));
                child.kill()?;
                HUNG.lock().push((label, child));
                return Err(error);
            }
        }
    };
    if status.success() {
        return Ok(text_of(stdout)?.trim().to_owned());
    }
    let printed = Vec::from_iter(text_of(stderr)?.split_whitespace()).join(" ");
    Err(io::Error::other(Failure { label, code: status.code(), printed }))
}

fn is_hung(label: &str) -> bool {
    let mut hung = HUNG.lock();
    hung.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
    hung.iter().any(|(other, _)| other == label)
}

fn text_of(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_that_does_not_end_is_killed() {
        let error = tool_within(Duration::from_millis(50), "sleep", &["600"]).unwrap_err();
        assert!(error.to_string().contains("`sleep 600` has not ended within 50ms"), "{error}");
        while is_hung("`sleep 600`") {
            sleep(SHORTEST_POLL);
        }
    }

    #[test]
    fn only_a_silent_exit_code_of_one_means_no() {
        let answers = ["true", "false", "echo broken >&2; false", "exit 2", "kill -9 $$"]
            .map(|script| ask_tool("sh", &["-c", script]).ok());
        assert_eq!(answers, [Some(true), Some(false), None, None, None]);
    }

    #[test]
    fn an_error_has_the_message_of_the_tool_and_no_secret() {
        assert_eq!(tool("echo", &["one", "two"]).unwrap(), "one two");
        let error = tool("sh", &["-c", "echo not so >&2; false # secret"]).unwrap_err();
        assert_eq!(error.to_string(), "`sh -c` failed: not so");
    }
}
