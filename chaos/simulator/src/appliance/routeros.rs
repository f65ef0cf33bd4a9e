//! RouterOS: its scripts, and the leader's backend for it.
//!
//! Each changing script has a fence number. In one step, the appliance rejects it unless the number is
//! greater than all before, stores the number and makes the change (`src/appliance/src/fence.rs`). Like the
//! shipped backend, [`SimRouterOs`] reads the state before and after each change, and after a failed one
//! with a barrier, which invalidates the attempts that are still in flight. Unlike the hardware, it can copy.

use std::sync::Arc;

use async_trait::async_trait;
use backend::{
    Backend, BackendError, Capacity, Copies, Disk, DiskSpec, FenceIssuer, FenceNumber, Fencing, IsUnneeded,
    Presence, SnapshotSpec, StoredSnapshot, Volumes, file_path, rules, volume_of_file,
};
use invariants::history::ApplianceChange;
use state_machine::{AppliancePath, CopySource, FsType, SnapshotContent, VolumeId};

use super::copies::CopyScript;
use super::{Contents, SimDisk, TOTAL_BYTES, unavailable};
use crate::nemesis::faults::CrashPoint;
use crate::network::Endpoint;
use crate::runtime::{random, sleep_ms};
use crate::world::World;

/// Maximum number of attempts for a change.
const CHANGE_ATTEMPTS: u32 = 8;
/// Pause before a change is repeated because its answer was lost, in ms.
const RETRY_PAUSE_MS: u64 = 50;
/// A script. Those that change something have a fence number.
#[derive(Debug, Clone)]
enum Script {
    BeginTerm(FenceNumber),
    Read(VolumeId, AppliancePath),
    /// A read that stores its number.
    Barrier(FenceNumber, VolumeId, AppliancePath),
    Create(FenceNumber, DiskSpec),
    Export(FenceNumber, DiskSpec),
    Resize(FenceNumber, DiskSpec),
    Remove(FenceNumber, VolumeId, AppliancePath),
    Copy(FenceNumber, CopyScript),
}

#[derive(Debug, Clone, PartialEq)]
enum Answer {
    Done,
    /// The fence number is not greater than this one.
    Stale(u64),
    Refused(String),
    Found(Result<Found, BackendError>),
    Copied(Result<Option<SnapshotContent>, BackendError>),
}

/// What a read shows.
#[derive(Debug, Clone, PartialEq)]
struct Found {
    presence: Presence,
    free_bytes: u64,
}

impl Contents {
    fn free_bytes(&self) -> u64 {
        TOTAL_BYTES - self.disks.values().map(|one| one.disk.size_bytes).sum::<u64>()
    }

    /// The appliance prints a path with or without its leading slash.
    fn is_file_of_a_disk(&self, path: &str) -> bool {
        self.disks
            .values()
            .any(|one| path.strip_suffix(&one.disk.file_path).is_some_and(|rest| rest.len() <= 1))
    }

