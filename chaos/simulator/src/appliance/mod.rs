//! The simulated appliances: what RouterOS and a Linux server have in common, and the way of a request to them.

mod alone;
mod copies;
mod linux;
mod routeros;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use backend::{Backend, BackendError, Disk, DiskSpec};
use clap::ValueEnum;
use state_machine::{ApplianceName, CopySource, Generation, SnapshotId, VolumeId};
use tokio::sync::oneshot;

pub use self::alone::ApplianceModel;
pub(crate) use self::linux::BLOCK_BYTES;
use self::linux::{PairLink, Server};
pub use self::routeros::SimRouterOs;
use super::network::Endpoint;
use super::runtime::{WORLD, exit_process, random, sleep, sleep_ms, spawn_in, timeout};
use super::world::{World, lock};
use crate::nemesis::faults::CrashPoint;
use crate::recorder::features::{Feature, Features};

/// Duration of a request, in ms.
const REQUEST_MS: (u64, u64) = (5, 60);
/// Time limit for an answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// Maximum delay of a late or second execution, in ms.
const LATE_EXECUTION_MS: u64 = 40_000;
/// Capacity, in bytes.
const TOTAL_BYTES: u64 = 1 << 44;
/// Pools that promise more than they have, of a thousand.
const OVERCOMMITTED_PER_MILLE: u64 = 200;
/// A pool holds the entries of its trash for one of these times. The longest one outlasts a run, and so fills a small pool.
const HOLDS_SECONDS: [u32; 5] = [0, 20, 45, 90, 86_400];

/// What stores the volumes of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "lower")]
pub enum ApplianceKind {
    /// One export for each volume.
    RouterOs,
    /// One export for each attachment, which the server can cut.
    Linux,
    /// Two Linux servers, and RouterOS or a third one.
    Several,
    /// A mirrored pair without volumes, whose servers have a fault every few seconds.
    Pair,
}

impl ApplianceKind {
    pub(crate) fn has_linux(self) -> bool {
        self != Self::RouterOs
    }

    pub(crate) fn appliances(self, features: &Features) -> Vec<Appliance> {
        let kinds = match self {
            Self::RouterOs | Self::Linux | Self::Pair => vec![("default", self.has_linux())],
            Self::Several => {
                vec![("default", features.has(Feature::RestoredLedger)), ("fast", true), ("large", true)]
            }
        };
        let first_server = kinds.iter().position(|(_, is_linux)| *is_linux);
        let pair = features.has(Feature::Pair).then(|| usize::from(self == Self::Several));
        let one = |(on, (name, is_linux)): (usize, (&str, bool))| {
            let is_small =
                (features.has(Feature::Backups) || features.has(Feature::Trash)) && Some(on) == first_server;
            let size_bytes = if is_small { crate::clients::backups::POOL_BYTES } else { TOTAL_BYTES };
            let overcommit_percent =
                if random(|rng| rng.per_mille(OVERCOMMITTED_PER_MILLE)) { 50 } else { 0 };
            let hold_seconds = HOLDS_SECONDS[random(|rng| rng.index(HOLDS_SECONDS.len()))];
            Appliance {
                name: ApplianceName::parse(name).expect("the name is valid"),
                is_linux,
                pair: (pair == Some(on)).then(PairLink::default),
                contents: Mutex::default(),
                server: Mutex::new(Server::new(size_bytes, overcommit_percent, hold_seconds)),
            }
        };
        kinds.into_iter().enumerate().map(one).collect()
    }
}

impl fmt::Display for ApplianceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RouterOs => "routeros",
            Self::Linux => "linux",
            Self::Several => "several",
            Self::Pair => "pair",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SimDisk {
    disk: Disk,
    /// The number of each write that it has got.
    blocks: Vec<u64>,
}

impl SimDisk {
    /// An empty one, exported.
    fn of(spec: &DiskSpec) -> Self {
        let disk = Disk {
            volume: spec.volume.clone(),
            file_path: spec.file_path(),
            size_bytes: spec.size.bytes(),
            exported: true,
            nqn: Some(spec.nqn.clone()),
            nvme_port: Some(spec.nvme_port),
            hazard: None,
        };
        Self { disk, blocks: Vec::new() }
    }
}

