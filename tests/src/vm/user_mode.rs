//! User-Mode Linux: a kernel that is a process of this machine. Its programs run on the real processor, so a node can run KubeVirt
//! with an emulated guest. Only system calls and page faults are slow.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::artifacts::Artifacts;
use super::machine::{Link, MachineSettings, initrd_path};

/// The console is the standard output. With seccomp in place of ptrace, a system call takes half as long.
const KERNEL_ARGUMENTS: [&str; 5] = ["con=null", "con0=null,fd:1", "seccomp=on", "loglevel=5", "oops=panic"];

/// Appends the kernel to a command that executes its arguments. The machine has the link `vec0`, and disks from `/dev/ubda` on.
pub(super) fn append_to(
    command: &mut Command,
    artifacts: &Artifacts,
    settings: &MachineSettings,
) -> Result<()> {
    let MachineSettings { kernel, link: Link::Tap(tap), memory_mib, number, disks, directory, .. } = settings
    else {
        bail!("User-Mode Linux needs a tap device");
    };
    command.args(["taskset", "--cpu-list", &core(*number)?.to_string()]);
    command.arg(artifacts.kernel(*kernel)?).args(KERNEL_ARGUMENTS).args([
        format!("mem={memory_mib}M"),
        format!("initrd={}", initrd_path(directory, *kernel).display()),
        format!("uml_dir={}", directory.display()),
        // Without `gro`, it drops the large packets of other machines.
        format!("vec0:transport=tap,ifname={tap},gro=1,mac=52:54:00:00:02:{number:02x}"),
    ]);
    command.args(disks.iter().enumerate().map(|(index, disk)| format!("ubd{index}={}", disk.display())));
    // The machine's memory is a file there.
    command.env("TMPDIR", "/dev/shm");
    Ok(())
}

/// Each system call switches between two processes of the host. On one core, neither has to wake another core.
fn core(number: u8) -> Result<usize> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default();
    let mut cores = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cores.extend(first.parse::<usize>()?..=last.parse()?);
    }
    cores.into_iter().cycle().nth(number.into()).context("this process has no core")
}