    fn find(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Found, BackendError> {
        let path = file_path(directory, volume);
        let presence = match self.disks.get(volume) {
            Some(one) => Presence::Disk(one.disk.clone()),
            None if self.is_file_of_a_disk(&path) => {
                return Err(BackendError::conflict(format!("{path} is the file of another disk")));
            }
            None if self.files.contains(&path) => Presence::FileOnly,
            None => Presence::Absent,
        };
        Ok(Found { presence, free_bytes: self.free_bytes() })
    }
}

impl World {
    /// Runs a script, and records its changes.
    fn execute(&self, on: usize, script: &Script) -> Answer {
        let mut contents = self.appliances[on].contents();
        let number = match script {
            Script::Read(volume, directory) => return Answer::Found(contents.find(volume, directory)),
            Script::BeginTerm(number) => {
                contents.fence = contents.fence.max(number.raw());
                return Answer::Stale(contents.fence);
            }
            Script::Barrier(number, ..)
            | Script::Create(number, _)
            | Script::Export(number, _)
            | Script::Resize(number, _)
            | Script::Remove(number, ..)
            | Script::Copy(number, _) => *number,
        };
        if number.raw() <= contents.fence {
            return Answer::Stale(contents.fence);
        }
        contents.fence = number.raw();
        let half_done = contents.faults.half_done_per_mille;
        let mut changes = Vec::new();
        let answer = match script {
            Script::Create(_, spec) => {
                let stops = random(|rng| rng.per_mille(half_done));
                create(&mut contents, spec, stops, &mut changes)
            }
            Script::Export(_, spec) => export(&mut contents, spec, &mut changes),
            Script::Resize(_, spec) => resize(&mut contents, spec, &mut changes),
            Script::Remove(_, volume, directory) => {
                contents.files.remove(&file_path(directory, volume));
                if contents.disks.remove(volume).is_some() {
                    changes.extend([ApplianceChange::Unexported, ApplianceChange::Removed]);
                }
                Answer::Done
            }
            Script::Copy(_, copy) => Answer::Copied(contents.copy(copy, &mut changes)),
            Script::Barrier(_, volume, directory) => Answer::Found(contents.find(volume, directory)),
            Script::BeginTerm(_) | Script::Read(..) => Answer::Done,
        };
        drop(contents);
        let volume = match script {
            Script::Create(_, spec) | Script::Export(_, spec) | Script::Resize(_, spec) => {
                spec.volume.as_str()
            }
            Script::Copy(_, copy) => copy.subject(),
            Script::Remove(_, volume, _) | Script::Barrier(_, volume, _) | Script::Read(volume, _) => {
                volume.as_str()
            }
            Script::BeginTerm(_) => return answer,
        };
        for change in changes {
            self.record_mutation(on, number, volume, change);
        }
        answer
    }
}

fn create(
    contents: &mut Contents,
    spec: &DiskSpec,
    stops: bool,
    changes: &mut Vec<ApplianceChange>,
) -> Answer {
    contents.disks.entry(spec.volume.clone()).or_insert_with(|| {
        changes.push(ApplianceChange::Created);
        let SimDisk { disk, blocks } = SimDisk::of(spec);
        SimDisk { disk: Disk { exported: false, nqn: None, ..disk }, blocks }
    });
    if stops { Answer::Refused("interrupted".to_owned()) } else { export(contents, spec, changes) }
}

fn export(contents: &mut Contents, spec: &DiskSpec, changes: &mut Vec<ApplianceChange>) -> Answer {
    let Some(SimDisk { disk, .. }) = contents.disks.get_mut(&spec.volume) else {
        return Answer::Refused("no such item".to_owned());
    };
    changes.extend((!disk.exported).then_some(ApplianceChange::Exported));
    *disk = Disk { size_bytes: disk.size_bytes, ..SimDisk::of(spec).disk };
    Answer::Done
}

fn resize(contents: &mut Contents, spec: &DiskSpec, changes: &mut Vec<ApplianceChange>) -> Answer {
    let Some(SimDisk { disk, .. }) = contents.disks.get_mut(&spec.volume) else {
        return Answer::Refused("no such item".to_owned());
    };
    if disk.size_bytes != spec.size.bytes() {
        disk.size_bytes = spec.size.bytes();
        changes.push(ApplianceChange::Grown);
    }
    Answer::Done
}

/// A replica's backend.
pub struct SimRouterOs {
    world: Arc<World>,
    host: usize,
    /// The number of the appliance.
    on: usize,
    fence: FenceIssuer,
    change_lock: tokio::sync::Mutex<()>,
}

/// Whether the state that was read shows the result of a change; an error if the change must not be made.
type Verdict = Result<bool, BackendError>;

fn is_served(presence: &Presence) -> bool {
    matches!(presence, Presence::Disk(disk) if disk.is_served())
}

impl SimRouterOs {
    pub(super) fn new(world: Arc<World>, host: usize, on: usize) -> Self {
        Self { world, host, on, fence: FenceIssuer::default(), change_lock: tokio::sync::Mutex::default() }
    }

