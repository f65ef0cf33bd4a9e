//! A simulated MikroTik ROSE Data Server: an SSH server that implements the part of RouterOS that a storage
//! driver uses. For tests, and for a cluster on one machine.
//!
//! Its behaviour and messages follow captures and reports of real appliances. Where those leave a question
//! open, it assumes the less favourable behaviour, or [`SimulatorConfig`] has a setting. Scripts run one at a
//! time, except with [`Fault::PauseAfter`]; on real hardware they interleave.
//!
//! [`Simulator::start`] serves in the background until [`shutdown`](Simulator::shutdown) or drop. Tests
//! [`inject`](Simulator::inject) faults and read [`disks`](Simulator::disks) and [`log`](Simulator::log).
//! With a state file, a host key file and a backing directory, a restarted process continues as the same
//! appliance.
//!
//! - `server`: logins, commands, injected faults
//! - `script`: the script interpreter
//! - `appliance`, `contents`, `state_file`, `backing`: stored state
//! - `exporter`: real NVMe/TCP exports

mod appliance;
mod backing;
mod config;
mod contents;
mod exporter;
mod fault;
mod keys;
mod log;
mod script;
mod server;
mod state_file;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::{fmt, io};

use russh::keys::PublicKey;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub use appliance::SimulatedDisk;
pub use config::{ErrorStream, Latencies, Pool, SimulatorConfig};
pub use exporter::NvmetTarget;
pub use fault::{Fault, Scope};
pub use keys::generate_client_key;
pub use log::{Effect, LogEntry};

use appliance::Appliance;
use exporter::Exporter;
use fault::Faults;
use server::{Machine, Shared};
use state_file::StateFile;

/// Why a simulator did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("authorized key {line:?} is not an OpenSSH public key")]
    AuthorizedKey { line: String },
    #[error("cannot read or create the host key: {0}")]
    HostKey(#[source] io::Error),
    #[error("cannot read the state file: {0}")]
    State(#[source] io::Error),
    #[error("cannot export the simulated appliance's disks: {0}")]
    Export(#[source] io::Error),
    #[error("cannot listen on {address}: {error}")]
    Listen {
        address: SocketAddr,
        #[source]
        error: io::Error,
    },
}

/// A running simulated appliance.
pub struct Simulator {
    shared: Arc<Shared>,
    address: SocketAddr,
    host_public_key: String,
}

impl Simulator {
    /// Starts a simulated appliance in the background of the current Tokio runtime.
    pub async fn start(config: SimulatorConfig) -> Result<Self, StartError> {
        let authorized = config
            .authorized_keys
            .iter()
            .map(|line| {
                PublicKey::from_openssh(line).map_err(|_| StartError::AuthorizedKey { line: line.clone() })
            })
            .collect::<Result<Vec<_>, _>>()?;
        let host_key = keys::host_key(config.host_key_file.as_deref()).map_err(StartError::HostKey)?;
        let host_public_key =
            host_key.public_key().to_openssh().map_err(|e| StartError::HostKey(io::Error::other(e)))?;
        let (state_file, contents) = StateFile::open(config.state_file.clone()).map_err(StartError::State)?;
        let listen_error = |error| StartError::Listen { address: config.listen, error };
        let listener = TcpListener::bind(config.listen).await.map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        let stop = CancellationToken::new();
        let mut appliance = Appliance::new(contents, &config);
        if let Some(target) = &config.exporter {
            let exporter =
                Exporter::start(target.clone(), &appliance.exports()).map_err(StartError::Export)?;
            appliance.export_with(exporter);
        }
        let machine = Machine {
            appliance,
            state_file,
            faults: Faults::default(),
            held: Vec::new(),
            log: Vec::new(),
            commands_seen: 0,
            commands_run: 0,
            connections_seen: 0,
            paused: 0,
            refuses_connections: false,
            connections: stop.child_token(),
        };
        let shared = Arc::new(Shared {
            config,
            authorized,
            started: Instant::now(),
            machine: Mutex::new(machine),
            resumed: Notify::new(),
            stop,
        });
        tokio::spawn(server::listen(shared.clone(), listener, Arc::new(server::ssh_config(host_key))));
        Ok(Self { shared, address, host_public_key })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The host key as an OpenSSH line.
    pub fn host_public_key(&self) -> &str {
        &self.host_public_key
    }

    /// All file-backed disks.
    pub fn disks(&self) -> Vec<SimulatedDisk> {
        self.shared.machine().appliance.disks()
    }

    /// All files: sizes in bytes by name, without a leading `/`.
    pub fn files(&self) -> BTreeMap<String, u64> {
        self.shared.machine().appliance.files()
    }

    /// All changes since the start, in order.
    pub fn log(&self) -> Vec<LogEntry> {
        self.shared.machine().log.clone()
    }

    /// Number of commands received since the start, whether or not they ran.
    pub fn commands_seen(&self) -> u64 {
        self.shared.machine().commands_seen
    }

    /// Number of connections since the start, including refused ones.
    pub fn connections_seen(&self) -> u64 {
        self.shared.machine().connections_seen
    }

    /// Number of commands that ran since the start, including delayed ones and those that changed nothing.
    pub fn commands_run(&self) -> u64 {
        self.shared.machine().commands_run
    }

    /// Adds a disk and its file without any check.
    pub fn plant_disk(&self, disk: SimulatedDisk) {
        self.shared.machine().appliance.plant_disk(disk);
    }

    /// Adds a file without a disk, without any check.
    pub fn plant_file(&self, name: &str, size_bytes: u64) {
        self.shared.machine().appliance.plant_file(name, size_bytes);
    }

    /// Applies `fault` to the next `count` commands in `scope`.
    pub fn inject(&self, fault: Fault, scope: Scope, count: u32) {
        self.shared.machine().faults.add(fault, scope, count);
    }

    /// Removes all pending faults.
    pub fn clear_faults(&self) {
        self.shared.machine().faults.clear();
    }

    /// Number of commands that pending faults will still affect.
    pub fn armed_faults(&self) -> u32 {
        self.shared.machine().faults.remaining()
    }

    /// If true, drops new connections at once.
    pub fn refuse_connections(&self, refuse: bool) {
        self.shared.machine().refuses_connections = refuse;
    }

    /// Number of commands held back by faults.
    pub fn held(&self) -> usize {
        self.shared.machine().held.len()
    }

    /// Runs the held commands in order, as if they arrived now. Returns how many.
    pub fn deliver_held(&self) -> usize {
        self.shared.deliver_held()
    }

    /// Number of paused commands.
    pub fn paused(&self) -> usize {
        self.shared.machine().paused
    }

    /// Resumes all paused commands.
    pub fn resume(&self) {
        self.shared.resumed.notify_waiters();
    }

    /// Resumes the command that was paused first.
    pub fn resume_first(&self) {
        self.shared.resumed.notify_one();
    }

    /// Simulates a restart: drops all connections and recreates all exports. Stored state is kept.
    pub fn restart(&self) {
        let mut machine = self.shared.machine();
        machine.appliance.withdraw_exports();
        machine.appliance.export_all();
        let next = self.shared.stop.child_token();
        std::mem::replace(&mut machine.connections, next).cancel();
    }

    /// Stops the simulator: drops all connections, frees the address and removes all exports.
    pub fn shutdown(&self) {
        self.shared.stop.cancel();
        self.shared.machine().appliance.withdraw_exports();
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl fmt::Debug for Simulator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulator").field("address", &self.address).finish_non_exhaustive()
    }
}
