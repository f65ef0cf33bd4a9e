//! Runs the shipped replica on the simulator's runtime, disks and network instead of tokio,
//! sled and gRPC over TLS.

use std::error::Error;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use http_body_util::{BodyExt, Full};
use openraft::alias::{OneshotReceiverOf, WriteResponderOf};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use replica::Role;
use replica::host::{Directory, Host, Identity, Log, Machine, ReplicaTypes};
use state_machine::State;
use storage::{LogEntry, LogId, StorageError};
use tasks::Watcher;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use uuid::Uuid;

use super::disk::{self, LogStore};
use super::hosts::{host_name, host_named};
use super::machine::Machine as SimMachine;
use super::types::SimTypeConfig;
use crate::network::{CallFailure, Endpoint};
use crate::replica::Replica;
use crate::runtime::spawn;
use crate::world::World;

/// How long a call waits if its answer is lost: longer than any caller.
const CALL_LIMIT: Duration = Duration::from_secs(20);
/// Calls that forward a request to the leader over a connection: delivered once, but possibly late. The
/// network also duplicates Raft's own messages.
const FORWARDED: [&str; 4] = ["/Propose", "/ReadIndex", "/ChangeMembership", "/Turns"];

impl ReplicaTypes for SimTypeConfig {
    type Log = LogStore;
    type Machine = SimMachine;
    type Identity = SimIdentity;
    type Host = SimHost;

    fn responder() -> (WriteResponderOf<Self>, OneshotReceiverOf<Self, ClientWriteResult<Self>>) {
        ProgressResponder::complete_only()
    }
}

impl Log<SimTypeConfig> for LogStore {
    fn position(&self) -> (u64, Option<LogId>) {
        Self::position(self)
    }

    async fn entries(&self, first: u64, last: u64) -> Vec<LogEntry> {
        self.between(first, last)
    }
}

impl Machine<SimTypeConfig> for SimMachine {
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        Self::read(self, read)
    }

    fn applied(&self) -> Option<LogId> {
        self.last()
    }

    fn watch_applied(&self) -> Watcher<u64> {
        Self::watch_applied(self)
    }

    fn state_hash(&self) -> (u64, [u8; 32]) {
        (self.last().map_or(0, |id| id.index), self.read(storage::hash_of))
    }
}

/// The identity on a host's disk.
pub(crate) struct SimIdentity {
    world: Arc<World>,
    host: usize,
}

impl SimIdentity {
    fn change(&self, change: impl FnOnce(&mut disk::Identity)) {
        change(&mut self.world.hosts[self.host].disk().identity);
    }

    fn get(&self) -> disk::Identity {
        self.world.hosts[self.host].disk().identity
    }
}

impl Identity for SimIdentity {
    fn replica_id(&self) -> u64 {
        self.get().id
    }

    fn cluster_id(&self) -> Option<Uuid> {
        self.get().cluster
    }

    fn is_removed(&self) -> bool {
        self.get().is_removed
    }

    fn has_name(&self) -> bool {
        self.get().is_named
    }

    fn lost(&self) -> Option<(u64, Option<LogId>)> {
        self.get().lost
    }

    fn set_cluster_id(&mut self, cluster_id: Uuid) -> Result<(), StorageError> {
        match self.get().cluster {
            Some(present) if present != cluster_id => {
                Err(StorageError::OtherCluster { present, requested: cluster_id })
            }
            Some(_) | None => {
                self.change(|identity| identity.cluster = Some(cluster_id));
                Ok(())
            }
        }
    }

    fn set_name(&mut self, _name: &str) -> Result<(), StorageError> {
        self.change(|identity| identity.is_named = true);
        Ok(())
    }

    fn raise_format(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn mark_removed(&mut self) -> Result<(), StorageError> {
        self.change(|identity| identity.is_removed = true);
        Ok(())
    }

    fn set_lost(&mut self, lost: Option<(u64, Option<LogId>)>) -> Result<(), StorageError> {
        self.change(|identity| identity.lost = lost);
        Ok(())
    }

    fn abandon(&self, why: &str) -> Result<(), StorageError> {
        self.world.log_event(|| format!("{} abandons its directory: {why}", host_name(self.host)));
        self.change(|identity| identity.is_abandoned = true);
        Ok(())
    }
}

/// A replica's host, with its disk and its network.
pub(crate) struct SimHost {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) cluster_version: u32,
}

impl Host<SimTypeConfig> for SimHost {
    type Channel = SimChannel;

    fn cluster_version(&self) -> u32 {
        self.cluster_version
    }

    async fn open(&self) -> Result<Directory<SimTypeConfig>, StorageError> {
        let (world, host) = (&self.world, self.host);
        let path = PathBuf::from(host_name(host));
        let is_abandoned = world.hosts[host].disk().identity.is_abandoned;
        if is_abandoned {
            world.wipe(host);
        }
        let id = world.id_of(host);
        let (log, writer) = disk::open(world, host, id);
        spawn(writer.run());
        let machine = SimMachine::open(world, host, id, log.clone());
        let machine =
            machine.map_err(|source| StorageError::Io { action: "read", path: path.clone(), source })?;
        let owner = log.name_of(id).filter(|owner| *owner != host_name(host));
        Ok(Directory {
            foreign: owner.map(|owner| StorageError::OtherReplica {
                path: path.clone(),
                replica_id: id,
                owner,
                name: host_name(host),
            }),
            path,
            membership: log.last_membership(),
            log,
            machine,
            identity: SimIdentity { world: world.clone(), host },
            abandoned: is_abandoned.then(|| "its directory was abandoned".to_owned()),
        })
    }

    fn channel(&self, name: &str, _address: &str) -> Result<SimChannel, String> {
        let to = host_named(name).ok_or_else(|| format!("unknown host {name}"))?;
        Ok(SimChannel { world: self.world.clone(), from: self.host, to })
    }

    fn certificate_problem(&self) -> Option<String> {
        None
    }
}

/// A connection to the gRPC server of the replica on another host.
#[derive(Clone)]
pub(crate) struct SimChannel {
    world: Arc<World>,
    from: usize,
    to: usize,
}

impl fmt::Debug for SimChannel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", host_name(self.from), host_name(self.to))
    }
}

type CallError = Box<dyn Error + Send + Sync>;

impl Service<http::Request<Body>> for SimChannel {
    type Response = http::Response<Body>;
    type Error = CallError;
    type Future = Pin<Box<dyn Future<Output = Result<http::Response<Body>, CallError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { world, from, to } = self.clone();
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            head.extensions.insert(Role::Replica(host_name(from)));
            let is_forwarded = FORWARDED.iter().any(|method| head.uri.path().ends_with(method));
            let serve = move |replica: Arc<Replica>| {
                let request = http::Request::from_parts(head.clone(), Body::new(Full::new(body.clone())));
                async move { replica.serve(request).await }
            };
            let from = Endpoint::Replica(from);
            let answer = if is_forwarded {
                world.call_on_connection(from, to, CALL_LIMIT, serve).await
            } else {
                world.call(from, to, CALL_LIMIT, serve).await
            };
            match answer {
                Ok(response) => Ok(response?.map(Body::new)),
                Err(CallFailure::Refused) => Err(io::Error::from(io::ErrorKind::ConnectionRefused).into()),
                Err(CallFailure::Timeout) => Err("the call timed out".into()),
            }
        })
    }
}