/// The active faults of the appliance.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ApplianceFaults {
    /// RouterOS neither runs nor answers requests. A Linux server's disk completes no write.
    pub(crate) hangs: bool,
    /// The appliance is restarting.
    pub(crate) is_down: bool,
    /// Requests whose answer is lost, of a thousand.
    pub(crate) answer_lost_per_mille: u64,
    /// Changes that stop halfway, of a thousand. On a Linux server, its service is killed in them.
    pub(crate) half_done_per_mille: u64,
    /// Requests that run a second time later, of a thousand.
    pub(crate) twice_per_mille: u64,
    /// Requests that arrive late, of a thousand.
    pub(crate) late_per_mille: u64,
}

/// Those of RouterOS, and the faults of either kind.
#[derive(Debug, Default)]
struct Contents {
    /// The highest fence number accepted.
    fence: u64,
    disks: BTreeMap<VolumeId, SimDisk>,
    /// Those without a disk.
    files: BTreeSet<String>,
    snapshots: BTreeMap<SnapshotId, BTreeMap<VolumeId, SimDisk>>,
    faults: ApplianceFaults,
    /// Number of restarts. Each one loses the running requests.
    starts: u64,
}

pub(crate) struct Appliance {
    pub(crate) name: ApplianceName,
    pub(crate) is_linux: bool,
    pub(crate) pair: Option<PairLink>,
    contents: Mutex<Contents>,
    /// Unused on RouterOS.
    server: Mutex<Server>,
}

impl Appliance {
    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn snapshots(&self) -> Vec<SnapshotId> {
        if self.is_linux {
            lock(&self.server).snapshots()
        } else {
            self.contents().snapshots.keys().cloned().collect()
        }
    }

    /// Passes the numbers of an image's writes to `read`. `None` if there is no such image.
    pub(crate) fn read<T>(&self, image: &CopySource, read: impl FnOnce(&[u64]) -> T) -> Option<T> {
        if self.is_linux {
            lock(&self.server).read(image, read)
        } else {
            self.contents().blocks(image).map(read)
        }
    }

    pub(crate) fn read_volume<T>(&self, volume: &VolumeId, read: impl FnOnce(&[u64]) -> T) -> Option<T> {
        self.read(&CopySource { volume: volume.clone(), snapshot: None }, read)
    }

    pub(crate) fn faults(&self) -> ApplianceFaults {
        self.contents().faults
    }

    pub(crate) fn set_faults(&self, change: impl FnOnce(&mut ApplianceFaults)) {
        change(&mut self.contents().faults);
    }

    /// Whether the node of this attachment can connect now.
    pub(crate) fn exports(&self, volume: &VolumeId, generation: Generation) -> bool {
        if self.is_linux {
            return lock(&self.server).offers(volume, generation);
        }
        let contents = self.contents();
        let is_up = !contents.faults.hangs && !contents.faults.is_down;
        is_up && contents.disks.get(volume).is_some_and(|one| one.disk.exported)
    }

    /// Each volume's size, and whether it is exported.
    pub(crate) fn volumes(&self) -> BTreeMap<String, (u64, bool)> {
        if self.is_linux {
            return lock(&self.server).volumes();
        }
        let contents = self.contents();
        let volumes = contents.disks.iter();
        volumes.map(|(id, one)| (id.to_string(), (one.disk.size_bytes, one.disk.exported))).collect()
    }
}

fn unavailable(reason: &str) -> BackendError {
    BackendError::Unavailable { reason: reason.to_owned() }
}

impl World {
    /// A replica's backend, in which no term has begun.
    pub(crate) fn backend(self: &Arc<Self>, host: usize, name: &ApplianceName) -> Backend {
        let on =
            self.appliances.iter().position(|one| one.name == *name).expect("the settings have only these");
        if self.appliances[on].is_linux {
            self.log_in(Endpoint::Replica(host), on)
        } else {
            SimRouterOs::new(self.clone(), host, on).into()
        }
    }

