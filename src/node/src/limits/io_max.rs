//! The file `io.max` of the cgroup above all pods.
//!
//! An entry there holds for whichever pod uses the device, so also for a VM that got its disk from an attachment pod. The kernel
//! keeps the entry through reconnects, and drops it with the device.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use types::{IoLimit, IoLimits};

use crate::fabric::sysfs::at;
use crate::fabric::{DeviceId, Fabric};

/// With kubelet's drivers cgroupfs and systemd. The second one gets a prefix below a `cgroupRoot`.
const PARENTS: [&str; 2] = ["kubepods", "kubepods.slice"];

/// The file, and what it had when it was read.
#[derive(Debug)]
pub(crate) struct IoMax {
    file: PathBuf,
    by_device: BTreeMap<String, IoLimits>,
}

impl IoMax {
    /// The error says why this node cannot enforce limits.
    pub(crate) fn read(fabric: &dyn Fabric) -> io::Result<Self> {
        let root = fabric.cgroups().ok_or_else(|| io::Error::other("the node's fabric has no limits"))?;
        Self::below(&root, &fs::read_to_string("/proc/self/cgroup").unwrap_or_default())
    }

    /// The plugin is a pod, so its own cgroup leads to the parent wherever kubelet has put it.
    fn below(root: &Path, own_cgroups: &str) -> io::Result<Self> {
        if !root.join("cgroup.controllers").exists() {
            return Err(io::Error::other("the node does not use cgroup v2"));
        }
        let own = own_cgroups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        let is_parent = |path: &&Path| PARENTS.iter().any(|name| path.to_string_lossy().ends_with(*name));
        let candidates = Path::new(own).ancestors().filter(is_parent).map(|path| root.join(path));
        let parent = candidates.chain(PARENTS.map(|name| root.join(name))).find(|path| path.is_dir());
        let file = parent.ok_or_else(|| io::Error::other("the node has no cgroup kubepods"))?.join("io.max");
        if !file.exists() {
            return Err(io::Error::other("the pods' cgroup has no io.max; enable the controller io for it"));
        }
        let text = fs::read_to_string(&file).map_err(at(&file))?;
        Ok(Self { file, by_device: text.lines().filter_map(parse_line).collect() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_device.is_empty()
    }

    pub(crate) fn of(&self, device: &DeviceId) -> IoLimits {
        self.by_device.get(&device.to_string()).cloned().unwrap_or_default()
    }

    /// May block until the device's requests have completed.
    pub(crate) fn set(self, device: &DeviceId, limits: &IoLimits) -> io::Result<()> {
        let word = |limit: IoLimit| match limits.get(limit) {
            Some(rate) => format!("{}{rate}", key(limit)),
            None => format!("{}max", key(limit)),
        };
        // The kernel parses each write by itself.
        let line = format!("{device} {}\n", IoLimit::ALL.map(word).join(" "));
        let opened = File::options().append(true).open(&self.file);
        opened.and_then(|mut file| file.write_all(line.as_bytes())).map_err(at(&self.file))
    }
}

fn key(limit: IoLimit) -> &'static str {
    match limit {
        IoLimit::ReadIops => "riops=",
        IoLimit::WriteIops => "wiops=",
        IoLimit::ReadBytes => "rbps=",
        IoLimit::WriteBytes => "wbps=",
    }
}

fn parse_line(line: &str) -> Option<(String, IoLimits)> {
    let (device, words) = line.split_once(' ')?;
    let entry = |limit: IoLimit| {
        let rate = words.split(' ').find_map(|word| word.strip_prefix(key(limit)))?;
        Some((limit, rate.parse::<u64>().ok()?))
    };
    Some((device.to_owned(), IoLimits(IoLimit::ALL.into_iter().filter_map(entry).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_of_the_pods_is_found_or_what_is_missing_is_named() {
        for (parent, own) in [
            ("kubepods", "0::/"),
            ("kubepods.slice", "0::/system.slice/plugin.service"),
            ("node/kubepods", "0::/node/kubepods/burstable/pod1/2"),
            ("k.slice/k-kubepods.slice", "0::/k.slice/k-kubepods.slice/k-kubepods-pod1.slice/2.scope"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let problem = || IoMax::below(root, own).unwrap_err().to_string();
            assert!(problem().contains("cgroup v2"));
            fs::write(root.join("cgroup.controllers"), "").unwrap();
            assert!(problem().contains("no cgroup kubepods"));
            fs::create_dir_all(root.join(parent)).unwrap();
            assert!(problem().contains("no io.max"));
            fs::write(root.join(parent).join("io.max"), "259:10 rbps=max wbps=65536 riops=50 wiops=max\n")
                .unwrap();
            let of = |minor| IoMax::below(root, own).unwrap().of(&DeviceId::Number { major: 259, minor });
            assert_eq!(of(10), IoLimits([(IoLimit::ReadIops, 50), (IoLimit::WriteBytes, 65_536)].into()));
            assert!(of(1).is_empty());
        }
    }
}
