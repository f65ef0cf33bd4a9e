//! A cluster of real processes on this machine: simulated appliance or Linux servers, controllers and nodes.
//!
//! [`ClusterBuilder::start`] writes the files, starts the processes and waits until all are ready. Tests can
//! then kill, suspend and restart processes by name. [`Cluster::stop`] stops them in order; dropping the
//! cluster kills them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::Signal;
use storage_server::ServerConfig;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::environment::ProcessEnvironment;
use super::external_appliance::ExternalAppliance;
use super::files;
use super::layout::{Appliance, Fabric, Layout, LayoutOptions, SIMULATOR, STORAGE_SERVER};
use super::process::Process;
use super::readiness::Probe;
use super::servers::{self, Server};
use crate::freshness::{ensure_current, program_of_release, programs_of};
use crate::http;
use crate::simulator::SimulatedLatencies;

const READY_TIMEOUT_MS: u64 = 30_000;
const READY_POLL_INTERVAL_MS: u64 = 20;
/// How long a process may take to exit after SIGTERM.
const STOP_TIMEOUT_MS: u64 = 10_000;
/// The program's file name, as cargo builds it.
const BINARY: &str = "rds-csi";

/// The options of a cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterBuilder {
    directory: Option<PathBuf>,
    layout: LayoutOptions,
    binary: Option<PathBuf>,
    released: Option<PathBuf>,
    server_program: Option<PathBuf>,
    has_released_server: bool,
    has_json_server_logs: bool,
    log_filter: Option<String>,
    settings: files::Settings,
    environments: BTreeMap<String, ProcessEnvironment>,
}

impl ClusterBuilder {
    /// The directory for all files, which is created if it is missing. The default is a temporary directory,
    /// which is deleted with the cluster.
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// The number of controllers, which has to be odd; three by default.
    pub fn controllers(mut self, count: u32) -> Self {
        self.layout.controllers = Some(count);
        self
    }

    /// The number of nodes, which are called `node-a`, `node-b` and so on; two by default. Use 0 if a test
    /// starts its own nodes.
    pub fn nodes(mut self, count: u32) -> Self {
        self.layout.nodes = Some(count);
        self
    }

    pub fn fabric(mut self, fabric: Fabric) -> Self {
        self.layout.fabric = Some(fabric);
        self
    }

    pub fn appliance(mut self, appliance: Appliance) -> Self {
        self.layout.appliance = Some(appliance);
        self
    }

    /// Adds a Linux server beside the default appliance.
    pub fn server(mut self, server: Server) -> Self {
        self.settings.servers.push(server);
        self
    }

    /// The program of the Linux servers, in place of that of the controllers.
    pub fn server_program(mut self, program: impl Into<PathBuf>) -> Self {
        self.server_program = Some(program.into());
        self
    }

    /// The same for a release without a service: each login serves the pool by itself.
    pub fn released_server(mut self, program: impl Into<PathBuf>) -> Self {
        self.has_released_server = true;
        self.server_program(program).with_serve()
    }

    /// Writes settings with which the controllers also work if nothing starts the pools' services.
    pub(crate) fn with_serve(mut self) -> Self {
        self.settings.uses_serve = true;
        self
    }

    /// The services of the Linux servers log JSON.
    pub fn json_server_logs(mut self) -> Self {
        self.has_json_server_logs = true;
        self
    }

    /// The nodes' setting `max_volumes`.
    pub fn max_volumes(mut self, count: u32) -> Self {
        self.settings.max_volumes = Some(count);
        self
    }

    /// The controllers' setting `cut_after_ms`.
    pub fn cut_after_ms(mut self, ms: u32) -> Self {
        self.settings.cut_after_ms = Some(ms);
        self
    }

    /// Uses this appliance instead of starting a simulated one.
    pub fn external_appliance(mut self, appliance: ExternalAppliance) -> Self {
        self.settings.external_appliance = Some(appliance);
        self
    }

    /// The controllers' setting `reap_after_seconds`.
    pub fn reap_after_seconds(mut self, seconds: u32) -> Self {
        self.settings.reap_after_seconds = Some(seconds);
        self
    }

    /// The controllers' setting `reboot_silence_seconds`. Nodes report three times as often.
    pub fn reboot_silence_seconds(mut self, seconds: u32) -> Self {
        self.settings.reboot_silence_seconds = seconds;
        self
    }

