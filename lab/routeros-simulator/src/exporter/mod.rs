//! Serves the simulated appliance's exports with Linux's NVMe/TCP target (nvmet).
//!
//! As on the hardware, each disk has one subsystem that is open to any host. The target writes to the backing
//! file through the page cache and reports a volatile write cache to hosts. After a power cut the file system
//! decides what is lost; if it is mounted `sync`, as in the VM lab, no acknowledged write is lost.
//!
//! [`Exporter::start`] removes leftovers of an earlier process and recreates all exports, because nvmet's
//! configuration does not survive a reboot. Disks that cannot be exported are skipped.
//! [`Exporter::withdraw_all`] simulates that the appliance is off. Only subsystems with the simulator's
//! model, or empty ones with a required NQN, are changed. A port is removed together with its last subsystem.
//!
//! Disabling a namespace waits for I/O in flight, however long its backing device takes. The simulated
//! appliance, including SSH, waits too: otherwise it would report that hosts are disconnected while they are
//! not.
//!
//! - `steps`: the changes of nvmet's configuration and their order

mod steps;

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use steps::{MODEL, Step};

/// nvmet's configuration directory when configfs is mounted.
const NVMET: &str = "/sys/kernel/config/nvmet";

/// The settings of Linux's NVMe/TCP target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NvmetTarget {
    pub configfs: PathBuf,
    /// The listen address. The port is set per disk.
    pub listen: IpAddr,
}

impl NvmetTarget {
    /// The local kernel's target.
    pub fn of_this_machine(listen: IpAddr) -> Self {
        Self { configfs: NVMET.into(), listen }
    }
}

/// The export of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Export {
    pub(crate) nqn: String,
    pub(crate) port: u16,
    /// The backing file.
    pub(crate) file: PathBuf,
}

/// Keeps nvmet's configuration in step with the appliance.
#[derive(Debug)]
pub(crate) struct Exporter {
    target: NvmetTarget,
}

