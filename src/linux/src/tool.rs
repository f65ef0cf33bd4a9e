//! Runs the system's tools (`mount`, `mkfs`, `losetup`, …) with a time limit, and never through a shell.
//!
//! After a timeout the tool is killed, and the call returns when it has ended. A process that waits for a
//! device inside the kernel cannot be killed: that is a separate error. If the call is cancelled, the tool is
//! killed without waiting.

use std::ffi::OsStr;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The fixed `PATH` of the tools. Their locale is fixed too, so that messages are in English.
pub const TOOL_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The longest message of a tool in an error, in characters.
const MAX_COMPLAINT_CHARS: usize = 512;
/// The most output of a tool that is kept, in bytes.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;
/// Time limit for a killed tool to end, in ms.
const KILL_LIMIT_MS: u64 = 10_000;

#[derive(Debug, Error)]
pub enum ToolError {
    /// It is not installed or not executable.
    #[error("cannot start {tool}: {source}; install it in the node plugin's image")]
    Start { tool: &'static str, source: io::Error },
    /// It was killed after the time limit, and has ended. What it did until then is unknown.
    #[error("{tool} was stopped after {limit_ms} ms; is the server reachable?")]
    TimedOut { tool: &'static str, limit_ms: u128 },
    /// It was killed after the time limit, and still runs: it may still change the device.
    #[error(
        "{tool} (process {pid}) was killed after {limit_ms} ms and has not ended: it waits for the device"
    )]
    StillRuns { tool: &'static str, pid: u32, limit_ms: u128 },
    #[error("{tool} failed ({status}): {error_output}")]
    Failed { tool: &'static str, status: String, error_output: String },
}

#[derive(Debug)]
pub struct ToolOutput {
    /// The exit status; `None` if a signal ended the tool.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl ToolOutput {
    /// The tool's error message on one line, shortened.
    pub fn error_output(&self) -> String {
        let text = if self.stderr.trim().is_empty() { &self.stdout } else { &self.stderr };
        let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
        line.chars().take(MAX_COMPLAINT_CHARS).collect()
    }
}

/// Runs `tool` and accepts any exit status.
pub async fn run(tool: &'static str, arguments: &[&OsStr], limit: Duration) -> Result<ToolOutput, ToolError> {
    let mut child = Command::new(tool)
        .args(arguments)
        .env_clear()
        .env("PATH", TOOL_PATH)
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| ToolError::Start { tool, source })?;
    match timeout(limit, output_of(&mut child)).await {
        Ok(output) => output.map_err(|source| ToolError::Start { tool, source }),
        Err(_) => Err(stop(tool, child, limit).await),
    }
}

async fn output_of(child: &mut Child) -> io::Result<ToolOutput> {
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let (status, stdout, stderr) = tokio::try_join!(child.wait(), text_of(stdout), text_of(stderr))?;
    Ok(ToolOutput { code: status.code(), stdout, stderr })
}

async fn text_of(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
        // The rest is discarded, but has to be read: a full pipe would block the tool.
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Kills the tool and waits until it has ended, so that it cannot change the volume after the operation.
async fn stop(tool: &'static str, mut child: Child, limit: Duration) -> ToolError {
    let (pid, limit_ms) = (child.id().unwrap_or_default(), limit.as_millis());
    match timeout(Duration::from_millis(KILL_LIMIT_MS), child.kill()).await {
        Ok(Ok(())) => ToolError::TimedOut { tool, limit_ms },
        // It had ended before, and a child process keeps its output open.
        Ok(Err(_)) if matches!(child.try_wait(), Ok(Some(_))) => ToolError::TimedOut { tool, limit_ms },
        Ok(Err(_)) | Err(_) => ToolError::StillRuns { tool, pid, limit_ms },
    }
}

/// Runs `tool`, and fails unless its exit status is 0.
pub async fn succeed(
    tool: &'static str,
    arguments: &[&OsStr],
    limit: Duration,
) -> Result<ToolOutput, ToolError> {
    let output = run(tool, arguments, limit).await?;
    if output.code == Some(0) {
        return Ok(output);
    }
    let status = output.code.map_or("ended by a signal".to_owned(), |code| format!("exit status {code}"));
    Err(ToolError::Failed { tool, status, error_output: output.error_output() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    const LIMIT: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn the_error_has_the_tools_message() {
        let error = succeed("ls", &["/no/such/place".as_ref()], LIMIT).await.unwrap_err().to_string();
        assert!(error.contains("ls failed (exit status 2)") && error.contains("No such file"), "{error}");
    }

    #[tokio::test]
    async fn a_hanging_tool_has_ended_when_the_call_returns() {
        let directory = tempfile::tempdir().unwrap();
        let pid_file = directory.path().join("pid");
        let script = format!("echo $$ > {}; exec sleep 60", pid_file.display());
        let limit = Duration::from_secs(2);
        let error = run("sh", &["-c".as_ref(), script.as_ref()], limit).await.unwrap_err();
        assert!(matches!(error, ToolError::TimedOut { tool: "sh", limit_ms: 2000 }), "{error}");
        let pid = std::fs::read_to_string(pid_file).unwrap();
        assert!(!Path::new("/proc").join(pid.trim()).exists(), "it still runs, or was not waited for");
    }

    #[tokio::test]
    async fn a_missing_tool_is_named() {
        let error = run("no-such-tool", &[], LIMIT).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot start no-such-tool"), "{error}");
    }
}