    /// The addresses on which the controllers listen, in their order, instead of the loopback interface.
    pub fn controller_addresses(mut self, addresses: Vec<IpAddr>) -> Self {
        self.layout.controller_addresses = addresses;
        self
    }

    /// Starts the process `name` with this launcher and these environment variables.
    pub fn process_environment(mut self, name: &str, environment: ProcessEnvironment) -> Self {
        self.environments.insert(name.to_owned(), environment);
        self
    }

    /// Lets the controllers watch the simulated Kubernetes at this address.
    pub fn api_server(mut self, address: SocketAddr) -> Self {
        self.settings.api_server = Some(address);
        self
    }

    /// Turns on the recovery of dead nodes, with these settings. It needs [`Self::api_server`] and a Linux server.
    pub fn recovery(mut self, settings: toml::Table) -> Self {
        self.settings.recovery = Some(settings);
        self
    }

    /// Each controller serves its status page, at [`Cluster::page_url`].
    pub fn status_pages(mut self) -> Self {
        self.layout.has_status_pages = true;
        self
    }

    pub fn pool_bytes(mut self, bytes: u64) -> Self {
        self.settings.pool_bytes = bytes;
        self
    }

    pub(crate) fn layout_options(mut self, options: LayoutOptions) -> Self {
        self.layout = options;
        self
    }

    /// The program to run. The default is this program, or in a test the one that cargo built beside it.
    pub fn binary(mut self, binary: impl Into<PathBuf>) -> Self {
        self.binary = Some(binary.into());
        self
    }

    /// Starts controllers and nodes with the program of another release, and with the settings files that it
    /// wrote. The simulated appliance is always that of this release, because it represents hardware.
    /// A pool gets its service only with [`Self::server_program`], as releases before 0.4.0 have none.
    pub fn released(mut self, program: impl Into<PathBuf>) -> Self {
        self.released = Some(program.into());
        self.settings.keep_existing = true;
        self
    }

    /// Scales Raft's three timers.
    pub fn election_min_ms(mut self, ms: u32) -> Self {
        self.settings.election_min_ms = Some(ms);
        self
    }

    /// Disables the simulated appliance's latencies, which are as measured on hardware.
    pub(crate) fn instant_appliance(mut self) -> Self {
        self.settings.latencies = SimulatedLatencies::None;
        self
    }

    /// The log filter of all processes, `info` by default.
    pub fn log_filter(mut self, filter: &str) -> Self {
        self.log_filter = Some(filter.to_owned());
        self
    }

