//! A Linux machine as the appliance: the client of `rds-csi storage-server`.
//!
//! The server makes each change whole, and compares the fence number before it begins. So its response decides; after a lost
//! one, the change is sent again with a higher number.

mod block_lists;
mod copies;
mod ledger_backups;
mod pair;
mod program;
mod queue;
mod succession;
mod trash;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper_util::rt::TokioIo;
use proto::Channel;
use proto::storage::v1::change_request::Change;
use proto::storage::v1::storage_server_client::StorageServerClient;
use proto::storage::v1::{
    self, Fence, GetCapabilitiesRequest, GetCapacityRequest, GetFenceRequest, ListExportsRequest,
    ListUnusedFilesRequest, ListVolumesRequest, Volume, VolumeLocation, VolumeSpec,
};
use tasks::timeout;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tonic::transport::{Endpoint, Uri};
use tonic::{Response, Status};
use types::{AppliancePath, Generation, HostAddress, HostKey, HostSecret, NodeId, Nqn, VolumeId};

use crate::acting::Acting;
use crate::config::{ApplianceConfig, ConfigErrors, Settings};

use crate::{
    AttachmentExports, Backend, BackendError, Capacity, Claim, Claimant, Disk, DiskSpec, ExportId,
    ExportSpec, ExportStatus, Exports, FenceIssuer, FenceNumber, Fencing, Host, HostKeys, HostLogin,
    Inspection, Inventory, IsUnneeded, IssuedKey, Keeping, KeyChange, Ownership, PoolIdentity, Presence,
    Volumes, Written, messages, parse_driver_volume, volume_of_file,
};
pub(crate) use pair::PairLogin;
use queue::{Draft, Queue};

/// Maximum number of attempts for a change.
const CHANGE_ATTEMPTS: u32 = 3;
/// How often a change is repeated at once because one on the other lane has arrived before it.
const MAX_OVERTAKINGS: u32 = 16;
/// How long a change is repeated while its volume is being copied.
const BUSY_PATIENCE: Duration = Duration::from_millis(300);
/// Pause before a change is sent again after a lost response.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A server that lost its power closes no connection. It is noticed by a ping after this much silence.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum size of a response, in bytes: about 400,000 volumes, or as many snapshots.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// The client of one leader.
pub struct LinuxServer {
    client: StorageServerClient<Channel>,
    fence: Arc<FenceIssuer>,
    acting: Acting,
    /// Changes when the program on the server starts or ends.
    logins: watch::Sender<()>,
    changes: Arc<Queue>,
    read_timeout: Duration,
    change_timeout: Duration,
}

impl LinuxServer {
    pub(crate) fn with_connect_observer(
        config: ApplianceConfig,
        on_connect: impl Fn(bool, Duration) + Send + Sync + 'static,
    ) -> Result<Self, ConfigErrors> {
        let command = config.command.clone();
        let settings = Arc::new(Settings::check(config)?);
        let logins = watch::Sender::new(());
        let connect = program::starter(command, settings.clone(), on_connect, logins.clone());
        let Settings { read_timeout, change_timeout, .. } = *settings;
        Ok(Self::over(channel(connect, read_timeout), logins, read_timeout, change_timeout))
    }