impl Exporter {
    /// Removes leftovers and creates `exports`; skips those that fail.
    pub(crate) fn start(target: NvmetTarget, exports: &[Export]) -> io::Result<Self> {
        let configfs = &target.configfs;
        if !configfs.is_dir() {
            let reason =
                format!("{} does not exist: load the module nvmet and mount configfs", configfs.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, reason));
        }
        let exporter = Self { target };
        exporter.withdraw_all()?;
        exporter.export_all(exports);
        Ok(exporter)
    }

    /// Creates all exports; logs and skips those that fail. The port starts to listen with its first
    /// subsystem and then rejects hosts of subsystems that it does not have yet. Therefore all slow steps are
    /// done before.
    pub(crate) fn export_all(&self, exports: &[Export]) {
        let created: Vec<_> =
            exports.iter().filter(|export| self.clear_on_error(export, self.make(export))).collect();
        for export in created {
            self.clear_on_error(export, self.offer(export));
        }
    }

    /// Returns whether a step succeeded. If not, removes the export.
    fn clear_on_error(&self, export: &Export, result: io::Result<()>) -> bool {
        let nqn = &export.nqn;
        if let Err(error) = &result {
            tracing::error!(nqn, %error, "simulated appliance cannot export a disk; skipped");
            self.clear(nqn);
        }
        result.is_ok()
    }

    fn clear(&self, nqn: &str) {
        if let Err(error) = self.withdraw(nqn) {
            tracing::warn!(nqn, %error, "simulated appliance cannot remove an incomplete export");
        }
    }

    pub(crate) fn export(&self, export: &Export) -> io::Result<()> {
        self.make(export).and_then(|()| self.offer(export)).inspect_err(|_| self.clear(&export.nqn))
    }

    /// Whether hosts can connect to the export.
    pub(crate) fn is_offered(&self, export: &Export) -> bool {
        let port = steps::port(&self.target.configfs, export.port);
        // The link is created last, and cannot exist without the subsystem.
        steps::link(&port, &export.nqn).is_symlink()
    }

    fn make(&self, export: &Export) -> io::Result<()> {
        let subsystem = steps::subsystem(&self.target.configfs, &export.nqn);
        if subsystem.exists() {
            if !is_ours(&subsystem) && !self.is_blank(&subsystem, &export.nqn)? {
                return Err(io::Error::other(format!(
                    "the subsystem {} belongs to another program",
                    export.nqn
                )));
            }
            self.withdraw(&export.nqn)?;
        }
        apply_all(&steps::make(&self.target.configfs, export))
    }

    /// Whether a subsystem has no namespace, host or port. That includes one of ours if the process ended
    /// before it was marked.
    fn is_blank(&self, subsystem: &Path, nqn: &str) -> io::Result<bool> {
        let is_without = |name| entries(&subsystem.join(name)).map(|found| found.is_empty());
        Ok(is_without("namespaces")? && is_without("allowed_hosts")? && self.ports_with(nqn)?.is_empty())
    }

    fn offer(&self, export: &Export) -> io::Result<()> {
        let port = steps::port(&self.target.configfs, export.port);
        // A port without subsystems may be incomplete or have another address, so it is set up again. A port
        // in use cannot be changed.
        if entries(&port.join("subsystems"))?.is_empty() {
            apply_all(&steps::make_port(&self.target, export.port))?;
        } else if !steps::has_expected_settings(&self.target, export.port) {
            return Err(io::Error::other(format!(
                "the port {} is in use with other settings",
                port.display()
            )));
        }
        apply_all(&[steps::offer(&self.target.configfs, export)])
    }

    /// Notifies hosts of a new size.
    pub(crate) fn announce_size(&self, nqn: &str) -> io::Result<()> {
        apply_all(&[steps::announce_size(&self.target.configfs, nqn)])
    }

    /// Removes an export. When this returns, no I/O of any host is in flight. Succeeds if there is no such
    /// export or if it belongs to another program, which is not changed.
    pub(crate) fn withdraw(&self, nqn: &str) -> io::Result<()> {
        let subsystem = steps::subsystem(&self.target.configfs, nqn);
        if !subsystem.exists() || !is_ours(&subsystem) {
            return Ok(());
        }
        apply_all(&steps::withdraw(&subsystem, &self.ports_with(nqn)?, nqn))
    }

    fn ports_with(&self, nqn: &str) -> io::Result<Vec<PathBuf>> {
        let mut ports = entries(&self.target.configfs.join("ports"))?;
        ports.retain(|port| steps::link(port, nqn).is_symlink());
        Ok(ports)
    }

    /// Removes every export of a simulator.
    pub(crate) fn withdraw_all(&self) -> io::Result<()> {
        for subsystem in entries(&self.target.configfs.join("subsystems"))? {
            if is_ours(&subsystem)
                && let Some(nqn) = subsystem.file_name().and_then(|name| name.to_str())
            {
                self.withdraw(nqn)?;
            }
        }
        Ok(())
    }
}

/// Whether a simulator created this subsystem.
fn is_ours(subsystem: &Path) -> bool {
    fs::read_to_string(subsystem.join("attr_model")).is_ok_and(|model| model.trim() == MODEL)
}

/// The sorted entries of `directory`; none if it does not exist.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = match fs::read_dir(directory) {
        Ok(entries) => {
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    found.sort();
    Ok(found)
}