    /// Starts the cluster and waits until every process is ready.
    pub async fn start(mut self) -> anyhow::Result<Cluster> {
        let mistakes = self.layout.mistakes();
        if !mistakes.is_empty() {
            bail!(mistakes.join("; "));
        }
        let binary = self.binary.map_or_else(find_binary, Ok)?;
        let (directory, temporary) = match self.directory {
            Some(directory) => {
                fs::create_dir_all(&directory)
                    .with_context(|| format!("cannot create {}", directory.display()))?;
                (directory, None)
            }
            None => {
                let temporary = tempfile::Builder::new()
                    .prefix("rds-csi-")
                    .tempdir()
                    .context("cannot create a temporary directory")?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        // The lock comes first, because the next steps overwrite the files of a running cluster.
        let lock = lock(&directory)?;
        let layout = Layout::open_or_create(&directory, &self.layout)?;
        let has_services = self.released.is_none() || self.server_program.is_some();
        // A release has no simulated nodes, so those keep `binary`.
        let shipped = program_of_release().unwrap_or_else(|| binary.clone());
        let server_program = self.server_program.unwrap_or_else(|| shipped.clone());
        files::write_all(&layout, self.settings.clone(), &server_program)?;
        let log_filter = self.log_filter.unwrap_or_else(|| "info".to_owned());
        let services = Services {
            program: server_program,
            login_command: self.settings.login_command(),
            log_format: if self.has_json_server_logs { "json" } else { "human" },
            log_filter,
            is_released: self.has_released_server,
            names: Vec::new(),
        };
        let mut processes = processes(&layout, &binary, &shipped, &services.log_filter);
        if self.settings.external_appliance.is_some() || layout.appliance == Appliance::Linux {
            processes.retain(|process| process.name() != SIMULATOR);
        }
        let processes = processes
            .into_iter()
            .map(|mut process| {
                if let Some(released) = self.released.as_ref().filter(|_| process.name() != SIMULATOR) {
                    process.set_binary(released);
                }
                let environment = self.environments.remove(process.name()).unwrap_or_default();
                process.with_environment(environment)
            })
            .collect();
        let mut cluster = Cluster { processes, layout, services, _lock: lock, _temporary: temporary };
        if has_services {
            let is_linux =
                cluster.layout.appliance == Appliance::Linux && self.settings.external_appliance.is_none();
            let default = is_linux.then(|| STORAGE_SERVER.to_owned());
            for name in default.into_iter().chain(self.settings.servers.iter().filter_map(Server::service)) {
                cluster.start_service(&name).await?;
            }
        }
        cluster.start_all().await?;
        Ok(cluster)
    }
}

/// Locks `directory` against other clusters until the returned file is closed, also if this process is
/// killed.
fn lock(directory: &Path) -> anyhow::Result<File> {
    let opened = File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
    match opened.try_lock() {
        Ok(()) => Ok(opened),
        Err(TryLockError::WouldBlock) => bail!(
            "a cluster is already running in {}: stop it first, or use another --data-dir; \
             to inspect it, run: {} status",
            directory.display(),
            files::ctl_command(directory)
        ),
        // Some file systems do not support locks.
        Err(TryLockError::Error(error)) => {
            tracing::warn!(directory = %directory.display(), %error, "cannot lock the cluster's directory");
            Ok(opened)
        }
    }
}

/// This program, or in a test the one that cargo built beside it.
fn find_binary() -> anyhow::Result<PathBuf> {
    let current = std::env::current_exe().context("cannot find this program's own file")?;
    // The program may have been renamed.
    let Some(binary) = programs_of(&current).map(|directory| directory.join(BINARY)) else {
        return Ok(current);
    };
    if !binary.is_file() {
        bail!("cannot find {BINARY} for {}; build it first: cargo build --workspace", current.display());
    }
    ensure_current(&binary).map(|()| binary)
}

fn processes(layout: &Layout, binary: &Path, of_controllers: &Path, log_filter: &str) -> Vec<Process> {
    // The name is passed as a flag, because a variable such as POD_NAME in the environment would override the
    // file.
    let process = |role: &str, name: &str, name_flag: &[&str]| {
        let arguments =
            ["--log-format", "human", "--log", log_filter, role, "--exit-with-parent", "--config"];
        let mut arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
        arguments.push(layout.config_path(name).into());
        arguments.extend(name_flag.iter().map(Into::into));
        let program = if role == "controller" { of_controllers } else { binary };
        Process::new(name, program, arguments, layout.log_path(name))
    };
    let controllers =
        layout.controllers.iter().map(|one| process("controller", &one.name, &["--name", &one.name]));
    let nodes = layout.nodes.iter().map(|node| process("node", &node.name, &["--node-id", &node.name]));
    std::iter::once(process("simulator", SIMULATOR, &[])).chain(controllers).chain(nodes).collect()
}

/// How the pools of the Linux servers are served.
#[derive(Debug)]
struct Services {
    program: PathBuf,
    login_command: &'static str,
    log_format: &'static str,
    log_filter: String,
    is_released: bool,
    /// Of the processes.
    names: Vec<String>,
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    // Dropped in this order: the processes have to be killed before the directory is deleted.
    processes: Vec<Process>,
    layout: Layout,
    services: Services,
    _lock: File,
    _temporary: Option<TempDir>,
}

impl Cluster {
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    async fn start_all(&mut self) -> anyhow::Result<()> {
        let mut names = self.process_names();
        names.retain(|name| !self.services.names.contains(name));
        for name in &names {
            self.start(name)?;
        }
        for name in &names {
            self.wait_until_ready(name).await?;
        }
        Ok(())
    }

    /// Adds the service of the pool with the settings `name`, and waits until it is ready.
    async fn start_service(&mut self, name: &str) -> anyhow::Result<()> {
        let Services { program, log_format, log_filter, is_released, names, .. } = &mut self.services;
        if *is_released || names.iter().any(|known| known == name) {
            return Ok(());
        }
        let logging = ["--log-format", *log_format, "--log", log_filter.as_str()];
        let command = ["storage-server", "run", "--exit-with-parent", "--config"];
        let mut arguments: Vec<OsString> = logging.into_iter().chain(command).map(Into::into).collect();
        arguments.push(self.layout.config_path(name).into());
        self.processes.insert(0, Process::new(name, program, arguments, self.layout.log_path(name)));
        names.push(name.to_owned());
        self.start(name)?;
        self.wait_until_ready(name).await
    }

    /// The names of the processes that serve the pools of Linux servers.
    pub fn services(&self) -> Vec<String> {
        self.services.names.clone()
    }

    /// The directory with all files of the cluster.
    pub fn directory(&self) -> &Path {
        self.layout.directory()
    }

    /// The names of all processes that the cluster starts itself.
    pub fn process_names(&self) -> Vec<String> {
        self.processes.iter().map(|process| process.name().to_owned()).collect()
    }

    /// The settings of the default Linux server.
    pub fn server_config(&self) -> ServerConfig {
        files::server_config(&self.layout)
    }

    /// The settings of a [`Server`], without its capacity.
    pub fn named_server_config(&self, name: &str) -> ServerConfig {
        servers::config(&self.layout, name)
    }

    /// Creates and serves a server's pool, and returns its `[appliances.NAME]` for [`Self::change_appliances`].
    pub async fn create_server(&mut self, server: &Server) -> anyhow::Result<toml::Table> {
        let settings = server.create(&self.layout, &self.services.program, self.services.login_command)?;
        if let Some(name) = server.service() {
            self.start_service(&name).await?;
        }
        Ok(settings)
    }

    /// Changes a controller's `[appliances]`, from its next start on.
    pub fn change_appliances(
        &self,
        controller: &str,
        change: impl FnOnce(&mut toml::Table),
    ) -> anyhow::Result<()> {
        servers::change_appliances(&self.config_path(controller), change)
    }

    /// The names of the controllers.
    pub fn controllers(&self) -> Vec<String> {
        self.layout.controllers.iter().map(|controller| controller.name.clone()).collect()
    }

    /// The names of the nodes, which are also their node IDs.
    pub fn nodes(&self) -> Vec<String> {
        self.layout.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// The name of the simulated appliance's process.
    pub fn simulator(&self) -> &'static str {
        SIMULATOR
    }

    pub fn csi_socket(&self, name: &str) -> PathBuf {
        self.layout.csi_socket(name)
    }

    /// `None` unless the builder has asked for status pages.
    pub fn page_url(&self, controller: &str) -> Option<String> {
        Some(format!("http://{}/", self.layout.controller(controller).ok()?.page_address()?))
    }

    pub fn config_path(&self, name: &str) -> PathBuf {
        self.layout.config_path(name)
    }

    /// The directory in which `name` stores its state, such as a replica's Raft log.
    pub fn state_directory(&self, name: &str) -> PathBuf {
        self.layout.state_directory(name)
    }

    pub fn log_path(&self, name: &str) -> PathBuf {
        self.layout.log_path(name)
    }

    /// The access file of the cluster's operator, for `rds-csi ctl --config`.
    pub fn operator_access(&self) -> PathBuf {
        files::operator_access(self.layout.directory())
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    fn process(&mut self, name: &str) -> anyhow::Result<&mut Process> {
        self.processes
            .iter_mut()
            .find(|process| process.name() == name)
            .with_context(|| format!("there is no process {name}"))
    }

    /// The process ID of `name`, or `None` if it is not running.
    pub fn pid(&mut self, name: &str) -> Option<u32> {
        self.process(name).ok().and_then(Process::pid)
    }

    /// Starts `name` again after it has exited. Does not wait until it is ready.
    pub fn start(&mut self, name: &str) -> anyhow::Result<()> {
        self.process(name)?.start()
    }

    /// Changes the program of `name`, from its next start on.
    pub fn set_binary(&mut self, name: &str, binary: &Path) -> anyhow::Result<()> {
        self.process(name)?.set_binary(binary);
        Ok(())
    }

    /// Sends SIGKILL to `name` and waits until it has exited.
    pub fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        self.process(name)?.kill()
    }

    /// Sends SIGTERM to `name` and waits until it has exited.
    pub async fn terminate(&mut self, name: &str) -> anyhow::Result<ExitStatus> {
        self.signal(name, Signal::TERM)?;
        self.wait_for_exit(name).await
    }

    pub fn signal(&mut self, name: &str, signal: Signal) -> anyhow::Result<()> {
        self.process(name)?.signal(signal)
    }

    pub async fn wait_for_exit(&mut self, name: &str) -> anyhow::Result<ExitStatus> {
        self.process(name)?.wait_for_exit(Duration::from_millis(STOP_TIMEOUT_MS)).await
    }

    /// Sends SIGSTOP to `name`.
    pub fn suspend(&mut self, name: &str) -> anyhow::Result<()> {
        self.process(name)?.signal(Signal::STOP)
    }

    /// Sends SIGCONT to `name`.
    pub fn resume(&mut self, name: &str) -> anyhow::Result<()> {
        self.process(name)?.signal(Signal::CONT)
    }

    /// Waits until `name` is ready; the error contains the end of its log.
    pub async fn wait_until_ready(&mut self, name: &str) -> anyhow::Result<()> {
        let probe = self.probe(name)?;
        let deadline = Instant::now() + Duration::from_millis(READY_TIMEOUT_MS);
        let process = self.process(name)?;
        loop {
            if let Some(status) = process.exit_status()? {
                bail!("{name} exited before it was ready ({status}); {}", process.log_tail());
            }
            match probe.run().await {
                Ok(()) => return Ok(()),
                Err(reason) if Instant::now() >= deadline => {
                    bail!(
                        "{name} is not ready after {READY_TIMEOUT_MS} ms: {reason:#}; {}",
                        process.log_tail()
                    );
                }
                Err(_) => sleep(Duration::from_millis(READY_POLL_INTERVAL_MS)).await,
            }
        }
    }

    fn probe(&self, name: &str) -> anyhow::Result<Probe> {
        if name == SIMULATOR {
            return Ok(Probe::Tcp(self.layout.simulator_address()));
        }
        if self.services.names.iter().any(|service| service == name) {
            return Ok(Probe::Login {
                program: self.services.program.clone(),
                settings: self.config_path(name),
            });
        }
        let controllers = self.layout.controllers.iter().map(|one| (&one.name, one.metrics_address()));
        let nodes = self.layout.nodes.iter().map(|node| (&node.name, node.metrics_address()));
        let mut all = controllers.chain(nodes);
        let found = all.find(|(one, _)| *one == name).map(|(_, address)| Probe::Http(address));
        found.with_context(|| format!("there is no process {name}"))
    }

    /// The value of the controller's metric `name`, which must not have labels.
    pub(crate) async fn metric(&self, controller: &str, name: &str) -> anyhow::Result<String> {
        let address = self.layout.controller(controller)?.metrics_address();
        let page = http::get(&address.to_string(), "/metrics").await?.text();
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map(str::to_owned).with_context(|| format!("{controller} has no metric {name}"))
    }

    /// The processes that have exited since their last start.
    pub fn ended(&mut self) -> Vec<(String, ExitStatus)> {
        let exited = |process: &mut Process| {
            let status = process.exit_status().ok().flatten()?;
            Some((process.name().to_owned(), status))
        };
        self.processes.iter_mut().filter_map(exited).collect()
    }

    /// Stops the nodes, then the controllers, then the appliances, and returns how each exited. A
    /// process that does not exit in time is killed.
    pub async fn stop(mut self) -> Vec<(String, anyhow::Result<ExitStatus>)> {
        let (controllers, services) = (self.controllers(), self.services());
        let is_appliance = |name: &str| name == SIMULATOR || services.iter().any(|service| service == name);
        let (appliances, others): (Vec<_>, Vec<_>) =
            self.processes.drain(..).partition(|process| is_appliance(process.name()));
        let (controllers, nodes): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|process| controllers.iter().any(|name| name == process.name()));
        let mut outcomes = Vec::new();
        for group in [nodes, controllers, appliances] {
            outcomes.extend(stop_group(group).await);
        }
        outcomes
    }
}

async fn stop_group(mut group: Vec<Process>) -> Vec<(String, anyhow::Result<ExitStatus>)> {
    group.retain_mut(|process| process.pid().is_some());
    // A suspended process does not handle SIGTERM.
    let end = |process: &mut Process| {
        process.signal(Signal::CONT)?;
        process.signal(Signal::TERM)
    };
    let signalled: Vec<_> = group.iter_mut().map(end).collect();
    let mut outcomes = Vec::new();
    for (process, signalled) in group.iter_mut().zip(signalled) {
        let outcome = match signalled {
            Ok(()) => process.wait_for_exit(Duration::from_millis(STOP_TIMEOUT_MS)).await,
            Err(error) => Err(error),
        };
        outcomes.push((process.name().to_owned(), outcome));
    }
    outcomes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dev::tests::TURN;

    #[test]
    fn a_directory_is_locked_against_a_second_cluster() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        let first = lock(directory.path()).unwrap();
        let error = lock(directory.path()).unwrap_err().to_string();
        assert!(error.contains("a cluster is already running in"), "{error}");
        drop(first);
        assert!(lock(directory.path()).is_ok());
    }
}