    /// `connect` returns a stream to the server. It is called when there is no connection.
    pub fn new<F, S>(
        connect: impl Fn() -> F + Clone + Send + 'static,
        read_timeout: Duration,
        change_timeout: Duration,
    ) -> Self
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        Self::over(channel(connect, read_timeout), watch::Sender::new(()), read_timeout, change_timeout)
    }

    /// `logins` has to change whenever the channel's connection begins or ends.
    pub fn over(
        channel: Channel,
        logins: watch::Sender<()>,
        read_timeout: Duration,
        change_timeout: Duration,
    ) -> Self {
        let client = StorageServerClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Self {
            changes: Queue::new(client.clone(), change_timeout),
            client,
            fence: Arc::default(),
            acting: Acting::default(),
            logins,
            read_timeout,
            change_timeout,
        }
    }

    /// Waits for the response to a request that needs no fence number.
    async fn ask<T>(
        &self,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, BackendError> {
        let response = timeout(self.read_timeout, request).await.map_err(|_| timed_out(self.read_timeout))?;
        Ok(response?.into_inner())
    }

    /// An older server would leave the volume thin, and report success.
    async fn check_preallocation(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        if !spec.is_preallocated
            || self.ask(self.client.clone().get_capabilities(GetCapabilitiesRequest {})).await?.preallocates
        {
            return Ok(());
        }
        Err(BackendError::rejected(
            "the parameter preallocated needs a newer rds-csi on the server; upgrade it",
        ))
    }

    fn claimant(&self) -> Option<v1::Claimant> {
        self.acting.get().map(messages::of_claimant)
    }

    async fn change(&self, change: Change) -> Result<(), BackendError> {
        self.change_if(change, || Ok(())).await
    }

    /// Sends a change until there is a response. Calls `check` after each number was drawn, before it is sent.
    ///
    /// Reports the first failure, because a later one may only be its result: a prepared copy does not outlive an attempt.
    async fn change_if(
        &self,
        change: Change,
        check: impl Fn() -> Result<(), BackendError> + Send + Sync,
    ) -> Result<(), BackendError> {
        let (term, busy_until) = (self.fence.term()?, tasks::now() + BUSY_PATIENCE);
        let (mut failure, mut refusal) = (None, String::new());
        let (mut attempts, mut overtakings) = (0, 0);
        while attempts < CHANGE_ATTEMPTS {
            let draft =
                Draft { change: change.clone(), claimant: self.claimant(), fence: self.fence.clone(), term };
            let (number, answer) = self.changes.send(draft, &check).await?;
            match answer.map(|reply| reply.refused_by).map_err(BackendError::from) {
                Ok(None) => return Ok(()),
                Ok(Some(stored)) => {
                    self.fence.refused(number, FenceNumber::from_raw(stored))?;
                    refusal = format!("it has accepted the later change {stored}");
                    overtakings += 1;
                    if overtakings <= MAX_OVERTAKINGS {
                        continue;
                    }
                    attempts += 1;
                }
                // The server keeps the volume free after the present piece of its copy.
                Err(BackendError::Busy { .. }) if tasks::now() < busy_until => {}
                Err(BackendError::Unavailable { reason }) => {
                    failure.get_or_insert(reason);
                    attempts += 1;
                }
                Err(error) => return Err(error),
            }
            tasks::sleep(RETRY_PAUSE).await;
        }
        let problem = failure.unwrap_or(refusal);
        Err(BackendError::unavailable(format!(
            "the change failed after {CHANGE_ATTEMPTS} attempts: {problem}"
        )))
    }
}

/// Connects on demand.
fn channel<F, S>(connect: impl Fn() -> F + Clone + Send + 'static, read_timeout: Duration) -> Channel
where
    F: Future<Output = io::Result<S>> + Send + 'static,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let connector = tower::service_fn(move |_: Uri| {
        let connected = connect();
        async move { connected.await.map(TokioIo::new) }
    });
    // The address only has to be valid.
    Endpoint::from_static("http://storage-server")
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(read_timeout)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connector)
        .into()
}

fn timed_out(limit: Duration) -> BackendError {
    BackendError::unavailable(format!(
        "no response within {} ms; check the server, its disk and its kernel log",
        limit.as_millis()
    ))
}

fn location(volume: &VolumeId, directory: &AppliancePath) -> VolumeLocation {
    VolumeLocation { volume_id: volume.to_string(), directory: directory.to_string() }
}

fn spec_message(spec: &DiskSpec) -> VolumeSpec {
    VolumeSpec {
        location: Some(location(&spec.volume, &spec.directory)),
        size_bytes: spec.size.bytes(),
        nqn: spec.nqn.to_string(),
        nvme_port: spec.nvme_port.into(),
        is_preallocated: spec.is_preallocated,
        is_read_only: spec.is_read_only,
        requester: messages::of_requester(&spec.requester),
    }
}

fn host_message(host: &Host) -> v1::Host {
    v1::Host { node_id: host.node.to_string(), nqn: host.nqn.to_string() }
}

fn volume_id(text: &str) -> Result<VolumeId, BackendError> {
    VolumeId::parse(text).map_err(|error| BackendError::unavailable(format!("volume ID {text:?} {error}")))
}

fn disk(volume: Volume) -> Result<Disk, BackendError> {
    Ok(Disk {
        volume: volume_id(&volume.volume_id)?,
        file_path: volume.file_path,
        size_bytes: volume.size_bytes,
        exported: volume.is_exported,
        nqn: Nqn::parse(&volume.nqn).ok(),
        nvme_port: u16::try_from(volume.nvme_port).ok(),
        hazard: None,
    })
}

impl From<LinuxServer> for Backend {
    fn from(client: LinuxServer) -> Self {
        let client = Arc::new(client);
        Self {
            exports: Exports::PerAttachment(client.clone()),
            ownership: Some(client.clone()),
            copies: Some(client.clone()),
            block_lists: Some(client.clone()),
            ledger_backups: Some(client.clone()),
            succession: Some(client.clone()),
            trash: Some(client.clone()),
            keys: Some(client.clone()),
            inspection: Some(client.clone()),
            is_thin: true,
            ..Self::basic(client)
        }
    }
}

