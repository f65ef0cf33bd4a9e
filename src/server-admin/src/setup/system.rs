//! This machine's tools and files.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use linux::atomic;
use tempfile::{Builder, NamedTempFile};

/// Searched after `PATH`, which lacks some of them after `su`.
const TOOL_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

fn search_path() -> String {
    std::env::var("PATH").map_or_else(|_| TOOL_PATH.to_owned(), |path| format!("{path}:{TOOL_PATH}"))
}

pub(super) fn has(tool: &str) -> bool {
    std::env::split_paths(&search_path()).any(|directory| directory.join(tool).is_file())
}

pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// A call of a tool, without a shell and without questions. It has no time limit: the operator watches, and may interrupt it.
pub(super) struct Tool(Command);

pub(super) fn tool(name: &str, arguments: &[&str]) -> Tool {
    let mut command = Command::new(name);
    command.args(arguments).stdin(Stdio::null());
    command.env("PATH", search_path()).env("LC_ALL", "C").env("DEBIAN_FRONTEND", "noninteractive");
    // apt-get would restart services, also those of a pair that has no exemption yet.
    command.env("NEEDRESTART_SUSPEND", "1");
    Tool(command)
}

impl Tool {
    pub(super) fn with(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.0.arg(argument);
        self
    }

    pub(super) fn reading(mut self, input: impl Into<Stdio>) -> Self {
        self.0.stdin(input);
        self
    }

    /// Returns the standard output. An error has the tool's message.
    pub(super) fn run(mut self) -> Result<String> {
        let name = self.0.get_program().display().to_string();
        let output = self.0.output().with_context(|| format!("cannot run {name}"))?;
        let message = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{name} failed ({}): {}", output.status, message.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    pub(super) fn succeeds(self) -> bool {
        self.run().is_ok()
    }
}

/// `None` if the file does not exist.
pub(super) fn read(path: impl AsRef<Path>) -> Result<Option<Vec<u8>>> {
    match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some).with_context(|| format!("cannot read {}", path.as_ref().display())),
    }
}

/// Replaces a file, so that a power cut leaves either the old or the new one.
pub(super) fn write(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    // A symbolic link stays one.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let create = |directory: &Path| -> io::Result<NamedTempFile> {
        fs::create_dir_all(directory)?;
        // systemd ignores this name, and the next run reuses it.
        let next = Builder::new()
            .prefix(".rds-csi.next")
            .rand_bytes(0)
            .make_in(directory, |next| File::create(next))?;
        next.as_file().set_permissions(Permissions::from_mode(mode))?;
        Ok(next)
    };
    let directory =
        atomic::replace(path, content, create).with_context(|| format!("cannot write {}", path.display()))?;
    // With SELinux, sshd reads only keys that have their label.
    if has("restorecon") {
        tool("restorecon", &[]).with(directory).with(path).run()?;
    }
    Ok(())
}

/// The file may be missing.
pub(super) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Replaces a file by a symbolic link.
pub(super) fn link(path: &Path, target: &Path) -> Result<()> {
    remove(path)?;
    symlink(target, path).with_context(|| format!("cannot create {}", path.display()))
}

/// Adds a line to a file, and keeps all others as they are.
pub(super) fn append(path: &Path, line: &str) -> Result<()> {
    let mut content = read(path)?.unwrap_or_default();
    if content.last().is_some_and(|last| *last != b'\n') {
        content.push(b'\n');
    }
    content.extend(line.bytes().chain(*b"\n"));
    write(path, &content, fs::metadata(path).map_or(0o644, |found| found.permissions().mode()))
}
