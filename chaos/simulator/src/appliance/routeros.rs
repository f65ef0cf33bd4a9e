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
    Presence, SnapshotSpec, StoredSnapshot, Volumes,
};
use invariants::history::ApplianceChange;
use state_machine::{AppliancePath, CopySource, FsType, SnapshotContent, VolumeId};

use super::copies::CopyScript;
use super::{Contents, SimDisk, unavailable};
use crate::faults::CrashPoint;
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
    Read(VolumeId),
    /// A read that stores its number.
    Barrier(FenceNumber, VolumeId),
    Create(FenceNumber, DiskSpec),
    Export(FenceNumber, DiskSpec),
    Resize(FenceNumber, DiskSpec),
    Remove(FenceNumber, VolumeId),
    Copy(FenceNumber, CopyScript),
}

#[derive(Debug, Clone, PartialEq)]
enum Answer {
    Done,
    /// The fence number is not greater than this one.
    Stale(u64),
    Refused(String),
    Found(Presence),
    Copied(Result<Option<SnapshotContent>, BackendError>),
}

impl World {
    /// Runs a script, and records its changes.
    fn execute(&self, on: usize, script: &Script) -> Answer {
        let mut contents = self.appliances[on].contents();
        let number = match script {
            Script::Read(volume) => return Answer::Found(contents.presence(volume)),
            Script::BeginTerm(number) => {
                contents.fence = contents.fence.max(number.raw());
                return Answer::Stale(contents.fence);
            }
            Script::Barrier(number, _)
            | Script::Create(number, _)
            | Script::Export(number, _)
            | Script::Resize(number, _)
            | Script::Remove(number, _)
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
            Script::Remove(_, volume) => {
                if contents.disks.remove(volume).is_some() {
                    changes.extend([ApplianceChange::Unexported, ApplianceChange::Removed]);
                }
                Answer::Done
            }
            Script::Copy(_, copy) => Answer::Copied(contents.copy(copy, &mut changes)),
            Script::Barrier(_, volume) => Answer::Found(contents.presence(volume)),
            Script::BeginTerm(_) | Script::Read(_) => Answer::Done,
        };
        drop(contents);
        let volume = match script {
            Script::Create(_, spec) | Script::Export(_, spec) | Script::Resize(_, spec) => {
                spec.volume.as_str()
            }
            Script::Copy(_, copy) => copy.subject(),
            Script::Remove(_, volume) | Script::Barrier(_, volume) | Script::Read(volume) => volume.as_str(),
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
    let is_new = !contents.disks.contains_key(&spec.volume);
    let disk = contents
        .disks
        .entry(spec.volume.clone())
        .or_insert_with(|| SimDisk { nqn: None, ..SimDisk::of(spec) });
    if is_new {
        changes.push(ApplianceChange::Created);
    }
    if stops {
        return Answer::Refused("interrupted".to_owned());
    }
    if disk.nqn.is_none() {
        disk.nqn = Some(spec.nqn.clone());
        changes.push(ApplianceChange::Exported);
    }
    Answer::Done
}

fn export(contents: &mut Contents, spec: &DiskSpec, changes: &mut Vec<ApplianceChange>) -> Answer {
    let Some(disk) = contents.disks.get_mut(&spec.volume) else {
        return Answer::Refused("no such item".to_owned());
    };
    if disk.nqn.is_none() {
        disk.nqn = Some(spec.nqn.clone());
        changes.push(ApplianceChange::Exported);
    }
    Answer::Done
}

fn resize(contents: &mut Contents, spec: &DiskSpec, changes: &mut Vec<ApplianceChange>) -> Answer {
    let Some(disk) = contents.disks.get_mut(&spec.volume) else {
        return Answer::Refused("no such item".to_owned());
    };
    if disk.size_bytes != spec.size.bytes() {
        disk.size_bytes = spec.size.bytes();
        changes.push(ApplianceChange::Grown);
    }
    Answer::Done
}

/// A replica's backend.
pub(super) struct SimRouterOs {
    world: Arc<World>,
    host: usize,
    /// The number of the appliance.
    on: usize,
    fence: FenceIssuer,
    change_lock: tokio::sync::Mutex<()>,
}

/// Whether the state that was read shows the result of a change.
enum Verdict {
    Done,
    NotYet,
    Conflict(String),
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

    /// The state that the earlier attempts have left for good.
    async fn settle(&self, term: u64, volume: &VolumeId) -> Result<Presence, BackendError> {
        match self.send_numbered(term, |number| Script::Barrier(number, volume.clone())).await? {
            Some(Answer::Found(presence)) => Ok(presence),
            Some(_) | None => Err(unavailable("the result of a change is unknown")),
        }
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
        judge: impl Fn(&Presence) -> Verdict + Send + Sync,
    ) -> Result<(), BackendError> {
        if let Verdict::Conflict(reason) = judge(&self.presence(volume, directory).await?) {
            return Err(BackendError::Conflict { reason });
        }
        let term = self.fence.term()?;
        for _ in 0..CHANGE_ATTEMPTS {
            let is_accepted = match self.send_numbered(term, &script).await? {
                Some(Answer::Stale(_)) => continue,
                answer => answer == Some(Answer::Done),
            };
            let presence = if is_accepted {
                self.presence(volume, directory).await?
            } else {
                self.settle(term, volume).await?
            };
            match (judge(&presence), is_accepted) {
                (Verdict::Done, _) => return Ok(()),
                (Verdict::Conflict(reason), _) => return Err(BackendError::Conflict { reason }),
                (Verdict::NotYet, true) => {
                    return Err(BackendError::Rejected {
                        message: "the script succeeded, but changed nothing".to_owned(),
                    });
                }
                (Verdict::NotYet, false) => sleep_ms(RETRY_PAUSE_MS).await,
            }
        }
        Err(unavailable("the change failed after several attempts"))
    }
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
    async fn presence(&self, volume: &VolumeId, _: &AppliancePath) -> Result<Presence, BackendError> {
        match self.send(Script::Read(volume.clone())).await? {
            Answer::Found(presence) => Ok(presence),
            Answer::Done | Answer::Stale(_) | Answer::Copied(_) | Answer::Refused(_) => {
                Err(unavailable("unexpected answer to a read"))
            }
        }
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge = |presence: &Presence| match presence {
            Presence::Absent => Verdict::NotYet,
            Presence::FileOnly => Verdict::Conflict("the file exists without its disk".to_owned()),
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes != spec.size.bytes() => {
                    Verdict::Conflict(format!("slot {} has another size", spec.volume))
                }
                None if disk.is_served() => Verdict::Done,
                None => Verdict::NotYet,
            },
        };
        self.change(&spec.volume, &spec.directory, |number| Script::Create(number, spec.clone()), judge).await
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge = |presence: &Presence| match presence {
            Presence::Absent | Presence::FileOnly => Verdict::Conflict("the disk does not exist".to_owned()),
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes < spec.size.bytes() => {
                    Verdict::Conflict("the disk is too small".to_owned())
                }
                None if disk.is_served() => Verdict::Done,
                None => Verdict::NotYet,
            },
        };
        self.change(&spec.volume, &spec.directory, |number| Script::Export(number, spec.clone()), judge).await
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let judge = |presence: &Presence| match presence {
            Presence::Absent | Presence::FileOnly => Verdict::Conflict("the disk does not exist".to_owned()),
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes > spec.size.bytes() => {
                    Verdict::Conflict("the disk is larger".to_owned())
                }
                None if disk.size_bytes < spec.size.bytes() => Verdict::NotYet,
                None => Verdict::Done,
            },
        };
        self.change(&spec.volume, &spec.directory, |number| Script::Resize(number, spec.clone()), judge).await
    }

    async fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        let judge = |presence: &Presence| match presence {
            Presence::Absent => Verdict::Done,
            Presence::FileOnly | Presence::Disk(_) => Verdict::NotYet,
        };
        self.change(volume, directory, |number| Script::Remove(number, volume.clone()), judge).await
    }

    /// The real script checks and removes in one step. Only this executor exports the volume meanwhile.
    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        backend::rules::check_undo(volume, directory, &self.presence(volume, directory).await?)?;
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
        Ok(Vec::new())
    }

    async fn files_without_disk(&self, _: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        Ok(Vec::new())
    }

    async fn capacity(&self, _: &AppliancePath) -> Result<Capacity, BackendError> {
        let on = self.on;
        let measure = move |world: &World| Some(world.appliances[on].contents().capacity());
        self.world.ask_appliance(Endpoint::Replica(self.host), on, measure).await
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

    /// Simulated volumes have blocks, and no file system.
    async fn file_system_of(&self, _: &CopySource) -> Result<Option<FsType>, BackendError> {
        Ok(None)
    }

    /// Only imports and the search for orphans list snapshots, and neither is simulated.
    async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError> {
        Ok(Vec::new())
    }
}
