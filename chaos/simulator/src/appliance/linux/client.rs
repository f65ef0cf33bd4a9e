//! A leader's backend for the simulated Linux server, as in `src/backend/src/linux`: the server's response decides, and
//! after a lost one the change is sent again with a higher number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use backend::{
    AttachmentExports, Backend, BackendError, Capacity, Claim, Claimant, Copies, Disk, DiskSpec, ExportId,
    ExportSpec, ExportStatus, Exports, FenceIssuer, FenceNumber, Fencing, Host, HostKeys, Inspection,
    Inventory, IsUnneeded, IssuedKey, KeyChange, Ownership, PoolIdentity, Presence, SnapshotSpec,
    StoredSnapshot, Volumes,
};
use state_machine::{AppliancePath, CopySource, FsType, HostAddress, NodeId, Nqn, SnapshotContent, VolumeId};
use tokio::sync::watch;

use super::machine::Caller;
use super::{Change, Reply, export_id};
use crate::appliance::copies::CopyScript;
use crate::appliance::{Contents, unavailable};
use crate::faults::CrashPoint;
use crate::network::Endpoint;
use crate::runtime::sleep_ms;
use crate::world::{World, lock};

/// Maximum number of attempts for a change.
const CHANGE_ATTEMPTS: u32 = 3;
/// Pause before a change is sent again, in ms.
const RETRY_PAUSE_MS: u64 = 50;

pub(crate) struct SimLinuxServer {
    world: Arc<World>,
    from: Endpoint,
    /// The number of the appliance.
    on: usize,
    claimant: Mutex<Option<Claimant>>,
    fence: FenceIssuer,
    /// Locked while a change is sent.
    changes: tokio::sync::Mutex<()>,
}

impl SimLinuxServer {
    pub(crate) fn new(world: Arc<World>, from: Endpoint, on: usize) -> Self {
        let (claimant, changes) = Default::default();
        Self { world, from, on, claimant, fence: FenceIssuer::default(), changes }
    }

    fn caller(&self) -> Caller {
        Caller { from: self.from, on: self.on, claimant: lock(&self.claimant).clone() }
    }

    /// However late a request is, it ends with its connection when the server stops.
    async fn ask<T: Send + 'static>(
        &self,
        serve: impl Fn(&World, usize) -> Option<Result<T, BackendError>> + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        let on = self.on;
        let starts = self.world.appliances[on].contents().starts;
        let serve = move |world: &World| {
            let is_connected = world.appliances[on].contents().starts == starts;
            is_connected.then(|| serve(world, on)).flatten()
        };
        self.world.ask_appliance(self.from, on, serve).await?
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&Contents) -> T + Clone + Send + 'static,
    ) -> Result<T, BackendError> {
        self.ask(move |world, on| Some(Ok(read(&world.appliances[on].contents())))).await
    }

    async fn change(&self, change: Change) -> Result<(), BackendError> {
        self.change_if(change, &|| true).await.map(drop)
    }

    /// Calls `is_wanted` after each number was drawn.
    async fn change_if(
        &self,
        change: Change,
        is_wanted: IsUnneeded<'_>,
    ) -> Result<Option<SnapshotContent>, BackendError> {
        let term = self.fence.term()?;
        for _ in 0..CHANGE_ATTEMPTS {
            let turn = self.changes.lock().await;
            let number = self.fence.next()?;
            if number.term() != term {
                return Err(BackendError::StaleTerm { highest: number.term() });
            }
            if !is_wanted() {
                return Err(BackendError::Conflict {
                    reason: format!("{} is needed again", change.subject()),
                });
            }
            let (caller, change) = (self.caller(), change.clone());
            self.world.crash_at(self.from, CrashPoint::BeforeStep).await;
            let reply = self.ask(move |world, _| world.change_pool(&caller, number, &change)).await;
            self.world.crash_at(self.from, CrashPoint::AfterStep).await;
            match reply {
                Ok(Reply::Done(content)) => return Ok(content),
                Ok(Reply::Refused(stored)) => self.fence.refused(number, stored)?,
                Err(BackendError::Unavailable { .. }) => {}
                Err(error) => return Err(error),
            }
            drop(turn);
            sleep_ms(RETRY_PAUSE_MS).await;
        }
        Err(unavailable("the change failed after several attempts"))
    }
}

impl From<SimLinuxServer> for Backend {
    fn from(client: SimLinuxServer) -> Self {
        let client = Arc::new(client);
        Self {
            exports: Exports::PerAttachment(client.clone()),
            ownership: Some(client.clone()),
            copies: Some(client.clone()),
            keys: Some(client.clone()),
            inspection: Some(client.clone()),
            is_thin: true,
            ..Self::basic(client)
        }
    }
}

#[async_trait]
impl Fencing for SimLinuxServer {
    fn for_another_term(&self) -> Backend {
        Backend::from(Self::new(self.world.clone(), self.from, self.on))
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let (first, caller) = (self.fence.suspend(term)?, self.caller());
        let stored = self.ask(move |world, _| Some(world.raise_fence(&caller, first))).await?;
        self.fence.begin(term, stored)
    }

