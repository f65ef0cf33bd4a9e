//! Ends the processes of pods that Kubernetes has replaced. kubelet has a pod's UID in the name of its cgroup.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::fabric::sysfs::names_in;

pub(crate) const CGROUPS: &str = "/sys/fs/cgroup";

/// Those of the pods that have a cgroup below `directory`. Until kubelet has removed it, kubelet may start the pod's containers again.
pub(crate) fn with_cgroup(directory: &Path, pod_uids: &[String]) -> io::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for name in names_in(directory)? {
        let path = directory.join(&name);
        if let Some(uid) = pods_in(&name).next() {
            found.extend(pod_uids.contains(&uid).then_some(uid));
        } else if fs::symlink_metadata(&path).is_ok_and(|metadata| metadata.is_dir()) {
            found.extend(with_cgroup(&path, pod_uids)?);
        }
    }
    Ok(found)
}

/// Sends SIGKILL to the processes of these pods. Returns those that had not ended before.
pub(crate) fn kill(pod_uids: &[String]) -> io::Result<Vec<i32>> {
    let mut running = Vec::new();
    for pid in names_in(Path::new("/proc"))?.iter().filter_map(|name| Pid::from_raw(name.parse().ok()?)) {
        match kill_if_of_pods(pid, pod_uids) {
            Ok(true) => running.push(pid.as_raw_pid()),
            Ok(false) => {}
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(running)
}

fn kill_if_of_pods(pid: Pid, pod_uids: &[String]) -> io::Result<bool> {
    let read = |name: &str| {
        fs::read(format!("/proc/{}/{name}", pid.as_raw_pid()))
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    };
    let is_meant = || read("cgroup").map(|cgroups| pods_in(&cgroups).any(|uid| pod_uids.contains(&uid)));
    if !is_meant()? {
        return Ok(false);
    }
    // Another process may have got the number since. The descriptor stays with one process.
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    if !is_meant()? {
        return Ok(false);
    }
    pidfd_send_signal(process, Signal::KILL)?;
    let status = read("status")?;
    Ok(!(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")))
}

/// A pod's cgroup is `podUID`, or with systemd `kubepods-CLASS-podUID.slice`, with underscores for the UID's hyphens.
pub(crate) fn pods_in(cgroups: &str) -> impl Iterator<Item = String> {
    let uid = |name: &str| match name.strip_suffix(".slice") {
        Some(slice) => slice.rsplit_once("-pod").map(|(_, uid)| uid.replace('_', "-")),
        None => name.strip_prefix("pod").map(str::to_owned),
    };
    cgroups.split(['/', ':', '\n']).filter_map(uid).filter(|uid| uuid::Uuid::try_parse(uid).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_found_with_both_cgroup_drivers_and_nothing_else_is() {
        let uid = "0b7e3a52-6c1d-4f0e-9a44-2d5f8c91e7aa";
        let escaped = uid.replace('-', "_");
        for cgroups in [
            format!("4:memory:/kubepods/burstable/pod{uid}/4f2a\n0::/\n"),
            format!("0::/../../kubepods-burstable-pod{escaped}.slice/cri-containerd-4f2a.scope\n"),
            format!("0::/system.slice/containerd.service/kubepods-pod{escaped}.slice:cri-containerd:4f2a\n"),
        ] {
            assert_eq!(Vec::from_iter(pods_in(&cgroups)), [uid], "{cgroups}");
        }
        assert_eq!(pods_in("0::/podruntime/kubelet\n1:cpu:/system.slice/podman.service\n").count(), 0);
    }

    #[test]
    fn a_pod_is_left_until_its_last_cgroup_is_removed() {
        let (root, uids) =
            (tempfile::tempdir().unwrap(), [1, 2].map(|one| uuid::Uuid::from_u128(one).to_string()));
        let [meant, other] = &uids;
        fs::create_dir_all(root.path().join(format!("cpu/kubepods/pod{other}"))).unwrap();
        fs::write(root.path().join("cpu/tasks"), "").unwrap();
        let slice = format!("kubepods.slice/kubepods-pod{}.slice", meant.replace('-', "_"));
        let cgroups =
            [format!("cpu/kubepods/burstable/pod{meant}"), slice].map(|path| root.path().join(path));
        cgroups.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        for path in cgroups {
            assert_eq!(with_cgroup(root.path(), &uids[..1]).unwrap(), [meant.clone()].into());
            fs::remove_dir(path).unwrap();
        }
        assert_eq!(with_cgroup(root.path(), &uids[..1]).unwrap(), [].into());
    }
}