    /// Sends a script. An error means that there is no answer.
    async fn send(&self, script: Script) -> Result<Answer, BackendError> {
        let on = self.on;
        self.world
            .ask_appliance(Endpoint::Replica(self.host), on, move |world| Some(world.execute(on, &script)))
            .await
    }

    /// Sends a script with the next number of `term`; none if there is no answer.
    async fn send_numbered(
        &self,
        term: u64,
        script: impl FnOnce(FenceNumber) -> Script + Send,
    ) -> Result<Option<Answer>, BackendError> {
        let _turn = self.change_lock.lock().await;
        let number = self.fence.next()?;
        if number.term() != term {
            return Err(BackendError::StaleTerm { highest: number.term() });
        }
        let from = Endpoint::Replica(self.host);
        self.world.crash_at(from, CrashPoint::BeforeStep).await;
        let answer = self.send(script(number)).await.ok();
        self.world.crash_at(from, CrashPoint::AfterStep).await;
        if let Some(Answer::Stale(stored)) = answer {
            self.fence.refused(number, FenceNumber::from_raw(stored))?;
        }
        Ok(answer)
    }

    /// A read that needs no script.
    async fn look<T: Send + 'static>(
        &self,
        read: impl Fn(&Contents) -> T + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let on = self.on;
        let read = move |world: &World| Some(read(&world.appliances[on].contents()));
        self.world.ask_appliance(Endpoint::Replica(self.host), on, read).await
    }

    async fn find(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Found, BackendError> {
        found_in(Some(self.send(Script::Read(volume.clone(), directory.clone())).await?))
    }

    /// One attempt: the executor repeats it.
    async fn copy(&self, script: CopyScript) -> Result<Option<SnapshotContent>, BackendError> {
        let _turn = self.change_lock.lock().await;
        let number = self.fence.next()?;
        match self.send(Script::Copy(number, script)).await? {
            Answer::Copied(result) => return result,
            Answer::Stale(stored) => self.fence.refused(number, FenceNumber::from_raw(stored))?,
            Answer::Done | Answer::Refused(_) | Answer::Found(_) => {}
        }
        Err(unavailable("the appliance has accepted a later change"))
    }

    async fn change(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        script: impl Fn(FenceNumber) -> Script + Send + Sync,
        judge: impl Fn(&Found) -> Verdict + Send + Sync,
    ) -> Result<(), BackendError> {
        judge(&self.find(volume, directory).await?)?;
        let term = self.fence.term()?;
        for _ in 0..CHANGE_ATTEMPTS {
            let is_accepted = match self.send_numbered(term, &script).await? {
                Some(Answer::Stale(_)) => continue,
                answer => answer == Some(Answer::Done),
            };
            let found = if is_accepted {
                self.find(volume, directory).await?
            } else {
                // The earlier attempts have left this state for good.
                let barrier = |number| Script::Barrier(number, volume.clone(), directory.clone());
                found_in(self.send_numbered(term, barrier).await?)?
            };
            if judge(&found)? {
                return Ok(());
            }
            if is_accepted {
                return Err(BackendError::Rejected {
                    message: "the script succeeded, but changed nothing".to_owned(),
                });
            }
            sleep_ms(RETRY_PAUSE_MS).await;
        }
        Err(unavailable("the change failed after several attempts"))
    }
}

fn found_in(answer: Option<Answer>) -> Result<Found, BackendError> {
    if let Some(Answer::Found(found)) = answer { found } else { Err(unavailable("the state is unknown")) }
}

impl From<SimRouterOs> for Backend {
    fn from(client: SimRouterOs) -> Self {
        let client = Arc::new(client);
        Self { copies: Some(client.clone()), ..Self::basic(client) }
    }
}

#[async_trait]
impl Fencing for SimRouterOs {
    fn for_another_term(&self) -> Backend {
        Backend::from(Self::new(self.world.clone(), self.host, self.on))
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let first = self.fence.suspend(term)?;
        let Answer::Stale(stored) = self.send(Script::BeginTerm(first)).await? else {
            return Err(unavailable("unexpected answer to a new term"));
        };
        self.fence.begin(term, FenceNumber::from_raw(stored))
    }

