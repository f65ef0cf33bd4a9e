//! Makes the pool's file system use all of its device. The service reads the size for each decision, so it needs no notice.

mod device;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use appliance::Remedy;

use crate::config::ServerConfig;
use crate::durable::at;
use crate::file_system::{self, FileSystem, is_mount_point};
use crate::pair;
use crate::pool::size;
use crate::records::Records;
use crate::system::System;
use crate::tool::{tool, tool_within};
use device::Device;

/// Less is left by alignment, by a partition table, or by XFS, which makes no tiny allocation group.
const MIN_ROOM_BYTES: u64 = 32 << 20;
/// XFS writes the headers of each new allocation group, beside the guests' I/O.
const GROWTH_LIMIT: Duration = Duration::from_secs(600);
/// Several hundred times what `mkfs.xfs` makes.
const MANY_GROUPS: u64 = 1_000;

/// What the file system has of one device. Only btrfs can have several.
struct Part {
    device: Device,
    used_bytes: u64,
    /// The size of an allocation group of XFS, which never changes.
    group_bytes: Option<u64>,
    /// The call that makes it use the whole device.
    program: &'static str,
    arguments: Vec<String>,
}

impl Part {
    fn all(config: &ServerConfig) -> io::Result<Vec<Self>> {
        let directory = fs::canonicalize(&config.directory).map_err(at(&config.directory))?;
        let mount = directory.ancestors().find(|path| is_mount_point(path)).unwrap_or(&directory);
        let mount = mount.to_string_lossy();
        match FileSystem::of(&directory)? {
            FileSystem::Xfs => Ok(vec![Self::of_xfs(&mount)?]),
            FileSystem::Btrfs => Self::of_btrfs(&mount),
            FileSystem::Zfs | FileSystem::Ext4 | FileSystem::Other => {
                Err(io::Error::other(format!("{} is neither on XFS nor on btrfs", directory.display())))
            }
        }
    }

    /// statfs(2) would leave out the log, which has up to 2 GiB.
    fn of_xfs(mount: &str) -> io::Result<Self> {
        let geometry = tool("xfs_growfs", &["-n", mount])?;
        let data = geometry.lines().find(|line| line.contains("imaxpct=")).unwrap_or_default();
        let number = |text: &str, name: &str| {
            let found = text.split([' ', ',']).find_map(|word| word.strip_prefix(name)?.parse::<u64>().ok());
            found.ok_or_else(|| io::Error::other(format!("`xfs_growfs -n {mount}` shows no size")))
        };
        let block_bytes = number(data, "bsize=")?;
        Ok(Self {
            device: Device::numbered(fs::metadata(mount)?.dev())?,
            used_bytes: number(data, "blocks=")?.saturating_mul(block_bytes),
            group_bytes: Some(number(&geometry, "agsize=")?.saturating_mul(block_bytes)),
            program: "xfs_growfs",
            arguments: ["-d", mount].map(str::to_owned).into(),
        })
    }

    fn of_btrfs(mount: &str) -> io::Result<Vec<Self>> {
        let mut parts = Vec::new();
        for line in tool("btrfs", &["filesystem", "show", "--raw", mount])?.lines() {
            if let ["devid", id, "size", bytes, .., "path", path] =
                Vec::from_iter(line.split_whitespace())[..]
            {
                parts.push(Self {
                    device: Device::numbered(fs::metadata(path).map_err(at(Path::new(path)))?.rdev())?,
                    used_bytes: bytes.parse().map_err(io::Error::other)?,
                    group_bytes: None,
                    program: "btrfs",
                    arguments: ["filesystem", "resize", &format!("{id}:max"), mount]
                        .map(str::to_owned)
                        .into(),
                });
            }
        }
        if parts.is_empty() {
            return Err(io::Error::other(format!("`btrfs filesystem show {mount}` shows no device")));
        }
        Ok(parts)
    }

    fn has_room(&self) -> bool {
        self.device.size_bytes.saturating_sub(self.used_bytes) >= MIN_ROOM_BYTES
    }

    fn excess_of_groups(&self) -> Option<String> {
        let groups = self.device.size_bytes.checked_div(self.group_bytes?)?;
        (groups > MANY_GROUPS).then(|| {
            format!(
                "on all of {}, XFS has {groups} allocation groups and the log of a small disk, which can make mounts and \
                 writes slow, and cannot be undone; a new pool suits a disk of this size better",
                self.device
            )
        })
    }