    async fn highest_term(&self) -> Result<u64, BackendError> {
        self.read(|contents| FenceNumber::from_raw(contents.fence).term()).await
    }
}

#[async_trait]
impl Ownership for SimLinuxServer {
    async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError> {
        self.read(|contents| Some(contents.server.records.identity.clone())).await
    }

    async fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        let (from, claim) = (self.from, claim.clone());
        self.ask(move |world, on| Some(Ok(world.claim_pool(from, on, &claim)))).await
    }

    fn act_for(&self, mut claimant: Claimant) {
        let mut present = lock(&self.claimant);
        claimant.pool = claimant.pool.or_else(|| present.take()?.pool);
        *present = Some(claimant);
    }
}

#[async_trait]
impl Volumes for SimLinuxServer {
    async fn presence(&self, volume: &VolumeId, _: &AppliancePath) -> Result<Presence, BackendError> {
        let volume = volume.clone();
        self.read(move |contents| contents.find(&volume)).await
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.change(Change::Create(spec.clone())).await
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.change(Change::Export(spec.clone())).await
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.change(Change::Resize(spec.clone())).await
    }

    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        _: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        self.change_if(Change::Remove(volume.clone()), is_unneeded).await.map(drop)
    }

    /// No simulated ledger is restored, so each undo is of the pool's owner.
    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        self.remove(volume, directory).await
    }

    async fn list(&self) -> Result<Vec<Disk>, BackendError> {
        self.read(|contents| {
            let disk = |volume: &VolumeId| match contents.find(volume) {
                Presence::Disk(disk) => Some(disk),
                Presence::FileOnly | Presence::Absent => None,
            };
            contents.disks.keys().filter_map(disk).collect()
        })
        .await
    }

    async fn files_without_disk(&self, _: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        Ok(Vec::new())
    }

    async fn capacity(&self, _: &AppliancePath) -> Result<Capacity, BackendError> {
        self.read(Contents::capacity).await
    }
}

#[async_trait]
impl Copies for SimLinuxServer {
    async fn clone_volume(&self, spec: &DiskSpec, from: &CopySource) -> Result<(), BackendError> {
        self.change(Change::Copy(CopyScript::Clone(spec.clone(), from.clone()))).await
    }

    async fn take_snapshot(&self, spec: &SnapshotSpec) -> Result<SnapshotContent, BackendError> {
        let content = self.change_if(Change::Copy(CopyScript::Take(spec.clone())), &|| true).await?;
        content.ok_or_else(|| unavailable("unexpected answer to a snapshot"))
    }

    async fn remove_snapshot(&self, spec: &SnapshotSpec) -> Result<(), BackendError> {
        self.change(Change::Copy(CopyScript::Remove(spec.clone()))).await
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

#[async_trait]
impl AttachmentExports for SimLinuxServer {
    async fn probe(&self) -> Result<(), BackendError> {
        self.read(|_| ()).await
    }

    async fn attach(&self, spec: &DiskSpec, export: &ExportSpec) -> Result<(), BackendError> {
        self.change(Change::Attach(spec.clone(), export.clone())).await
    }

    async fn cut(&self, volume: &VolumeId, node: &NodeId, nqn: &Nqn) -> Result<(), BackendError> {
        let invalid = || BackendError::Rejected { message: format!("{nqn} is not the NQN of an attachment") };
        let generation = Nqn::attachment_of(nqn.as_str()).ok_or_else(invalid)?;
        self.change(Change::Cut(export_id(volume, generation), node.clone())).await
    }

    async fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        let volume = volume.cloned();
        self.read(move |contents| contents.server.exports(volume.as_ref())).await
    }
}

/// The simulated server lets each host connect without a key.
#[async_trait]
impl HostKeys for SimLinuxServer {
    async fn host_key(&self, _: &Host) -> Result<Option<IssuedKey>, BackendError> {
        self.read(|_| None).await
    }

    async fn change_host_key(&self, _: &Host, _: &KeyChange) -> Result<(), BackendError> {
        Err(BackendError::Rejected { message: "keys are not simulated".to_owned() })
    }
}

#[async_trait]
impl Inspection for SimLinuxServer {
    async fn inventory(&self) -> Result<Inventory, BackendError> {
        self.read(Contents::inventory).await
    }

    async fn peers(&self) -> Result<BTreeMap<HostAddress, Duration>, BackendError> {
        self.ask(|world, on| {
            let is_listening = !world.appliances[on].contents().server.offered.is_empty();
            Some(
                is_listening
                    .then(|| world.peers(on))
                    .ok_or_else(|| unavailable("the server exports nothing")),
            )
        })
        .await
    }

    fn logins(&self) -> Option<watch::Receiver<()>> {
        let (sender, logins) = watch::channel(());
        self.world.appliances[self.on].contents().logins.push(sender);
        Some(logins)
    }

    async fn end_export(&self, export: &ExportId) -> Result<(), BackendError> {
        self.change(Change::EndExport(export.clone())).await
    }

    async fn confirm_exports(&self, counted: &BTreeSet<ExportId>) -> Result<(), BackendError> {
        self.change(Change::Confirm(counted.clone())).await
    }
}
