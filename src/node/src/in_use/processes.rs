//! Finds the processes that have a block device open, and the mount namespaces in which it is mounted:
//! proc(5).
//!
//! | Process | Result |
//! |---|---|
//! | has a descriptor of the device or of a partition | holder |
//! | ended during the scan | ignored |
//! | kernel thread | has no descriptors |
//! | its first thread has ended, others run | its other threads are checked |
//! | cannot be read | unreadable: it may be a holder |
//! | has an unreadable descriptor of a file on a block device other than the machine's root | ignored, see `is_on_another_device` |
//! | has another unreadable descriptor | the scan fails |
//!
//! The scan misses a mapping of a device whose descriptor was closed, a descriptor in transit through a
//! socket, one that is registered with io_uring and closed, and a descriptor of an NVMe namespace's character
//! device (`/dev/ng…`).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::kernel::BlockDevices;
use crate::fabric::sysfs::{Number, UNNAMED_MAJOR, at, names_in, parse_number};

/// The initial PID namespace, as the kernel has numbered it since Linux 3.8 (`PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";

pub(super) struct Search<'a> {
    /// The device and its partitions.
    pub(super) numbers: &'a [Number],
    /// Our own claim, which does not count: `<pid>/fd/<number>` under `/proc`.
    pub(super) own_claim: Option<PathBuf>,
    pub(super) blocks: &'a dyn BlockDevices,
}

#[derive(Debug, Default)]
pub(super) struct Processes {
    /// Processes and mounts, each with the device that it uses.
    pub(super) holders: Vec<(Number, String)>,
    /// Processes whose descriptors or mounts cannot be read.
    pub(super) unreadable: Vec<String>,
}

pub(super) fn scan(proc: &Path, search: &Search<'_>) -> io::Result<Processes> {
    let mut found = Processes::default();
    let mut namespaces = BTreeSet::new();
    for pid in pids(proc)? {
        let process = proc.join(pid.to_string());
        let name = || {
            let command = fs::read(process.join("comm")).unwrap_or_default();
            format!("process {pid} ({})", printable(String::from_utf8_lossy(&command).trim_end()))
        };
        match open_of(proc, &process, search) {
            Ok(open) => found.holders.extend(open.into_iter().map(|number| (number, name()))),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => found.unreadable.push(name()),
            Err(error) if is_gone(&error) => continue,
            Err(error) => return Err(at(&process)(error)),
        }
        match mounts(&process, &mut namespaces, search.numbers) {
            Ok(points) => found.holders.extend(points.iter().map(|(number, at)| {
                (*number, format!("mounted at {} in the mount namespace of {}", printable(at), name()))
            })),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => found.unreadable.push(name()),
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(at(&process)(error)),
        }
    }
    found.unreadable.dedup();
    Ok(found)
}

/// A pod can choose this text, and it appears in events, so control characters are replaced.
fn printable(text: &str) -> String {
    text.chars().map(|character| if character.is_control() { ' ' } else { character }).collect()
}

fn pids(proc: &Path) -> io::Result<BTreeSet<u32>> {
    let pids = names_in(proc)?.iter().filter_map(|name| name.parse().ok()).collect::<BTreeSet<_>>();
    // There is always a process: an empty list means a wrong `/proc`.
    if pids.is_empty() {
        Err(io::Error::other(format!("{} has no processes", proc.display())))
    } else {
        Ok(pids)
    }
}

/// Whether `proc` shows all processes of the machine, and not only those of a container.
pub(super) fn shows_all_processes(proc: &Path) -> io::Result<bool> {
    let link = proc.join("1/ns/pid");
    let namespace = fs::read_link(&link).map_err(|error| {
        let denied = error.kind() == io::ErrorKind::PermissionDenied;
        let advice = if denied { "; the container needs root and CAP_SYS_PTRACE" } else { "" };
        io::Error::new(error.kind(), format!("{}: {error}{advice}", link.display()))
    })?;
    Ok(namespace == Path::new(INITIAL_PID_NAMESPACE))
}

/// Whether the first process of `proc` belongs to this container, as it does without `hostPID`.
pub(super) fn is_first_in_own_container(proc: &Path) -> io::Result<bool> {
    let mounts_of = |process: &str| {
        let link = proc.join(process).join("ns/mnt");
        fs::read_link(&link).map_err(at(&link))
    };
    Ok(mounts_of("1")? == mounts_of("self")?)
}