    fn command(&self) -> String {
        format!("`{} {}`", self.program, self.arguments.join(" "))
    }

    fn describe(&self) -> String {
        let (device, whole) = (&self.device, size(self.device.size_bytes));
        let used = if self.has_room() { size(self.used_bytes) } else { "all".to_owned() };
        format!("the file system uses {used} of {device} ({whole})")
    }

    /// The commands that the operator has to run once the disk is larger.
    fn steps(&self, config: &ServerConfig) -> String {
        let own = [config.command(Remedy::Grow)];
        Vec::from_iter(self.device.steps().into_iter().chain(own)).join(", then ")
    }

    /// Says what to do about room that only a larger partition would reach.
    fn unpartitioned(&self, config: &ServerConfig) -> Option<String> {
        let (bytes, partition) = self.device.unpartitioned()?;
        Some(format!(
            "{} behind the partition {partition} are unused; run {}",
            size(bytes),
            self.steps(config)
        ))
    }
}

/// Grows the pool, which may be in use. Returns the lines of a report.
pub fn grow(config: &ServerConfig, is_dry_run: bool) -> io::Result<Vec<String>> {
    let mirror = config.pair.as_ref().map(|_| pair::growth::grow_device(config, MIN_ROOM_BYTES, is_dry_run));
    let mut lines = Vec::from_iter(mirror.transpose()?.flatten());
    // Without its disk, the directory is on the system's file system.
    Records::open(config, &System::of(config))?;
    if !file_system::has_own_disk(config) {
        return Err(io::Error::other(
            "this simulated pool has no disk of its own; change capacity_bytes instead",
        ));
    }
    let (parts, is_explained) = (Part::all(config)?, !lines.is_empty());
    let unpartitioned = Vec::from_iter(parts.iter().filter_map(|part| part.unpartitioned(config)));
    if !parts.iter().any(Part::has_room) && !unpartitioned.is_empty() {
        return Err(io::Error::other(format!("{}. Nothing was changed", unpartitioned.join("; "))));
    }
    for part in parts.iter().filter(|part| part.has_room() || !is_explained) {
        lines.push(if !part.has_room() {
            format!("{}: nothing to grow. Enlarge the disk, and run {}", part.describe(), part.steps(config))
        } else if is_dry_run {
            format!("{}; would run {}", part.describe(), part.command())
        } else {
            tool_within(
                GROWTH_LIMIT,
                part.program,
                &Vec::from_iter(part.arguments.iter().map(String::as_str)),
            )?;
            let [before, after] = [part.used_bytes, part.device.size_bytes].map(size);
            format!("the file system on {} has grown from {before} to {after}", part.device)
        });
    }
    lines.extend(parts.iter().filter_map(Part::excess_of_groups).map(|why| format!("warning: {why}")));
    lines.extend(unpartitioned.into_iter().chain(limit(config, &parts)));
    lines.extend(is_dry_run.then(|| "dry run: nothing was changed".to_owned()));
    Ok(lines)
}

/// Names the setting if it keeps the pool smaller than its devices.
fn limit(config: &ServerConfig, parts: &[Part]) -> Option<String> {
    let whole_bytes: u64 = parts.iter().map(|part| part.device.size_bytes).sum();
    let limit = size(config.capacity_bytes.filter(|bytes| *bytes < whole_bytes)?);
    Some(format!("capacity_bytes limits the pool to {limit}; for more, raise or remove that setting"))
}

/// Whether the disk has room that the pool does not use or is not made for, and the figures with the remedy.
pub(crate) fn unused_room(config: &ServerConfig) -> io::Result<(bool, String)> {
    let parts = Part::all(config)?;
    let grow = config.command(Remedy::Grow);
    let advise = |part: &Part| {
        let on_device = || format!("{}; run {grow}, which calls {}", part.describe(), part.command());
        part.unpartitioned(config).or_else(|| part.has_room().then(on_device))
    };
    let advice =
        Vec::from_iter(parts.iter().flat_map(|part| [advise(part), part.excess_of_groups()]).flatten());
    let has_room = !advice.is_empty();
    let mut lines = if has_room { advice } else { parts.iter().map(Part::describe).collect() };
    lines.extend(limit(config, &parts));
    Ok((has_room, lines.join("; ")))
}
