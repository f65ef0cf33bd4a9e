//! Creates the initial RAM disk of the guests: init, busybox, kernel modules, the programs under test, and
//! the tools that the node plugin calls. Programs and tools are copied from this machine, with their
//! libraries.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::artifacts::{Artifacts, Kernel, library_path};
use super::cpio::Archive;
use super::modules;
use crate::tools;

/// Kernel modules for the target and the hosts.
const MODULES: &[&str] = &[
    "configfs",
    "loop",
    "nvmet",
    "nvmet-tcp",
    "nvme-fabrics",
    "nvme-tcp",
    "virtio_pci",
    "virtio_net",
    "virtio_blk",
    "ext4",
    "xfs",
    "nf_tables",
    "nft_fib_inet",
    "tcp_diag",
];

/// The tools, by Debian package.
const TOOLS: &[(&str, &[&str])] = &[
    ("mount", &["mount", "umount", "losetup"]),
    ("util-linux", &["blkdiscard", "blkid", "blockdev", "findmnt", "flock", "setpriv", "wipefs"]),
    ("nftables", &["nft"]),
    ("e2fsprogs", &["mkfs.ext4", "e2fsck", "fsck.ext4", "resize2fs", "dumpe2fs", "tune2fs"]),
    ("xfsprogs", &["mkfs.xfs", "xfs_growfs", "xfs_repair", "xfs_io"]),
];

/// Directories of the tools, in search order.
const TOOL_PATH: &[&str] = &["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Configuration files of the tools.
const SETTINGS: &[&str] = &["/etc/mke2fs.conf"];

const INIT: &str = include_str!("../../vm/init.sh");

/// What differs between the initial RAM disks of one kernel.
#[derive(Debug, Default)]
pub struct Contents<'a> {
    /// The program that init starts. The machine is switched off when it ends.
    pub agent: PathBuf,
    pub more_modules: &'a [&'a str],
    /// By Debian package.
    pub more_tools: &'a [(&'a str, &'a [&'a str])],
    /// Paths in the guest, with the program on the host.
    pub more_programs: &'a [(&'a str, PathBuf)],
    /// Paths with their text.
    pub more_files: &'a [(&'a str, &'a str)],
}

/// Writes the initial RAM disk of a lab's machines with `kernel` to `path`.
pub(super) fn write(artifacts: &Artifacts, kernel: Kernel, path: &Path) -> Result<()> {
    write_with(artifacts, kernel, &Contents { agent: tools::vm_agent()?, ..Contents::default() }, path)
}

pub(super) fn write_with(
    artifacts: &Artifacts,
    kernel: Kernel,
    contents: &Contents<'_>,
    path: &Path,
) -> Result<()> {
    let scratch = path.parent().context("the path of the initial RAM disk has no directory")?;
    let mut archive = Archive::default();
    archive.add("init", INIT.as_bytes());
    archive.add("bin/busybox", &read(&artifacts.busybox())?);
    for (name, text) in contents.more_files {
        archive.add(name.trim_start_matches('/'), text.as_bytes());
    }
    let mut files = system_tools(&[TOOLS, contents.more_tools].concat())?;
    for (name, program) in contents.more_programs {
        archive.add(name, &read(program)?);
        files.extend(libraries(program)?);
    }
    let server_root = artifacts.server_root();
    files.extend(libraries_with(&artifacts.sshd(), &library_path(&server_root))?);
    files.insert(artifacts.sshd());
    let (login, script) = super::target::LOGIN;
    archive.add(login.trim_start_matches('/'), script.as_bytes());
    for (name, program) in [("rds-csi", tools::rds_csi_of_guests()?), ("vm-agent", contents.agent.clone())] {
        archive.add(&format!("bin/{name}"), &stripped(&program, &scratch.join(name))?);
        files.extend(libraries(&program)?);
    }
    let modules =
        modules::in_order(&artifacts.modules(kernel)?, &[MODULES, contents.more_modules].concat(), scratch)?;
    for module in &modules {
        archive.add(&format!("modules/{}.ko", module.name), &module.content);
    }
    let order: String = modules.iter().map(|module| format!("{}\n", module.name)).collect();
    archive.add("modules/order", order.as_bytes());
    for file in files {
        let name = file.trim_prefix(&server_root).display().to_string();
        archive.add(name.trim_start_matches('/'), &read(&file)?);
    }
    fs::write(path, archive.finish()).with_context(|| format!("cannot write {}", path.display()))
}

/// All tools with their libraries and configuration files. Fails if a tool is missing.
fn system_tools(tools: &[(&str, &[&str])]) -> Result<BTreeSet<PathBuf>> {
    let mut files: BTreeSet<PathBuf> = SETTINGS.iter().map(PathBuf::from).collect();
    for (package, names) in tools {
        for name in *names {
            let tool = tool(package, name)?;
            files.extend(libraries(&tool)?);
            files.insert(tool);
        }
    }
    Ok(files)
}

/// The path of a tool on this machine.
pub(super) fn tool(package: &str, name: &str) -> Result<PathBuf> {
    let mut paths = TOOL_PATH.iter().map(|directory| Path::new(directory).join(name));
    let found = paths.find(|path| path.is_file());
    found.with_context(|| format!("{name} is missing: install {package} (tests/all does)"))
}

/// The program without symbols and debug information, which are most of the file. Guests keep it in memory.
fn stripped(program: &Path, scratch: &Path) -> Result<Vec<u8>> {
    let strip = Command::new("strip").arg("--strip-all").arg("-o").args([scratch, program]).status();
    let status = strip.context("cannot run strip: install binutils (tests/all does)")?;
    ensure!(status.success(), "cannot strip {}: {status}", program.display());
    read(scratch)
}

/// The shared libraries of a program, including the loader.
fn libraries(program: &Path) -> Result<Vec<PathBuf>> {
    libraries_with(program, "")
}

pub(super) fn libraries_with(program: &Path, library_path: &str) -> Result<Vec<PathBuf>> {
    // A guest has no cache of the loader, so it would not find a library of a compiler in another place.
    let path = [library_path, "/lib/x86_64-linux-gnu"].join(":");
    let output = Command::new("ldd")
        .arg(program)
        .env("LD_LIBRARY_PATH", path.trim_prefix(':'))
        .output()
        .context("cannot run ldd")?;
    ensure!(output.status.success(), "ldd {} failed: {}", program.display(), output.status);
    Ok(linked(&String::from_utf8_lossy(&output.stdout)))
}

/// The files in the output of `ldd`: `name => path (address)` or `path (address)`.
fn linked(text: &str) -> Vec<PathBuf> {
    text.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loader_is_included() {
        let text = "\tlinux-vdso.so.1 (0x00007ffd)\n\tlibblkid.so.1 => /lib/x86/libblkid.so.1 (0x00007f)\n\
                    \t/lib64/ld-linux-x86-64.so.2 (0x00007f)\n";
        assert_eq!(
            linked(text),
            [Path::new("/lib/x86/libblkid.so.1"), Path::new("/lib64/ld-linux-x86-64.so.2")]
        );
    }
}