fn apply_all(steps: &[Step]) -> io::Result<()> {
    steps.iter().try_for_each(|step| {
        step.apply().map_err(|error| io::Error::new(error.kind(), format!("{step:?}: {error}")))
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const NQN: &str = "nqn.2000-02.com.mikrotik:pvc-1";

    /// Uses a plain directory tree in place of configfs. It does not create the kernel's attributes, and a
    /// directory with attributes cannot be removed. Removal is therefore tested by the steps, here and in
    /// `steps`.
    fn exporter(configfs: &Path) -> Exporter {
        Exporter {
            target: NvmetTarget { configfs: configfs.to_owned(), listen: Ipv4Addr::UNSPECIFIED.into() },
        }
    }

    fn export() -> Export {
        Export { nqn: NQN.to_owned(), port: 4420, file: "/appliance/pool/pvc-1.img".into() }
    }

    fn read(directory: &Path, path: &str) -> String {
        fs::read_to_string(directory.join(path)).unwrap()
    }

    #[test]
    fn an_export_is_a_shared_subsystem_with_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let configfs = directory.path();
        exporter(configfs).export_all(&[export()]);
        let subsystem = configfs.join("subsystems").join(NQN);
        assert_eq!(read(&subsystem, "attr_allow_any_host"), "1");
        assert_eq!(read(&subsystem, "namespaces/1/device_path"), "/appliance/pool/pvc-1.img");
        assert_eq!(read(&subsystem, "namespaces/1/enable"), "1");
        let port = configfs.join("ports/4420");
        assert_eq!(read(&port, "addr_trsvcid"), "4420");
        assert_eq!(fs::read_link(port.join("subsystems").join(NQN)).unwrap(), subsystem);
    }

    #[test]
    fn a_subsystem_of_another_program_is_never_changed() {
        let directory = tempfile::tempdir().unwrap();
        let subsystem = directory.path().join("subsystems").join(NQN);
        fs::create_dir_all(subsystem.join("namespaces/1")).unwrap();
        fs::write(subsystem.join("attr_model"), "Linux\n").unwrap();
        let exporter = exporter(directory.path());
        let error = exporter.export(&export()).unwrap_err();
        assert!(error.to_string().contains("another program"), "{error}");
        exporter.withdraw(NQN).unwrap();
        exporter.withdraw_all().unwrap();
        assert!(subsystem.join("namespaces/1").is_dir());
        assert!(!subsystem.join("namespaces/1/enable").exists());
    }

    #[test]
    fn an_export_that_fails_is_skipped_and_the_others_are_created() {
        let directory = tempfile::tempdir().unwrap();
        let configfs = directory.path();
        fs::create_dir_all(configfs.join("subsystems/foreign/namespaces/1")).unwrap();
        let bad = Export { nqn: "foreign".to_owned(), ..export() };
        Exporter::start(exporter(configfs).target, &[bad.clone(), export()]).unwrap();
        assert!(exporter(configfs).is_offered(&export()));
        assert!(!exporter(configfs).is_offered(&bad));
    }

    #[test]
    fn start_fails_without_nvmet() {
        let directory = tempfile::tempdir().unwrap();
        let error = Exporter::start(exporter(&directory.path().join("nvmet")).target, &[]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn an_unmarked_empty_subsystem_is_taken_over() {
        let directory = tempfile::tempdir().unwrap();
        let subsystem = directory.path().join("subsystems").join(NQN);
        for group in ["namespaces", "allowed_hosts"] {
            fs::create_dir_all(subsystem.join(group)).unwrap();
        }
        fs::write(subsystem.join("attr_model"), "Linux\n").unwrap();
        exporter(directory.path()).export(&export()).unwrap();
        assert!(is_ours(&subsystem));
    }

    #[test]
    fn a_port_without_subsystems_is_set_up_again() {
        let directory = tempfile::tempdir().unwrap();
        let port = directory.path().join("ports/4420");
        fs::create_dir_all(port.join("subsystems")).unwrap();
        fs::write(port.join("addr_traddr"), "192.0.2.1").unwrap();
        exporter(directory.path()).export(&export()).unwrap();
        assert_eq!(read(&port, "addr_traddr"), "0.0.0.0");
        assert_eq!(read(&port, "addr_trtype"), "tcp");
    }

    #[test]
    fn a_port_in_use_needs_the_right_settings() {
        let directory = tempfile::tempdir().unwrap();
        let exporter = exporter(directory.path());
        exporter.export(&Export { nqn: "another".to_owned(), ..export() }).unwrap();
        let port = directory.path().join("ports/4420");
        exporter.export(&export()).unwrap();
        fs::write(port.join("addr_traddr"), "192.0.2.1\n").unwrap();
        let third = Export { nqn: "third".to_owned(), ..export() };
        let error = exporter.export(&third).unwrap_err();
        assert!(error.to_string().contains("in use with other settings"), "{error}");
        assert!(!exporter.is_offered(&third));
        assert_eq!(read(&port, "addr_traddr"), "192.0.2.1\n");
    }

    #[test]
    fn withdrawing_a_missing_export_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        exporter(directory.path()).withdraw(NQN).unwrap();
        exporter(directory.path()).withdraw_all().unwrap();
    }
}
