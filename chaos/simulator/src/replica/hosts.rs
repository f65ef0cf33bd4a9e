//! The hosts of the replicas: a disk and a process each. Restarts their processes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use replica::{PeerAddress, StartError};
use storage::StorageError;
use tokio::sync::oneshot;

use super::disk::{Directory, Disk, Identity};
use crate::replica::{Replica, start};
use crate::run::Flaw;
use crate::runtime::{ProcessId, exit_process, kill, new_process, random, sleep_ms, spawn_in};
use crate::world::{REPLICAS, World, lock};
use invariants::history::Installed;

/// Downtime of a replica's process after it ended, in ms.
const RESTART_MS: (u64, u64) = (300, 4_000);
/// Interval of the check whether a process may start again, in ms.
const POLL_MS: u64 = 100;
/// Maximum age of a process's clock when it starts, in seconds.
const CLOCK_AGE_SECONDS: u64 = 1_000_000;

/// The host of a replica. Its disk outlives the processes, and the replica on it if it is wiped.
#[derive(Default)]
pub(crate) struct Host {
    disk: Mutex<Disk>,
    /// Set once the replica has started.
    running: Mutex<Option<Arc<Replica>>>,
    process: Mutex<Option<ProcessId>>,
    restart: Mutex<Restart>,
    /// The newest ID that a replica on this host had.
    last_id: AtomicU64,
}

/// What a fault does to the host until its next start.
#[derive(Debug, Default)]
struct Restart {
    is_kept_down: bool,
    /// Replaces the directory when the process ends.
    replacement: Option<Replacement>,
}

/// What replaces a replica's directory.
#[derive(Debug, Clone)]
enum Replacement {
    Empty,
    Directory(Box<Directory>),
    /// The directory belongs to another replica, and an operator repairs that.
    Foreign,
}

impl Host {
    pub(crate) fn new(host: usize) -> Self {
        let id = host as u64 + 1;
        let new = Self { last_id: AtomicU64::new(id), ..Self::default() };
        new.disk().identity = Identity { id, created_on: host, ..Identity::default() };
        new
    }

    pub(crate) fn disk(&self) -> MutexGuard<'_, Disk> {
        lock(&self.disk)
    }

    /// The process, even if its replica has not started yet.
    pub(crate) fn process(&self) -> Option<ProcessId> {
        *lock(&self.process)
    }

    /// Prevents the next start, or allows it again.
    pub(crate) fn keep_down(&self, is_kept_down: bool) {
        lock(&self.restart).is_kept_down = is_kept_down;
    }

    /// Loses the disk when the process ends.
    pub(crate) fn wipe_after_exit(&self) {
        lock(&self.restart).replacement = Some(Replacement::Empty);
    }

    /// Replaces the directory when the process ends.
    pub(crate) fn replace_after_exit(&self, directory: Directory) {
        lock(&self.restart).replacement = Some(Replacement::Directory(Box::new(directory)));
    }
}

impl World {
    /// The ID of the replica on the host's disk.
    pub(crate) fn id_of(&self, host: usize) -> u64 {
        self.hosts[host].disk().identity.id
    }

    /// Replaces the host's disk with an empty one. The replica on it is a new one, with an ID that was never
    /// used.
    pub(crate) fn wipe(&self, host: usize) {
        let mut disk = self.hosts[host].disk();
        let last_id = &self.hosts[host].last_id;
        let id = match disk.flaw {
            Flaw::ReusesIdAfterWipe => disk.identity.id,
            Flaw::None | Flaw::LosesSyncedData => {
                last_id.fetch_add(REPLICAS as u64, Ordering::Relaxed) + REPLICAS as u64
            }
        };
        disk.wipe(Identity { id, created_on: host, ..Identity::default() });
    }

    /// The host of the replica with this ID.
    pub(crate) fn host_of(id: u64) -> usize {
        usize::try_from(id.saturating_sub(1)).unwrap_or(0) % REPLICAS
    }

    /// The replica that runs on the host.
    pub(crate) fn replica(&self, host: usize) -> Option<Arc<Replica>> {
        lock(&self.hosts[host].running).clone()
    }

