//! The environment of a run: the controller and node plugin processes, the appliance, the controllers'
//! network and disks, and the recorder.
//!
//! [`Lab::start`] creates it, the nemesis injects faults, and [`Lab::heal`] ends all faults. Dropping it ends
//! the processes first, then removes the disks and the network.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use lab::dev::{Appliance as ApplianceKind, Cluster, ProcessEnvironment};
use tempfile::TempDir;

use invariants::history::Connection;
use simulator::REAP_AFTER_SECONDS;

use super::appliance::Appliance;
use super::disk::Disk;
use super::endpoints::Endpoints;
use super::ledger::LedgerReader;
use super::network::Network;
use super::recorder::Recorder;
use super::watch::Watch;

pub(super) const CONTROLLERS: usize = 3;
/// Number of nodes: the two sides of a migration, and a third that has to wait.
const NODES: u32 = 3;
/// How long a node's old boot must be silent before a new one replaces it. The default is longer than a
/// leader survives in these runs.
const REBOOT_SILENCE_SECONDS: u32 = 3;
/// Log filter of the processes under test.
pub(super) const LOG_FILTER: &str = "info";
/// Path of libfaketime for multithreaded programs on Debian.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const TOOL_LIMIT_S: &str = "20";
/// Content of the clock file of a correct clock.
const RIGHT_TIME: &str = "+0";

/// The faults that this machine and the program support; otherwise the reason why not.
#[derive(Debug, Clone)]
pub(super) struct Capabilities {
    pub(super) appliance: ApplianceKind,
    /// Controllers in network namespaces.
    pub(super) network: Result<(), &'static str>,
    /// Controllers with their own disks.
    pub(super) disks: Result<(), &'static str>,
    /// Jumps of the wall clock.
    pub(super) clocks: Result<(), &'static str>,
    /// Failpoints in the program.
    pub(super) failpoints: Result<(), &'static str>,
}

impl Capabilities {
    /// Tests the machine and `program`. `namespaced` requests network namespaces.
    pub(super) fn of(program: &Path, namespaced: bool, appliance: ApplianceKind) -> Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        let has = |tool: &str| Command::new(tool).arg("--version").output().is_ok();
        let version = Command::new(program).arg("--version").output();
        let version = version.with_context(|| format!("cannot run {}", program.display()))?;
        let is_planted = String::from_utf8_lossy(&version.stdout).contains("planted");
        Ok(Self {
            appliance,
            network: match (namespaced, is_root) {
                (false, _) => Err("the controllers use the loopback interface"),
                (true, false) => Err("network namespaces require root"),
                (true, true) if !has("nft") => Err("nft is not installed"),
                (true, true) => Ok(()),
            },
            disks: if is_root { Ok(()) } else { Err("mounts require root") },
            clocks: if Path::new(FAKETIME).exists() { Ok(()) } else { Err("libfaketime is not installed") },
            failpoints: if is_planted { Ok(()) } else { Err("the program was built without failpoints") },
        })
    }
}

pub(super) struct Lab {
    // Fields are dropped in this order: the processes must end before their disks and network are removed.
    cluster: Mutex<Cluster>,
    pub(super) appliance: Appliance,
    pub(super) network: Option<Network>,
    pub(super) disks: BTreeMap<String, Disk>,
    pub(super) endpoints: Endpoints,
    pub(super) recorder: Recorder,
    pub(super) watch: Watch,
    pub(super) ledger_reader: LedgerReader,
    pub(super) capabilities: Capabilities,
    pub(super) program: PathBuf,
    /// The boot ID that each rebooted node was given last.
    boots: Mutex<BTreeMap<String, String>>,
    directory: TempDir,
}