#[async_trait]
impl Fencing for LinuxServer {
    fn for_another_term(&self) -> Backend {
        let (client, changes) = (self.client.clone(), self.changes.clone());
        Backend::from(Self {
            client,
            fence: Arc::default(),
            acting: Acting::default(),
            logins: self.logins.clone(),
            changes,
            ..*self
        })
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let first = self.fence.suspend(term)?;
        let request = Fence { number: first.raw(), claimant: self.claimant(), identity: None };
        let stored = self.ask(self.client.clone().raise_fence(request)).await?;
        self.fence.begin(term, FenceNumber::from_raw(stored.number))?;
        tracing::info!(term, "the storage server accepted the new term");
        Ok(())
    }

    async fn highest_term(&self) -> Result<u64, BackendError> {
        let stored = self.ask(self.client.clone().get_fence(GetFenceRequest {})).await?;
        Ok(FenceNumber::from_raw(stored.number).term())
    }
}

#[async_trait]
impl Ownership for LinuxServer {
    async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError> {
        let found = self.ask(self.client.clone().get_fence(GetFenceRequest {})).await?;
        found.identity.map(messages::identity).transpose().map_err(BackendError::unavailable)
    }

    async fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        let found = self.ask(self.client.clone().claim(messages::of_claim(claim))).await?;
        messages::identity(found).map_err(BackendError::unavailable)
    }

    fn act_for(&self, claimant: Claimant) {
        self.acting.set(claimant);
    }
}

#[async_trait]
impl Volumes for LinuxServer {
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        let found = self.ask(self.client.clone().get_volume(location(volume, directory))).await?;
        match found.volume {
            Some(volume) => disk(volume).map(Presence::Disk),
            None if found.is_file_only => Ok(Presence::FileOnly),
            None => Ok(Presence::Absent),
        }
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.check_preallocation(spec).await?;
        self.change(Change::Create(spec_message(spec))).await
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.change(Change::Export(spec_message(spec))).await
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.check_preallocation(spec).await?;
        self.change(Change::Resize(spec_message(spec))).await
    }

    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        let check = || {
            let needed = || BackendError::conflict(format!("{volume} is needed again; it was not removed"));
            is_unneeded().ok_or_else(needed)
        };
        self.change_if(trash::removal(volume, directory, Keeping::default()), check).await
    }

    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        if self.ask(self.client.clone().get_capabilities(GetCapabilitiesRequest {})).await?.undoes_creations {
            return self.change(Change::UndoCreate(location(volume, directory))).await;
        }
        // A server before 0.4.0 only has the removal, which ends the volume's exports.
        if !self.exports(Some(volume)).await?.is_empty() {
            return Err(crate::rules::not_undone(volume, "it is exported"));
        }
        self.remove(volume, directory).await
    }

    async fn list(&self) -> Result<Vec<Disk>, BackendError> {
        let listed = self.ask(self.client.clone().list_volumes(ListVolumesRequest {})).await?;
        let ours =
            listed.volumes.into_iter().filter(|volume| parse_driver_volume(&volume.volume_id).is_some());
        ours.map(disk).collect()
    }

    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        let request = ListUnusedFilesRequest { directory: directory.to_string() };
        let names = self.ask(self.client.clone().list_unused_files(request)).await?.names;
        let paths = names.iter().map(|name| format!("{directory}/{name}"));
        Ok(paths.filter_map(|path| volume_of_file(&path, directory)).collect())
    }

    async fn written(&self, only: Option<&VolumeId>) -> Result<BTreeMap<VolumeId, Written>, BackendError> {
        let request = v1::GetWrittenRequest { volume_id: only.map(ToString::to_string) };
        let reply = self.ask(self.client.clone().get_written(request)).await?;
        let written = |(volume, bytes): (&String, &u64)| {
            let preallocated_percent = reply.preallocated_percent.get(volume).copied();
            Ok((volume_id(volume)?, Written { bytes: *bytes, preallocated_percent }))
        };
        reply.bytes.iter().map(written).collect()
    }

    async fn capacity(&self, _: &AppliancePath) -> Result<Capacity, BackendError> {
        self.ask(self.client.clone().get_capacity(GetCapacityRequest {})).await.map(messages::capacity)
    }
}