fn open_of(proc: &Path, process: &Path, search: &Search<'_>) -> io::Result<BTreeSet<Number>> {
    if let Some(open) = open_in(proc, &process.join("fd"), search)? {
        return Ok(open);
    }
    // No descriptors: a kernel thread, a daemon that needs none, or a process whose first thread has ended.
    let mut open = BTreeSet::new();
    for thread in fs::read_dir(process.join("task"))? {
        match open_in(proc, &thread?.path().join("fd"), search) {
            Ok(found) => open.extend(found.unwrap_or_default()),
            Err(error) if is_gone(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(open)
}

/// `None` if there are no descriptors.
fn open_in(proc: &Path, descriptors: &Path, search: &Search<'_>) -> io::Result<Option<BTreeSet<Number>>> {
    let mut open = None;
    for descriptor in fs::read_dir(descriptors)? {
        let open: &mut BTreeSet<Number> = open.get_or_insert_default();
        let descriptor = descriptor?.path();
        if search.own_claim.as_deref() == descriptor.strip_prefix(proc).ok() {
            continue;
        }
        match device_of(&descriptor, search) {
            Ok(number) => open.extend(number),
            Err(error) if is_gone(&error) => {}
            Err(error) => match is_on_another_device(proc, descriptors, &descriptor) {
                Ok(true) => {}
                Ok(false) => return Err(error),
                Err(other) if is_gone(&other) => {}
                Err(other) => return Err(other),
            },
        }
    }
    Ok(open)
}

/// Whether the file of a descriptor is on a block device other than the machine's root. A file system that
/// has lost its device returns errors for its files while they are open; that must not keep all other volumes
/// connected. The file cannot be a device node, as those are not on such a file system.
fn is_on_another_device(proc: &Path, descriptors: &Path, descriptor: &Path) -> io::Result<bool> {
    let (Some(process), Some(name)) = (descriptors.parent(), descriptor.file_name()) else {
        return Ok(false);
    };
    let info = fs::read_to_string(process.join("fdinfo").join(name))?;
    let Some(mount) = info.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim) else {
        return Ok(false);
    };
    let table = fs::read(process.join("mountinfo"))?;
    let table = String::from_utf8_lossy(&table);
    let device = table.lines().find_map(|line| {
        let mut fields = line.split(' ');
        (fields.next() == Some(mount)).then(|| fields.nth(1).and_then(parse_number)).flatten()
    });
    let machine = fs::read(proc.join("1/mountinfo"))?;
    let machine = String::from_utf8_lossy(&machine);
    let root = machine.lines().rev().find_map(|line| {
        let mut fields = line.split(' ').skip(2);
        let (number, _, point) = (fields.next()?, fields.next()?, fields.next()?);
        (point == "/").then(|| parse_number(number)).flatten()
    });
    Ok(match (device, root) {
        (Some(device), Some(root)) => device.0 != UNNAMED_MAJOR && device != root,
        (None, _) | (_, None) => false,
    })
}

fn device_of(descriptor: &Path, search: &Search<'_>) -> io::Result<Option<Number>> {
    if !fs::read_link(descriptor)?.is_absolute() {
        return Ok(None);
    }
    Ok(search.blocks.number_of(descriptor)?.filter(|number| search.numbers.contains(number)))
}

/// Where the devices are mounted in the process' mount namespace; empty if that namespace is already in
/// `seen`.
fn mounts(
    process: &Path,
    seen: &mut BTreeSet<PathBuf>,
    numbers: &[Number],
) -> io::Result<Vec<(Number, String)>> {
    let namespace = fs::read_link(process.join("ns/mnt"))?;
    if seen.contains(&namespace) {
        return Ok(Vec::new());
    }
    let file = process.join("mountinfo");
    let table = match fs::read(&file) {
        Ok(table) => table,
        // A process that is ending has no namespace any more.
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    seen.insert(namespace);
    let mut points = Vec::new();
    for line in String::from_utf8_lossy(&table).lines() {
        let mut fields = line.split(' ').skip(2);
        let (Some(number), Some(_root), Some(point)) =
            (fields.next().and_then(parse_number), fields.next(), fields.next())
        else {
            let what = format!("{} has an unreadable line: {line:?}", file.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        };
        if numbers.contains(&number) {
            points.push((number, point.to_owned()));
        }
    }
    Ok(points)
}

/// The process ended, or the file was closed, during the scan.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::SRCH.raw_os_error())
}
