//! Checks of the kernel, the file system and other programs.

use std::path::{Path, PathBuf};
use std::{fs, io};

use appliance::Remedy;

use super::{Outcome, failed, ok, warning};
use crate::config::ServerConfig;
use crate::durable::names;
use crate::file_system::FileSystem;
use crate::firewall;
use crate::nvmet::Nvmet;

/// From this version on, a port can limit the size of commands.
const TRANSFER_LIMIT: (u32, u32) = (7, 1);
const NVMETCLI_UNIT: &str = "nvmet.service";

/// A file of the machine. A simulated one has its files in the directory of its target.
fn machine_path(config: &ServerConfig, path: &str) -> PathBuf {
    config.simulated_nvmet.as_deref().unwrap_or(Path::new("/")).join(path)
}

pub(crate) fn kernel_version(config: &ServerConfig) -> Option<(u32, u32)> {
    parse_kernel_version(&fs::read_to_string(machine_path(config, "proc/sys/kernel/osrelease")).ok()?)
}

/// The first two numbers of a release such as `6.12.57+deb13-amd64`.
pub fn parse_kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn file_system(kind: FileSystem) -> Outcome {
    match kind {
        FileSystem::Xfs => ok("XFS, writable, with reflink"),
        FileSystem::Btrfs => warning(
            "btrfs: a power cut can bring back data that was zeroed or discarded, reads of intact data can fail, and writes \
             can fail for lack of space without overcommitment; move the pool to XFS, as docs/upgrade.md describes",
        ),
        FileSystem::Zfs | FileSystem::Ext4 | FileSystem::Other => ok("writable; the target is simulated"),
    }
}

pub(super) fn zeroing(config: &ServerConfig, nvmet: &Nvmet) -> Outcome {
    let fault = "zeroing more than 256 MiB of a volume at once succeeds and leaves old data";
    let will_limit = || !nvmet.has_port() && kernel_version(config) >= Some(TRANSFER_LIMIT);
    match nvmet.limits_transfers()? {
        Some(false) => {
            warning(format!("{fault}; run {} to prevent that", config.command(Remedy::RestartExports)))
        }
        None if config.simulated_nvmet.is_some() => ok("the target is simulated"),
        None if !will_limit() => {
            warning(format!("{fault}; Linux 7.1 or newer on this machine prevents that"))
        }
        Some(true) | None => ok("the port limits the size of commands"),
    }
}

pub(super) fn other_programs(config: &ServerConfig) -> Vec<(&'static str, Outcome)> {
    let mut outcomes = vec![("nvmetcli", nvmetcli(config))];
    if config.simulated_nvmet.is_none() {
        let usable = firewall::check(config.listen.port());
        outcomes.push(("nftables", usable.and(ok("can hold back the port's packets"))));
    }
    outcomes.extend(flushing_firewall(config).map(|why| ("flush", warning(why))));
    outcomes
}

fn is_enabled(config: &ServerConfig, unit: &str) -> io::Result<bool> {
    let units = machine_path(config, "etc/systemd/system");
    let is_masked = fs::read_link(units.join(unit)).is_ok_and(|target| target == Path::new("/dev/null"));
    let wants_it = |name: &String| {
        (name.ends_with(".wants") || name.ends_with(".requires")) && units.join(name).join(unit).exists()
    };
    Ok(!is_masked && names(&units)?.iter().any(wants_it))
}

/// Debian's file begins with that line, but its unit is not enabled by default.
fn flushing_firewall(config: &ServerConfig) -> Option<&'static str> {
    let rules = fs::read_to_string(machine_path(config, "etc/nftables.conf")).ok()?;
    let flushes = rules.lines().any(|line| line.trim_start().starts_with("flush ruleset"));
    (flushes && is_enabled(config, "nftables.service").ok()?).then_some(
        "each reload of nftables.service removes the driver's tables, and a node that reconnects then can get I/O errors; \
         remove `flush ruleset` from /etc/nftables.conf",
    )
}

fn nvmetcli(config: &ServerConfig) -> Outcome {
    if !is_enabled(config, NVMETCLI_UNIT)? {
        return ok(format!("{NVMETCLI_UNIT} is not enabled"));
    }
    failed(format!(
        "{NVMETCLI_UNIT} is enabled: at boot it opens exports that were cut, and without keys; run `systemctl disable \
         {NVMETCLI_UNIT}`, without --now"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firewall_that_flushes_is_named_only_if_it_is_enabled() {
        let root = tempfile::tempdir().unwrap();
        let config =
            ServerConfig { simulated_nvmet: Some(root.path().to_owned()), ..ServerConfig::default() };
        let (wants, rules) = (
            root.path().join("etc/systemd/system/sysinit.target.wants"),
            root.path().join("etc/nftables.conf"),
        );
        fs::create_dir_all(&wants).unwrap();
        fs::write(&rules, "#!/usr/sbin/nft -f\n\nflush ruleset\n").unwrap();
        assert!(flushing_firewall(&config).is_none());
        fs::write(wants.join("nftables.service"), "").unwrap();
        assert!(flushing_firewall(&config).is_some());
        fs::write(&rules, "# flush ruleset\n").unwrap();
        assert!(flushing_firewall(&config).is_none());
    }
}
