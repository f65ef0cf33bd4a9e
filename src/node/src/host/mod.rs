//! Adapts the plugin to the machine outside its container, and names what that machine lacks.
//!
//! Nothing here prevents the plugin's start: its other volumes may still have to be released.
//!
//! - `modules`: loads the kernel's modules, wherever the host keeps them
//! - `shutdown`: releases the volumes before the host's network stops

mod modules;
pub(crate) mod shutdown;

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use linux::tool::{self, ToolError, ToolOutput};
use rustix::fs::{StatVfsMountFlags, statvfs};
use tokio::time::sleep;

use crate::in_use::{self, Roots};
use shutdown::Guard;

const INTERVAL: Duration = Duration::from_secs(30);
/// For a program of the host, on a node that is starting all of its pods.
const PROGRAM_LIMIT: Duration = Duration::from_secs(60);
/// The host's files, as its first process sees them.
const ROOT: &str = "/proc/1/root";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostSettings {
    /// The kernel modules to load.
    pub modules: Vec<String>,
    /// The operator vouches that no process outside kubelet's PID namespace opens a volume.
    pub nested_pid_namespace: bool,
    /// How long pods get to end when the host shuts down. With 0, the plugin takes no part in a shutdown.
    pub shutdown_seconds: u32,
}

pub(crate) struct Host<'a> {
    settings: &'a HostSettings,
    roots: &'a Roots,
    guard: Option<Guard>,
}

impl<'a> Host<'a> {
    /// Has to precede the registration, which tells the controllers what the kernel can do.
    pub(crate) async fn prepare(settings: &'a HostSettings, roots: &'a Roots, guard_file: &Path) -> Self {
        for (module, why) in modules::load(&settings.modules, roots).await {
            tracing::warn!(module, why, "cannot load a kernel module");
        }
        if settings.shutdown_seconds == 0 {
            shutdown::dismiss(guard_file);
        } else if !shutdown::has_systemd() {
            tracing::info!(
                "the host does not run systemd, so only kubelet can release volumes at a shutdown"
            );
        }
        Self { settings, roots, guard: None }
    }

    /// Runs for ever. `report` gets what the node lacks, with the remedies; it is empty if nothing is lacking.
    pub(crate) async fn maintain(mut self, report: impl Fn(String)) {
        let mut logged = Vec::new();
        loop {
            let mut lacks = lacks_of_files(self.settings, self.roots);
            lacks.extend(self.keep_guard().await);
            for lack in lacks.iter().filter(|lack| !logged.contains(*lack)) {
                tracing::warn!(lack, "the node lacks something that volumes need");
            }
            report(lacks.join("; "));
            logged = lacks;
            sleep(INTERVAL).await;
            if !has_fabric(self.roots) {
                // The operator may have installed them meanwhile.
                modules::load(&self.settings.modules, self.roots).await;
            }
        }
    }

    async fn keep_guard(&mut self) -> Option<String> {
        let is_wanted = self.settings.shutdown_seconds > 0 && shutdown::has_systemd();
        if !is_wanted || self.guard.as_mut().is_some_and(Guard::is_running) {
            return None;
        }
        match Guard::start().await {
            Ok(guard) => {
                self.guard = Some(guard);
                None
            }
            Err(why) => Some(format!(
                "a shutdown without a drain will hang and lose unsynced writes, as systemd cannot be asked to wait ({why})"
            )),
        }
    }
}

fn has_fabric(roots: &Roots) -> bool {
    roots.dev.join("nvme-fabrics").exists()
}

fn lacks_of_files(settings: &HostSettings, roots: &Roots) -> Vec<String> {
    let mut lacks = Vec::new();
    if !has_fabric(roots) {
        lacks.push(
            "no volume can be connected without /dev/nvme-fabrics: load the module nvme-tcp".to_owned(),
        );
    }
    if statvfs(&roots.sysfs).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        lacks.push(
            "no volume can be released while /sys is read-only: mount it writable on the node".to_owned(),
        );
    }
    if let Err(why) = in_use::require_all_processes(&roots.proc, settings.nested_pid_namespace) {
        lacks.push(format!("no volume can be released: {why}"));
    }
    lacks
}

/// Runs a program of the host, with the host's files. Any exit status is accepted.
async fn run_on_host(program: &Path, arguments: &[&str]) -> Result<ToolOutput, ToolError> {
    let enter = ["--target=1", "--mount", "--"].map(OsStr::new);
    let line = enter.into_iter().chain([program.as_os_str()]).chain(arguments.iter().map(OsStr::new));
    tool::run("nsenter", &Vec::from_iter(line), PROGRAM_LIMIT).await
}

/// The tool's own words, if it has failed.
fn success(result: Result<ToolOutput, ToolError>) -> Result<(), String> {
    match result {
        Ok(output) if output.code == Some(0) => Ok(()),
        Ok(output) => Err(output.error_output()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::in_use::simulated::SimulatedMachine;

    #[test]
    fn each_lack_is_named_with_its_remedy_until_it_is_gone() {
        let machine = SimulatedMachine::new();
        let lacks = |nested_pid_namespace| {
            let settings = HostSettings { nested_pid_namespace, ..HostSettings::default() };
            lacks_of_files(&settings, &machine.roots()).join("; ")
        };
        assert!(lacks(false).contains("load the module nvme-tcp"));
        machine.write("dev/nvme-fabrics", "");
        assert_eq!(lacks(false), "");

        for (link, target) in [("proc/1/ns/pid", "pid:[4026532555]"), ("proc/1/ns/mnt", "mnt:[4026532554]")] {
            fs::remove_file(machine.path(link)).unwrap();
            machine.link(link, Path::new(target));
        }
        assert!(lacks(false).contains("node.nestedPidNamespace"), "{}", lacks(false));
        assert_eq!(lacks(true), "");
    }
}