    /// Restarts the host's replica whenever it ends.
    pub(crate) async fn supervise_replica(self: Arc<Self>, host: usize) {
        loop {
            let (process, ended) = start_process(random(|rng| rng.below(CLOCK_AGE_SECONDS)) * 1_000_000_000);
            *lock(&self.hosts[host].process) = Some(process);
            let world = self.clone();
            spawn_in(process, async move {
                match start(world.clone(), host).await {
                    Ok(replica) => {
                        world.log_event(|| format!("replica {} has started", replica.id));
                        *lock(&world.hosts[host].running) = Some(replica);
                    }
                    Err(
                        why @ (StartError::Foreign { .. }
                        | StartError::Storage(StorageError::OtherReplica { .. })),
                    ) => {
                        world.log_event(|| format!("{} does not start: {why}", host_name(host)));
                        world.report_foreign_directory(host);
                        exit_process().await;
                    }
                    Err(why @ StartError::Removed { .. }) => {
                        world.log_event(|| format!("{} does not start: {why}", host_name(host)));
                    }
                    Err(why) => {
                        world.records().add_violation("start", format!("{}: {why}", host_name(host)));
                    }
                }
            });
            let _ = ended.await;
            self.process_ended(host);
            sleep_ms(random(|rng| rng.between(RESTART_MS.0, RESTART_MS.1))).await;
            while lock(&self.hosts[host].restart).is_kept_down {
                sleep_ms(POLL_MS).await;
            }
        }
    }

    /// Has an operator repair the directory, which belongs to another replica, after the process ended.
    pub(crate) fn report_foreign_directory(&self, host: usize) {
        // A fault that replaces the directory has precedence.
        lock(&self.hosts[host].restart).replacement.get_or_insert(Replacement::Foreign);
    }

    fn process_ended(&self, host: usize) {
        let replica = lock(&self.hosts[host].running).take();
        *lock(&self.hosts[host].process) = None;
        let lost = self.hosts[host].disk().crash();
        self.log_event(|| format!("replica {} ended; unsynced writes lost: {lost}", self.id_of(host)));
        let replacement = lock(&self.hosts[host].restart).replacement.take();
        match replacement {
            Some(Replacement::Empty) => self.wipe(host),
            Some(Replacement::Directory(directory)) => self.hosts[host].disk().replace(*directory),
            Some(Replacement::Foreign) => self.repair_directory(host),
            None => {}
        }
        if lost {
            let fault = self.record_fault("writes-lost", host_name(host), Installed::Yes, None);
            self.record_healed(fault);
        }
        drop(replica);
    }

    /// Powers the node's machine off without a shutdown.
    pub(crate) fn power_off_node(&self, node: usize) {
        for (volume, used) in self.nodes[node].power_off() {
            self.record_end_of(node, &volume, used);
        }
        if let Some(plugin) = self.nodes[node].plugin() {
            kill(plugin);
        }
    }

    /// Drops the replicas, plugins and pools, which refer to the world.
    pub(crate) fn drop_programs(&self) {
        self.nodes.iter().for_each(|node| node.forget_plugin());
        self.servers().for_each(|on| self.forget_service(on));
        for host in &self.hosts {
            drop(lock(&host.running).take());
        }
    }
}

/// Starts a process whose clock has this age. The receiver wakes when it ends.
pub(crate) fn start_process(clock_ns: u64) -> (ProcessId, oneshot::Receiver<()>) {
    let process = new_process(clock_ns);
    let (guard, ended) = oneshot::channel();
    spawn_in(process, async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    (process, ended)
}

pub(crate) fn address_of(host: usize) -> PeerAddress {
    let name = host_name(host);
    PeerAddress { address: format!("{name}:1"), name }
}

pub(crate) fn host_named(name: &str) -> Option<usize> {
    (0..REPLICAS).find(|host| host_name(*host) == name)
}

pub(crate) fn host_name(host: usize) -> String {
    format!("controller-{host}")
}