#[async_trait]
impl AttachmentExports for LinuxServer {
    async fn probe(&self) -> Result<(), BackendError> {
        let found = self.ask(self.client.clone().get_capabilities(GetCapabilitiesRequest {})).await?;
        found.cuts.ok_or_else(|| BackendError::rejected("it cannot cut attachments"))
    }

    async fn attach(&self, spec: &DiskSpec, export: &ExportSpec) -> Result<(), BackendError> {
        let attach = v1::Attach {
            volume: Some(spec_message(spec)),
            generation: export.generation.0,
            nqn: export.nqn.to_string(),
            host: Some(host_message(&export.host)),
            attached_node_ids: export.attached.iter().map(NodeId::to_string).collect(),
            io_queues: export.io_queues.unwrap_or(0),
        };
        self.change(Change::Attach(attach)).await
    }

    async fn cut(&self, volume: &VolumeId, node: &NodeId, nqn: &Nqn) -> Result<(), BackendError> {
        let cut = v1::Cut { volume_id: volume.to_string(), node_id: node.to_string(), nqn: nqn.to_string() };
        self.change(Change::Cut(cut)).await
    }

    async fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        let request = ListExportsRequest { volume_id: volume.map(VolumeId::to_string) };
        let listed = self.ask(self.client.clone().list_exports(request)).await?;
        let status = |export: v1::ExportStatus| {
            Ok(ExportStatus {
                volume: volume_id(&export.volume_id)?,
                generation: Generation(export.generation),
                is_authenticated: export.is_authenticated,
                is_offered: !export.is_withdrawn,
            })
        };
        listed.exports.into_iter().map(status).collect()
    }
}

#[async_trait]
impl HostKeys for LinuxServer {
    async fn host_login(&self, host: &Host) -> Result<HostLogin, BackendError> {
        let found = self.ask(self.client.clone().get_host_key(host_message(host))).await?;
        let invalid = |error| BackendError::unavailable(format!("the key of node {} {error}", host.node));
        let key = found.key.as_deref().map(HostKey::parse).transpose().map_err(invalid)?;
        Ok(HostLogin {
            key: key.map(|key| IssuedKey { key, is_due: found.is_due }),
            secret: found.secret.as_deref().map(HostSecret::parse).transpose().map_err(invalid)?,
        })
    }

    async fn change_host_key(&self, host: &Host, change: &KeyChange) -> Result<(), BackendError> {
        let host = host_message(host);
        let change = match change {
            KeyChange::Renew(old) => {
                Change::RenewKey(v1::RenewKey { host: Some(host), replaces: old.secret().to_owned() })
            }
            KeyChange::Remove => Change::RemoveKey(host),
        };
        self.change(change).await
    }
}

#[async_trait]
impl Inspection for LinuxServer {
    async fn inventory(&self) -> Result<Inventory, BackendError> {
        let found = self.ask(self.client.clone().get_inventory(v1::GetInventoryRequest {})).await?;
        messages::inventory(found).map_err(BackendError::unavailable)
    }

    async fn version(&self) -> Result<Option<String>, BackendError> {
        let found = self.ask(self.client.clone().get_capabilities(GetCapabilitiesRequest {})).await?;
        Ok(Some(proto::version::received(&found.version)))
    }

    async fn peers(&self) -> Result<BTreeMap<HostAddress, Duration>, BackendError> {
        let listed = self.ask(self.client.clone().list_peers(v1::ListPeersRequest {})).await?;
        let parse = |text: &String| {
            HostAddress::parse(text)
                .map_err(|error| BackendError::unavailable(format!("address {text:?} {error}")))
        };
        listed.silence_ms.iter().map(|(text, ms)| Ok((parse(text)?, Duration::from_millis(*ms)))).collect()
    }

    async fn admit_nodes(
        &self,
        addresses: BTreeSet<IpAddr>,
        doubt: Option<String>,
    ) -> Result<(), BackendError> {
        let addresses = addresses.iter().map(ToString::to_string).collect();
        let request = v1::AdmitNodesRequest { claimant: self.claimant(), addresses, doubt };
        self.ask(self.client.clone().admit_nodes(request)).await?;
        Ok(())
    }

    fn logins(&self) -> Option<watch::Receiver<()>> {
        Some(self.logins.subscribe())
    }

    async fn end_export(&self, export: &ExportId) -> Result<(), BackendError> {
        self.change(Change::EndExport(messages::of_export_id(export))).await
    }

    async fn confirm_exports(&self, counted: &BTreeSet<ExportId>) -> Result<(), BackendError> {
        let exports = counted.iter().map(messages::of_export_id).collect();
        self.change(Change::ConfirmExports(v1::ConfirmExports { exports })).await
    }
}
