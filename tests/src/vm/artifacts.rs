//! The files that `tests/vm/prepare` created in `target/vm`. Tests fail without them.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, ensure};

/// The solution if a file is missing or outdated.
const REMEDY: &str = "run tests/vm/prepare (tests/all does)";

/// Directories of QEMU's shared libraries and firmware in the unpacked packages.
const LIBRARIES: &[&str] = &["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"];
const FIRMWARE: &[&str] = &["usr/share/qemu", "usr/share/seabios"];

/// The variable that selects [`Kernel::Newest`] for the servers of a lab.
const SERVER_KERNEL: &str = "SERVER_KERNEL";

/// A kernel for guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kernel {
    /// Linux 6.1 of Debian's stable release. After a refused reconnect it retries until `ctrl_loss_tmo`.
    Old,
    /// Linux 6.12 of the next release. It removes the NVMe controller after the first refusal.
    New,
    /// Linux 6.18, whose XFS runs a file's first writes in parallel. Only `tests/vm/prepare parallel` downloads it.
    Parallel,
    /// The newest one in the next release's backports. Only `tests/vm/prepare newest` downloads it.
    Newest,
    /// User-Mode Linux, which needs no QEMU. Only `tests/vm/prepare user-mode` compiles it.
    UserMode,
}

impl Kernel {
    /// What a lab's server runs in place of this kernel.
    pub fn on_server(self) -> Self {
        let wants_newest = env::var_os(SERVER_KERNEL).is_some_and(|value| value == "newest");
        if self == Self::New && wants_newest { Self::Newest } else { self }
    }

    /// The kernel's name in file names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Old => "kernel-old",
            Self::New => "kernel-new",
            Self::Parallel => "kernel-parallel",
            Self::Newest => "kernel-newest",
            Self::UserMode => "user-mode",
        }
    }
}

/// The directory of the prepared files.
#[derive(Debug, Clone)]
pub struct Artifacts {
    directory: PathBuf,
}

impl Artifacts {
    /// Finds the prepared files, and checks that they are complete.
    pub fn find() -> Result<Self> {
        let root =
            Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the tests have no parent directory")?;
        let found = Self { directory: root.join("target/vm") };
        for needed in [found.qemu(), found.busybox(), found.sshd()] {
            ensure!(needed.is_file(), "{} is missing: {REMEDY}", needed.display());
        }
        for kernel in [Kernel::Old, Kernel::New] {
            found.kernel(kernel)?;
            found.modules(kernel)?;
        }
        if let Some(value) = env::var_os(SERVER_KERNEL).filter(|value| !value.is_empty()) {
            ensure!(value == "newest", "{SERVER_KERNEL} is {}: use `newest`, or unset it", value.display());
            ensure!(found.kernel(Kernel::Newest).is_ok(), "{SERVER_KERNEL} needs `tests/vm/prepare newest`");
        }
        Ok(found)
    }

    /// The directory of a lab's files.
    pub(super) fn lab(&self, name: &str) -> PathBuf {
        self.directory.join(format!("lab-{name}"))
    }

    /// sshd and sudo, with the packages that they need and this machine lacks.
    pub fn server_packages(&self) -> PathBuf {
        self.directory.join("packages/server")
    }

    /// The disk of a whole Debian system.
    pub(super) fn debian(&self, role: &str) -> Result<PathBuf> {
        let path = self.directory.join(format!("debian-{role}.img"));
        ensure!(path.is_file(), "{} is missing: run `tests/vm/prepare {role}`", path.display());
        Ok(path)
    }

    /// The files of these packages.
    pub(super) fn server_root(&self) -> PathBuf {
        self.directory.join("server")
    }

    pub(super) fn sshd(&self) -> PathBuf {
        self.server_root().join("usr/sbin/sshd")
    }

    /// What a server of a pair needs of drbd-utils, each with its path in a guest.
    pub fn drbd_tools(&self) -> Result<[(&'static str, PathBuf); 2]> {
        let root = self.directory.join("drbd");
        ensure!(root.is_dir(), "{} is missing: run `tests/vm/prepare drbd`", root.display());
        Ok(["lib/drbd/drbdsetup-84", "sbin/drbdmeta"].map(|path| (path, root.join(path))))
    }

    /// The versions of the emulator and the kernels, in one line.
    pub fn versions(&self) -> Result<String> {
        let path = self.directory.join("versions");
        let text = fs::read_to_string(&path).with_context(|| format!("{}: {REMEDY}", path.display()))?;
        let modules = self.modules(Kernel::New.on_server())?;
        let release = modules.file_name().unwrap_or_default().display();
        Ok(format!("{}; servers run {release}", text.lines().collect::<Vec<_>>().join(", ")))
    }

    fn programs(&self) -> PathBuf {
        self.directory.join("programs")
    }

    pub fn qemu(&self) -> PathBuf {
        self.programs().join("usr/bin/qemu-system-x86_64")
    }

    /// The paths of the emulator's libraries, for `LD_LIBRARY_PATH`.
    pub fn libraries(&self) -> String {
        library_path(&self.programs())
    }

    /// The paths of the emulator's firmware.
    pub fn firmware(&self) -> Vec<PathBuf> {
        FIRMWARE.iter().map(|path| self.programs().join(path)).collect()
    }

    /// A statically linked busybox.
    pub fn busybox(&self) -> PathBuf {
        self.programs().join("bin/busybox")
    }

    pub fn kernel(&self, kernel: Kernel) -> Result<PathBuf> {
        let directory = self.directory.join(kernel.name());
        match kernel {
            Kernel::Old | Kernel::New | Kernel::Parallel => only_entry(&directory.join("boot"), "vmlinuz-"),
            Kernel::Newest => only_entry(&self.modules(kernel)?, "vmlinuz"),
            Kernel::UserMode => only_entry(&directory, "linux"),
        }
    }

    pub fn modules(&self, kernel: Kernel) -> Result<PathBuf> {
        let unpacked = self.directory.join(kernel.name());
        let found = ["lib/modules", "usr/lib/modules"].map(|path| unpacked.join(path));
        let directory = found.into_iter().find(|path| path.is_dir());
        only_entry(&directory.with_context(|| format!("{} has no modules: {REMEDY}", kernel.name()))?, "")
    }
}

/// `LD_LIBRARY_PATH` for programs in unpacked packages.
pub(super) fn library_path(root: &Path) -> String {
    let paths = LIBRARIES.iter().map(|path| root.join(path).display().to_string());
    paths.collect::<Vec<_>>().join(":")
}

fn only_entry(directory: &Path, prefix: &str) -> Result<PathBuf> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("{} is missing: {REMEDY}", directory.display()))?
        .collect::<Result<Vec<_>, _>>()?;
    let mut found = entries.iter().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    match (found.next(), found.next()) {
        (Some(entry), None) => Ok(entry.path()),
        _ => anyhow::bail!("{} does not contain exactly one {prefix}*: {REMEDY}", directory.display()),
    }
}
