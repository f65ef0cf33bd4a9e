//! Ends the pods that use volumes: with SIGTERM where a process can react to it, and then with SIGKILL.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use super::SHORT_POLL;
use crate::fabric::sysfs::names_in;
use crate::fabric::{DeviceId, Fabric};
use crate::kubelet::pod_processes;
use crate::reconcile::read_kubelet_paths;

/// A killed process still waits for its I/O.
const KILL_LIMIT: Duration = Duration::from_secs(10);
/// A pod's first container. With a shared PID namespace, its end would kill the others at once.
const SANDBOX: &str = "pause";

#[derive(Debug, Clone)]
struct Process {
    pod: String,
    parent: i32,
    handles_termination: bool,
}

pub(super) async fn end_users(fabric: &dyn Fabric, kubelet: &Path, grace: Duration) {
    let connections = fabric.connections().await.unwrap_or_default().volumes;
    let devices = Vec::from_iter(connections.into_iter().filter_map(|one| Some(one.device?.id)));
    let mut pods = read_kubelet_paths(kubelet, csi::DRIVER_NAME).await.unwrap_or_default().pods();
    // A VM's pod has a hotplugged disk open that kubelet has given to another pod.
    pods.extend(of_pods().into_iter().filter(|(pid, _)| has_open(*pid, &devices)).map(|(_, one)| one.pod));
    end(&Vec::from_iter(pods), grace).await;
}

async fn end(pods: &[String], grace: Duration) {
    let mut processes = of_pods();
    processes.retain(|_, one| pods.contains(&one.pod));
    let mut asked = to_ask(&processes);
    for pid in asked.iter().copied().filter_map(Pid::from_raw) {
        // It may have ended.
        let _ = kill_process(pid, Signal::TERM);
    }
    let until = Instant::now() + grace;
    while !asked.is_empty() && Instant::now() < until {
        sleep(SHORT_POLL).await;
        asked.retain(|pid| read(*pid).is_some());
    }
    if !asked.is_empty() {
        tracing::warn!(processes = ?asked, "killing pods that have not ended within node.shutdownSeconds");
    }
    let until = Instant::now() + KILL_LIMIT;
    while !pod_processes::kill(pods).is_ok_and(|running| running.is_empty()) && Instant::now() < until {
        sleep(SHORT_POLL).await;
    }
}

/// The topmost processes that handle SIGTERM. They stop their children in their own order. A shell or an `init` above them
/// would ignore the signal, or pass it on.
fn to_ask(processes: &BTreeMap<i32, Process>) -> BTreeSet<i32> {
    let is_topmost = |process: &Process| {
        let ancestors =
            std::iter::successors(processes.get(&process.parent), |one| processes.get(&one.parent));
        !ancestors.take(processes.len()).any(|one| one.handles_termination)
    };
    processes
        .iter()
        .filter(|(_, one)| one.handles_termination && is_topmost(one))
        .map(|(pid, _)| *pid)
        .collect()
}

fn of_pods() -> BTreeMap<i32, Process> {
    let names = names_in(Path::new("/proc")).unwrap_or_default();
    names.iter().filter_map(|name| name.parse().ok()).filter_map(|pid| Some((pid, read(pid)?))).collect()
}

/// `None` if it has ended, or is in no pod.
fn read(pid: i32) -> Option<Process> {
    let text = |name: &str| {
        Some(String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{name}")).ok()?).into_owned())
    };
    let pod = pod_processes::pods_in(&text("cgroup")?).next()?;
    let status = text("status")?;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    if field("State:")?.starts_with('Z') && field("Threads:")? == "1" {
        return None;
    }
    // One that reads its signals from a descriptor blocks them.
    let has_termination = |name| {
        let signals = field(name).and_then(|mask| u64::from_str_radix(mask, 16).ok());
        signals.is_some_and(|signals| signals >> (Signal::TERM.as_raw() - 1) & 1 == 1)
    };
    let handles_termination =
        field("Name:")? != SANDBOX && (has_termination("SigCgt:") || has_termination("SigBlk:"));
    Some(Process { pod, parent: field("PPid:")?.parse().ok()?, handles_termination })
}

/// One of the devices, or a file on one.
fn has_open(pid: i32, devices: &[DeviceId]) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    // Only cached attributes, so that no file server is asked.
    let mut files = descriptors
        .filter_map(|one| statx(CWD, one.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok());
    files.any(|file| {
        let (major, minor) = if FileType::from_raw_mode(file.stx_mode.into()) == FileType::BlockDevice {
            (file.stx_rdev_major, file.stx_rdev_minor)
        } else {
            (file.stx_dev_major, file.stx_dev_minor)
        };
        devices.contains(&DeviceId::Number { major, minor })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::{major, minor};

    use super::*;

    #[test]
    fn only_the_topmost_process_that_can_react_is_asked() {
        let processes = [
            // A shell, a database, and the database's worker.
            (10, 1, false),
            (11, 10, true),
            (12, 11, true),
            // A supervisor, its shell, and a program below that.
            (20, 1, true),
            (21, 20, false),
            (22, 21, true),
            // `sleep`, for which nobody has to wait.
            (30, 1, false),
        ];
        let process = |(pid, parent, handles_termination)| {
            (pid, Process { pod: String::new(), parent, handles_termination })
        };
        assert_eq!(to_ask(&processes.map(process).into()), [11, 20].into());
    }

    #[test]
    fn an_open_file_is_found_by_its_device() {
        let file = tempfile::tempfile().unwrap();
        let (device, own) = (file.metadata().unwrap().dev(), std::process::id().cast_signed());
        assert!(has_open(own, &[DeviceId::Number { major: major(device), minor: minor(device) }]));
        assert!(!has_open(own, &[DeviceId::Number { major: 4_000, minor: 1 }]));
    }
}