    async fn highest_term(&self) -> Result<u64, BackendError> {
        // A number of 0 changes nothing, and the answer has the stored one.
        let Answer::Stale(stored) = self.send(Script::BeginTerm(FenceNumber::from_raw(0))).await? else {
            return Err(unavailable("unexpected answer to a new term"));
        };
        Ok(FenceNumber::from_raw(stored).term())
    }
}

#[async_trait]
impl Volumes for SimRouterOs {
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        Ok(self.find(volume, directory).await?.presence)
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge = |Found { presence, free_bytes }: &Found| {
            rules::check_create(spec, presence, *free_bytes).map(|_| is_served(presence))
        };
        self.change(&spec.volume, &spec.directory, |number| Script::Create(number, spec.clone()), judge).await
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge =
            |Found { presence, .. }: &Found| rules::check_export(spec, presence).map(|_| is_served(presence));
        self.change(&spec.volume, &spec.directory, |number| Script::Export(number, spec.clone()), judge).await
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge = |Found { presence, free_bytes }: &Found| {
            rules::check_resize(spec, presence, *free_bytes)?;
            Ok(matches!(presence, Presence::Disk(disk) if disk.size_bytes == spec.size.bytes()))
        };
        self.change(&spec.volume, &spec.directory, |number| Script::Resize(number, spec.clone()), judge).await
    }

    async fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        let judge = |Found { presence, .. }: &Found| {
            rules::check_remove(volume, directory, presence).map(|()| *presence == Presence::Absent)
        };
        let script = |number| Script::Remove(number, volume.clone(), directory.clone());
        self.change(volume, directory, script, judge).await
    }

    /// The real script checks and removes in one step. Only this executor exports the volume meanwhile.
    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        rules::check_undo(volume, directory, &self.presence(volume, directory).await?)?;
        self.remove(volume, directory).await
    }

    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        if !is_unneeded() {
            return Err(BackendError::Conflict { reason: format!("{volume} is in use") });
        }
        self.remove(volume, directory).await
    }

    async fn list(&self) -> Result<Vec<Disk>, BackendError> {
        self.look(|contents| {
            let own = contents.disks.iter().filter(|(id, _)| id.as_str().starts_with(VolumeId::PREFIX));
            own.map(|(_, one)| one.disk.clone()).collect()
        })
        .await
    }

    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        let directory = directory.clone();
        self.look(move |contents| {
            let lone = contents.files.iter().filter(|path| !contents.is_file_of_a_disk(path));
            lone.filter_map(|path| volume_of_file(path, &directory)).collect()
        })
        .await
    }

    async fn capacity(&self, _: &AppliancePath) -> Result<Capacity, BackendError> {
        self.look(|contents| Capacity::allocated(TOTAL_BYTES, contents.free_bytes())).await
    }
}

#[async_trait]
impl Copies for SimRouterOs {
    async fn clone_volume(&self, spec: &DiskSpec, from: &CopySource) -> Result<(), BackendError> {
        self.copy(CopyScript::Clone(spec.clone(), from.clone())).await.map(drop)
    }

    async fn take_snapshot(&self, spec: &SnapshotSpec) -> Result<SnapshotContent, BackendError> {
        self.copy(CopyScript::Take(spec.clone()))
            .await?
            .ok_or_else(|| unavailable("unexpected answer to a snapshot"))
    }

    async fn remove_snapshot(&self, spec: &SnapshotSpec) -> Result<(), BackendError> {
        self.copy(CopyScript::Remove(spec.clone())).await.map(drop)
    }

    async fn foresee_snapshots(&self, _: &[Vec<VolumeId>]) -> Result<Vec<Option<String>>, BackendError> {
        Err(BackendError::Rejected { message: "this model makes no forecast".to_owned() })
    }

    /// Simulated volumes have blocks, and no file system.
    async fn file_system_of(&self, _: &CopySource) -> Result<Option<FsType>, BackendError> {
        Ok(None)
    }

    async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError> {
        self.look(Contents::stored_snapshots).await
    }
}
