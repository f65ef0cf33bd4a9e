//! The parts of a replica, put together. Each part knows only those that are listed before it.

use std::sync::{Arc, OnceLock};

use tasks::Watched;

use crate::config::Settings;
use crate::consensus::Consensus;
use crate::election::fast_election::FastElection;
use crate::error::StartError;
use crate::host::{Identity, ReplicaTypes};
use crate::leader::Leadership;
use crate::leader::clock::Elapsed;
use crate::local::LocalReplica;
use crate::membership::Members;
use crate::membership::bootstrap::Bootstrap;
use crate::rollback::disk_guard::DiskGuard;
use crate::rollback::opening::{self, Opened};
use crate::rollback::promises::KnownPromises;
use crate::transport::network::Network;

pub(crate) struct Parts<C: ReplicaTypes> {
    pub(crate) local: Arc<LocalReplica<C>>,
    pub(crate) disk: Arc<DiskGuard<C>>,
    pub(crate) leadership: Arc<Leadership<C>>,
    pub(crate) members: Arc<Members<C>>,
    pub(crate) election: Arc<FastElection<C>>,
    pub(crate) bootstrap: Arc<Bootstrap<C>>,
}

impl<C: ReplicaTypes> Parts<C> {
    /// Opens the directory and starts openraft, without the tasks around it.
    pub(crate) async fn open(
        host: Arc<C::Host>,
        settings: Settings,
        clock: Box<Elapsed>,
    ) -> Result<Self, StartError> {
        let raft_config = settings.raft().map_err(StartError::Config)?;
        let Opened { mut directory, promises, participation } = opening::open::<C>(&host, &settings).await?;
        let (id, known_cluster) = (directory.identity.replica_id(), directory.identity.cluster_id());
        let cluster_id = Arc::new(known_cluster.map(OnceLock::from).unwrap_or_default());
        let known_promises = Arc::new(KnownPromises::new(promises));
        let split_term = Arc::new(Watched::new(0));
        let network = Network {
            name: settings.name.clone(),
            host: host.clone(),
            log: directory.log.clone(),
            cluster_id: cluster_id.clone(),
            known_promises: known_promises.clone(),
            split_term: split_term.clone(),
        };
        let (log, machine) = (directory.log.clone(), directory.machine.clone());
        let raft = openraft::Raft::new(id, raft_config, network, log, machine).await;
        let consensus = Consensus::new(raft.map_err(|error| StartError::Raft(error.to_string()))?);
        tracing::info!(replica = id, name = settings.name, cluster = ?known_cluster, "replica started");

        let (is_named, abandoned) = (directory.identity.has_name(), directory.abandoned.take());
        let local = Arc::new(LocalReplica::new(settings, host, directory, consensus, cluster_id));
        let disk = Arc::new(DiskGuard::new(local.clone(), known_promises, participation, is_named));
        let leadership = Arc::new(Leadership::new(local.clone(), clock));
        let members = Arc::new(Members::new(leadership.clone()));
        let election = Arc::new(FastElection::new(leadership.clone(), disk.clone(), split_term));
        let bootstrap = Arc::new(Bootstrap {
            local: local.clone(),
            disk: disk.clone(),
            members: members.clone(),
            abandoned,
            peer_started: Watched::new(()),
        });
        Ok(Self { local, disk, leadership, members, election, bootstrap })
    }
}