impl Lab {
    /// Starts everything, and returns when all processes are ready.
    pub(super) async fn start(program: &Path, capabilities: Capabilities) -> Result<Self> {
        let recorder = Recorder::begin();
        let directory =
            tempfile::Builder::new().prefix("rds-chaos-").tempdir().context("cannot create a directory")?;
        let root = directory.path().canonicalize()?;
        let network = capabilities.network.is_ok().then(|| Network::create(CONTROLLERS)).transpose()?;
        let own = network.as_ref().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), Network::outside);
        let appliance = Appliance::start(capabilities.appliance, &root, own, recorder.epoch).await?;
        let names: Vec<String> = (0..CONTROLLERS).map(|index| format!("controller-{index}")).collect();
        let mut disks = BTreeMap::new();
        if capabilities.disks.is_ok() {
            for name in &names {
                disks.insert(name.clone(), Disk::create(&root, name)?);
            }
        }
        let mut builder = appliance
            .cluster()
            .directory(&root)
            .binary(program)
            .nodes(NODES)
            .log_filter(LOG_FILTER)
            .reap_after_seconds(REAP_AFTER_SECONDS)
            .reboot_silence_seconds(REBOOT_SILENCE_SECONDS)
            .controller_addresses(network.as_ref().map(Network::addresses).unwrap_or_default());
        for (index, name) in names.iter().enumerate() {
            let launcher = network.as_ref().map(|network| network.launcher(index)).unwrap_or_default();
            let environment = environment(&root, name, &capabilities)?;
            builder = builder.process_environment(name, ProcessEnvironment { launcher, environment });
        }
        let cluster = builder.start().await?;
        let endpoints = Endpoints::of(&cluster)?;
        Ok(Self {
            cluster: Mutex::new(cluster),
            appliance,
            network,
            disks,
            endpoints,
            recorder,
            watch: Watch::default(),
            ledger_reader: LedgerReader::default(),
            capabilities,
            program: program.to_owned(),
            boots: Mutex::default(),
            directory,
        })
    }

    /// The processes. Do not hold the lock while waiting.
    pub(super) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The directory with all files of the run.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps the directory after the run, and returns its path.
    pub(super) fn keep_directory(&mut self) -> PathBuf {
        self.directory.disable_cleanup(true);
        self.directory.path().to_owned()
    }

    /// Sends SIGKILL to `name`, and waits until it has exited.
    pub(super) fn kill(&self, name: &str) -> Result<()> {
        let mut cluster = self.cluster();
        cluster.kill(name)?;
        ensure!(cluster.pid(name).is_none(), "{name} still runs after SIGKILL");
        Ok(())
    }

    /// The node counts as off until its plugin has started with this boot ID.
    pub(super) fn expect_boot(&self, node: &str, boot: String) {
        self.boots.lock().unwrap_or_else(PoisonError::into_inner).insert(node.to_owned(), boot);
    }

    /// Lets a simulated process open the device, and records that. Returns whether the device existed. The devices of a node
    /// that is off remain as files until its plugin starts, but do not count.
    pub(super) fn open_device(&self, node: &str, volume: &str) -> bool {
        let cluster = self.cluster();
        let has_booted = |boot: &String| {
            fs::read_to_string(cluster.state_directory(node).join("boot"))
                .is_ok_and(|last| last.trim() == boot)
        };
        let is_on =
            self.boots.lock().unwrap_or_else(PoisonError::into_inner).get(node).is_none_or(has_booted);
        let opened = is_on && cluster.open_device(node, volume).is_ok();
        if opened {
            self.recorder.device_use(node, volume, Connection::Opened);
        }
        opened
    }

    pub(super) fn is_running(&self, name: &str) -> bool {
        self.cluster().pid(name).is_some()
    }

    /// Starts `name` unless it is running.
    pub(super) fn ensure_running(&self, name: &str) -> Result<()> {
        let mut cluster = self.cluster();
        if cluster.pid(name).is_none() { cluster.start(name) } else { Ok(()) }
    }

    /// The process state from `/proc`; `T` is stopped.
    pub(super) fn process_state(&self, name: &str) -> Option<char> {
        let pid = self.cluster().pid(name)?;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    }

    /// Deletes the files of a stopped controller, but not the directory itself, which may be a mount point.
    pub(super) fn wipe(&self, name: &str) -> Result<()> {
        let directory = self.cluster().state_directory(name);
        for entry in
            fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))?
        {
            let path = entry?.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }

    pub(super) fn arm(&self, name: &str, failpoint: &str) -> Result<()> {
        let file = failpoint_file(self.directory(), name);
        fs::write(&file, failpoint).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Disarms the controller's failpoint. Returns whether it was still armed.
    pub(super) fn disarm(&self, name: &str) -> bool {
        fs::remove_file(failpoint_file(self.directory(), name)).is_ok()
    }

    /// Whether the controller's failpoint is armed and has not triggered.
    pub(super) fn is_armed(&self, name: &str) -> bool {
        failpoint_file(self.directory(), name).exists()
    }

    /// Whether the program reached a permanent failpoint since the last call.
    pub(super) fn was_reached(&self, name: &str) -> bool {
        fs::remove_file(failpoint_file(self.directory(), name).with_extension("felt")).is_ok()
    }

    /// Log lines of all processes that report a panic.
    pub(super) fn panics(&self) -> Vec<String> {
        let cluster = self.cluster();
        let names =
            self.endpoints.controllers().into_iter().chain(self.endpoints.nodes()).chain(cluster.services());
        let lines_of = |name: String| {
            let text = fs::read(cluster.log_path(&name)).unwrap_or_default();
            let text = String::from_utf8_lossy(&text).into_owned();
            let panics = text.lines().filter(|line| line.contains("panicked at"));
            panics.map(|line| format!("{name}: {line}")).collect::<Vec<_>>()
        };
        names.flat_map(lines_of).collect()
    }

    /// Sets the offset of a controller's wall clock.
    pub(super) fn set_clock(&self, name: &str, offset_s: i64) -> Result<()> {
        let file = clock_file(self.directory(), name);
        fs::write(&file, format!("{offset_s:+}")).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Ends all faults, and starts all processes that are not running.
    pub(super) fn heal(&self) -> Result<()> {
        self.appliance.heal();
        if let Some(network) = &self.network {
            network.heal()?;
        }
        for name in self.endpoints.controllers() {
            self.disarm(&name);
            if self.capabilities.clocks.is_ok() {
                self.set_clock(&name, 0)?;
            }
            if let Some(disk) = self.disks.get(&name) {
                disk.free_space()?;
            }
        }
        let services = self.cluster().services();
        for name in services.iter().chain(&self.endpoints.controllers()).chain(&self.endpoints.nodes()) {
            self.ensure_running(name)?;
            if self.process_state(name) == Some('T') {
                self.cluster().resume(name)?;
            }
        }
        Ok(())
    }
}

fn environment(
    root: &Path,
    name: &str,
    capabilities: &Capabilities,
) -> Result<Vec<(std::ffi::OsString, std::ffi::OsString)>> {
    let mut variables = vec![("RDS_CSI_FAILPOINT_FILE".into(), failpoint_file(root, name).into())];
    if capabilities.clocks.is_ok() {
        let file = clock_file(root, name);
        fs::write(&file, RIGHT_TIME).with_context(|| format!("cannot write {}", file.display()))?;
        variables.push(("LD_PRELOAD".into(), FAKETIME.into()));
        variables.push(("FAKETIME_TIMESTAMP_FILE".into(), file.into()));
        variables.push(("FAKETIME_CACHE_DURATION".into(), "1".into()));
        for name in ["FAKETIME_DONT_FAKE_MONOTONIC", "DONT_FAKE_MONOTONIC", "FAKETIME_DONT_RESET"] {
            variables.push((name.into(), "1".into()));
        }
    }
    Ok(variables)
}

fn failpoint_file(root: &Path, name: &str) -> PathBuf {
    root.join(format!("{name}.failpoint"))
}

fn clock_file(root: &Path, name: &str) -> PathBuf {
    root.join(format!("{name}.clock"))
}

/// A command with a time limit.
pub(super) fn bounded(name: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args([TOOL_LIMIT_S, name]);
    command
}

/// Runs a tool and returns its standard output. The error contains its standard error.
pub(super) fn tool(name: &str, arguments: &[&str]) -> Result<String> {
    let output = bounded(name).args(arguments).output().with_context(|| format!("cannot run {name}"))?;
    if !output.status.success() {
        bail!("{name} {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
