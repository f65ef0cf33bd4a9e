//! The host of the driver's replica: tokio, sled, and gRPC over mutual TLS.
//!
//! One connection a peer, opened when it is first used and again when it was lost. A configured address takes precedence
//! over the one in the membership: the configuration is what the pod was started with.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use openraft::alias::{OneshotReceiverOf, WriteResponderOf};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::storage::RaftLogReader;
use parking_lot::Mutex;
use state_machine::State;
use storage::{LogEntry, LogId, LogStore, MachineStore, StorageError, Store, TypeConfig};
use tasks::{Instant, Watcher};
use tls::{Tls, TlsError};
use tonic::transport::Channel;
use tower::service_fn;
use uuid::Uuid;

use crate::config::ReplicaConfig;
use crate::host::{Directory, Host, Identity, Log, Machine, ReplicaTypes};
use crate::transport::identity::own_names_problem;
use crate::transport::tcp;
use crate::transport::tls::SERVER_NAME;

/// How long opening a connection may take, TLS included.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often an open connection is probed, and how long the answer may take: a peer that vanished is noticed within the
/// sum.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1_000);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How often the log repeats that the replica's certificate has the wrong names, while the replica works all the same.
const CERTIFICATE_REMINDER: Duration = Duration::from_secs(3_600);

impl ReplicaTypes for TypeConfig {
    type Log = LogStore;
    type Machine = MachineStore;
    type Identity = storage::Identity;
    type Host = Server;

    fn responder() -> (WriteResponderOf<Self>, OneshotReceiverOf<Self, ClientWriteResult<Self>>) {
        ProgressResponder::complete_only()
    }
}

impl Log<TypeConfig> for LogStore {
    fn position(&self) -> (u64, Option<LogId>) {
        Self::position(self)
    }

    async fn entries(&self, first: u64, last: u64) -> Vec<LogEntry> {
        self.clone().try_get_log_entries(first..=last).await.unwrap_or_default()
    }
}

impl Machine<TypeConfig> for MachineStore {
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        Self::read(self, read)
    }

    fn applied(&self) -> Option<LogId> {
        self.applied_log_id()
    }

    fn watch_applied(&self) -> Watcher<u64> {
        Self::watch_applied(self)
    }

    fn state_hash(&self) -> (u64, [u8; 32]) {
        Self::state_hash(self)
    }
}

impl Identity for storage::Identity {
    fn replica_id(&self) -> u64 {
        self.replica_id
    }

    fn cluster_id(&self) -> Option<Uuid> {
        self.cluster_id
    }

    fn is_removed(&self) -> bool {
        self.removed
    }

    fn has_name(&self) -> bool {
        self.name.is_some()
    }

    fn lost(&self) -> Option<(u64, Option<LogId>)> {
        self.lost
    }

    fn set_cluster_id(&mut self, cluster_id: Uuid) -> Result<(), StorageError> {
        Self::set_cluster_id(self, cluster_id)
    }

    fn set_name(&mut self, name: &str) -> Result<(), StorageError> {
        Self::set_name(self, name)
    }

    fn raise_format(&mut self) -> Result<(), StorageError> {
        Self::raise_format(self)
    }

    fn mark_removed(&mut self) -> Result<(), StorageError> {
        Self::mark_removed(self)
    }

    fn set_lost(&mut self, lost: Option<(u64, Option<LogId>)>) -> Result<(), StorageError> {
        Self::set_lost(self, lost)
    }

    fn abandon(&self, why: &str) -> Result<(), StorageError> {
        Self::abandon(self, why)
    }
}

/// The replica's directory, certificates and connections.
pub struct Server {
    pub(crate) tls: Tls,
    name: String,
    data_dir: PathBuf,
    configured: BTreeMap<String, String>,
    channels: Mutex<HashMap<String, Channel>>,
    /// When the wrong names in the replica's certificate were logged last.
    reminded: Mutex<Option<Instant>>,
}

impl Server {
    pub(crate) fn new(config: &ReplicaConfig) -> Result<Self, TlsError> {
        let tls = Tls::follow(config.tls.clone().into())?;
        let configured: BTreeMap<_, _> =
            config.peers.iter().map(|peer| (peer.name.clone(), peer.address.clone())).collect();
        // Reports an unusable address now; its name need not resolve yet.
        for address in configured.values() {
            connect(&tls, address)?;
        }
        Ok(Self {
            tls,
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            configured,
            channels: Mutex::default(),
            reminded: Mutex::default(),
        })
    }

    fn remind(&self, problem: &str) {
        let mut reminded = self.reminded.lock();
        if reminded.is_none_or(|when| tasks::since(when) >= CERTIFICATE_REMINDER) {
            tracing::warn!(name = self.name, "{problem}");
            *reminded = Some(tasks::now());
        }
    }
}

impl Host<TypeConfig> for Server {
    type Channel = Channel;

    async fn open(&self) -> Result<Directory<TypeConfig>, StorageError> {
        let dir = self.data_dir.clone();
        let opened = tasks::spawn_blocking(move || Store::open(&dir)).await;
        let store = opened.expect("opening the directory has panicked")?;
        let (membership, foreign) = (store.last_membership(), store.check_name(&self.name).err());
        let Store { log, machine, identity, abandoned } = store;
        Ok(Directory { path: self.data_dir.clone(), log, machine, identity, abandoned, membership, foreign })
    }

    fn channel(&self, name: &str, address: &str) -> Result<Channel, String> {
        let address = self.configured.get(name).map_or(address, String::as_str);
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = connect(&self.tls, address).map_err(|error| error.to_string())?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    fn certificate_problem(&self) -> Option<String> {
        let names = own_names_problem(&self.tls, &self.name);
        // With wrong names a follower seems healthy until it has to vote or to lead. `tls` logs its other problems.
        if let Some(problem) = &names {
            self.remind(problem);
        }
        self.tls.certificate_problem().or(names)
    }
}

/// A channel to the replica at `address`; connects when it is first used.
pub(crate) fn connect(tls: &Tls, address: &str) -> Result<Channel, TlsError> {
    tls.channel(SERVER_NAME, address, service_fn(tcp::connect), |endpoint| {
        endpoint
            .connect_timeout(tcp::FIRST_ATTEMPT + CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
    })
}
