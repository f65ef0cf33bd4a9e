//! A child process that does not outlive this one.
//!
//! The child exits when its standard input closes, which also happens if this process is killed with SIGKILL.
//! It has its own process group, so that Ctrl-C only reaches this process, which then stops its children in
//! order.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::environment::ProcessEnvironment;

const EXIT_POLL_INTERVAL_MS: u64 = 5;
/// Limits for the end of a log that an error message quotes.
const TAIL_BYTES: u64 = 4096;
const TAIL_LINES: usize = 15;

/// A program with arguments and a log file, which may be running.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    binary: PathBuf,
    arguments: Vec<OsString>,
    environment: ProcessEnvironment,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    pub(crate) fn new(name: &str, binary: &Path, arguments: Vec<OsString>, log: PathBuf) -> Self {
        let environment = ProcessEnvironment::default();
        Self { name: name.to_owned(), binary: binary.to_owned(), arguments, environment, log, child: None }
    }

    pub(crate) fn with_environment(mut self, environment: ProcessEnvironment) -> Self {
        self.environment = environment;
        self
    }

    /// Changes the program, from the next start on.
    pub(crate) fn set_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.binary);
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Starts the process and appends its output to the log.
    pub(crate) fn start(&mut self) -> anyhow::Result<()> {
        if self.pid().is_some() {
            bail!("{} is already running", self.name);
        }
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("cannot open {}", self.log.display()))?;
        let output = log.try_clone().with_context(|| format!("cannot open {}", self.log.display()))?;
        let mut line = self.environment.launcher.clone();
        line.push(self.binary.clone().into());
        let child = Command::new(line.remove(0))
            .args(line)
            .args(&self.arguments)
            // A cluster on a laptop needs no way back to an earlier release.
            .env("RDS_CSI_FINALIZE_AFTER_HOURS", "0")
            .envs(self.environment.environment.iter().cloned())
            .stdin(Stdio::piped())
            .stdout(output)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", self.binary.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// The process ID, or `None` if the process is not running.
    pub(crate) fn pid(&mut self) -> Option<u32> {
        match self.exit_status() {
            Ok(None) => self.child.as_ref().map(Child::id),
            Ok(Some(_)) | Err(_) => None,
        }
    }

    /// The exit status, or `None` while the process is running.
    pub(crate) fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        match &mut self.child {
            Some(child) => {
                child.try_wait().with_context(|| format!("cannot read the exit status of {}", self.name))
            }
            None => bail!("{} was never started", self.name),
        }
    }

    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) fn kill(&mut self) -> anyhow::Result<()> {
        let Some(child) = &mut self.child else { bail!("{} was never started", self.name) };
        child.kill().with_context(|| format!("cannot kill {}", self.name))?;
        child.wait().with_context(|| format!("cannot read the exit status of {}", self.name))?;
        Ok(())
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        let Some(pid) = self.pid() else { bail!("{} is not running", self.name) };
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("invalid process ID")?;
        kill_process(pid, signal).with_context(|| format!("cannot send a signal to {}", self.name))
    }

    pub(crate) async fn wait_for_exit(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            if Instant::now() >= deadline {
                bail!("{} is still running after {} ms", self.name, limit.as_millis());
            }
            sleep(Duration::from_millis(EXIT_POLL_INTERVAL_MS)).await;
        }
    }

    /// The end of the log, for error messages.
    pub(crate) fn log_tail(&self) -> String {
        match tail(&self.log) {
            Ok(text) => format!("end of {}:\n{text}", self.log.display()),
            Err(error) => format!("cannot read its log {}: {error}", self.log.display()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.pid().is_some()
            && let Err(error) = self.kill()
        {
            tracing::warn!(
                name = self.name,
                error = format!("{error:#}"),
                "cannot kill a child process; it may still be running"
            );
        }
    }
}

fn tail(path: &Path) -> io::Result<String> {
    let size_bytes = fs::metadata(path)?.len();
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(size_bytes.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dev::tests::TURN;

    const LIMIT: Duration = Duration::from_secs(10);

    fn shell(directory: &Path, script: &str) -> Process {
        let arguments = vec!["-c".into(), script.into()];
        Process::new("child", Path::new("/bin/sh"), arguments, directory.join("child.log"))
    }

    #[tokio::test]
    async fn each_run_appends_its_output_to_the_log() {
        let _turn = TURN.lock().await;
        let directory = tempfile::tempdir().unwrap();
        let mut process = shell(directory.path(), "echo out; echo err >&2; exit 3");
        for _ in 0..2 {
            process.start().unwrap();
            assert_eq!(process.wait_for_exit(LIMIT).await.unwrap().code(), Some(3));
        }
        let log = fs::read_to_string(directory.path().join("child.log")).unwrap();
        assert_eq!(log.matches("out").count() + log.matches("err").count(), 4, "{log}");
        assert!(process.log_tail().contains("err"));
    }

    #[tokio::test]
    async fn a_dropped_process_is_killed_even_if_it_is_suspended() {
        let _turn = TURN.lock().await;
        let directory = tempfile::tempdir().unwrap();
        let mut process = shell(directory.path(), "exec sleep 1000");
        process.start().unwrap();
        process.signal(Signal::STOP).unwrap();
        let pid = process.pid().unwrap();
        drop(process);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[tokio::test]
    async fn a_child_can_detect_that_its_standard_input_closed() {
        let _turn = TURN.lock().await;
        let directory = tempfile::tempdir().unwrap();
        let mut process = shell(directory.path(), "cat; exit 7");
        process.start().unwrap();
        assert!(process.wait_for_exit(Duration::from_millis(50)).await.is_err());
        drop(process.child.as_mut().unwrap().stdin.take());
        assert_eq!(process.wait_for_exit(LIMIT).await.unwrap().code(), Some(7));
    }
}