    /// The numbers of the Linux servers.
    pub(crate) fn servers(&self) -> impl Iterator<Item = usize> {
        (0..self.appliances.len()).filter(|on| self.appliances[*on].is_linux)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = &PairLink> {
        self.appliances.iter().filter_map(|one| one.pair.as_ref())
    }

    /// The number of the appliance that the ledger has chosen for the volume, which a node learns from the publish.
    pub(crate) fn place_of(&self, volume: &VolumeId) -> usize {
        let records = self.records();
        let name = records.places.get(volume);
        self.appliances.iter().position(|one| Some(&one.name) == name).unwrap_or(0)
    }

    pub(crate) fn appliance_of(&self, volume: &VolumeId) -> &Appliance {
        &self.appliances[self.place_of(volume)]
    }

    /// Returns whether the write was acknowledged.
    pub(crate) fn write_on(
        &self,
        on: usize,
        target: (&VolumeId, Option<Generation>),
        block: Option<u64>,
        number: u64,
    ) -> bool {
        if self.appliances[on].is_linux {
            return self.write_on_server(on, target, block, number);
        }
        self.appliances[on].contents().disks.get_mut(target.0).map(|disk| disk.blocks.push(number)).is_some()
    }

    /// Takes the appliance down until it is healed. It loses the running requests, and a Linux server its exports.
    pub(crate) fn stop_appliance(&self, on: usize) {
        {
            let mut contents = self.appliances[on].contents();
            contents.starts += 1;
            contents.faults.is_down = true;
        }
        if self.appliances[on].is_linux {
            self.stop_server(on);
        }
    }

    /// Ends all faults of the appliance.
    pub(crate) fn heal_appliance(&self, on: usize) {
        let faults = std::mem::take(&mut self.appliances[on].contents().faults);
        if faults.is_down && self.appliances[on].is_linux {
            self.boot_server(on);
        }
    }

    /// Ends the replica's process if it has to crash at this point of a change.
    pub(crate) async fn crash_at(&self, from: Endpoint, point: CrashPoint) {
        if matches!(from, Endpoint::Replica(host) if self.reaches(host, point)) {
            exit_process().await;
        }
    }

    /// Has RouterOS run `serve`: not at all, once or twice, and possibly late. An error means that there is no
    /// answer; `serve` gives none if the appliance's program ends during the request.
    async fn ask_appliance<T: Send + 'static>(
        self: &Arc<Self>,
        from: Endpoint,
        on: usize,
        serve: impl Fn(&Self) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let (sender, answer) = oneshot::channel();
        let world = self.clone();
        let faults = world.appliances[on].contents().faults;
        if random(|rng| rng.per_mille(faults.twice_per_mille)) {
            let (world, serve) = (world.clone(), serve.clone());
            spawn_in(WORLD, async move {
                sleep_ms(random(|rng| rng.below(LATE_EXECUTION_MS))).await;
                world.deliver(from, on, serve).await;
            });
        }
        spawn_in(WORLD, async move {
            if random(|rng| rng.per_mille(faults.late_per_mille)) {
                sleep_ms(random(|rng| rng.below(LATE_EXECUTION_MS))).await;
            }
            let answer = world.deliver(from, on, serve).await;
            let lost_per_mille = world.appliances[on].contents().faults.answer_lost_per_mille;
            let is_lost = random(|rng| rng.per_mille(lost_per_mille));
            if let Some(answer) = answer.filter(|_| !is_lost)
                && world.transmit(Endpoint::Appliance(on), from).await
            {
                let _ = sender.send(answer);
            } else {
                sleep(ANSWER_LIMIT).await;
            }
        });
        match timeout(ANSWER_LIMIT, answer).await {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(_)) | None => Err(unavailable("the appliance did not answer in time")),
        }
    }

    /// Delivers a request to the appliance and runs it; none if it is lost.
    async fn deliver<T>(&self, from: Endpoint, on: usize, serve: impl Fn(&Self) -> Option<T>) -> Option<T> {
        if !self.transmit(from, Endpoint::Appliance(on)).await {
            return None;
        }
        let starts = self.appliances[on].contents().starts;
        sleep_ms(random(|rng| rng.between(REQUEST_MS.0, REQUEST_MS.1))).await;
        while self.appliances[on].contents().faults.hangs {
            sleep_ms(REQUEST_MS.1).await;
        }
        {
            let contents = self.appliances[on].contents();
            if contents.faults.is_down || contents.starts != starts {
                return None;
            }
        }
        serve(self)
    }
}
