//! The protocol `rdscsi.storage.v1`, on one connection.

mod parse;
mod workers;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use appliance::messages::MAX_GROUP_CHANGES;
use appliance::{
    BackendError, BlockPage, BlockQuery, Disk, ExportStatus, FenceNumber, Presence, StoredSnapshot, messages,
};
use proto::storage::v1::storage_server_server::{StorageServer, StorageServerServer};
use proto::storage::v1::{
    self, Capabilities, ChangeReply, ChangeRequest, Fence, GetCapabilitiesRequest, GetCapacityReply,
    GetCapacityRequest, GetFenceRequest, GetHostKeyReply, GetVolumeReply, ListExportsReply,
    ListExportsRequest, ListUnusedFilesReply, ListUnusedFilesRequest, ListVolumesReply, ListVolumesRequest,
    Volume, VolumeLocation,
};
use tasks::sleep;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_stream::StreamExt;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status};
use types::{AppliancePath, MAX_DESCRIPTION_BYTES, SnapshotId, VolumeId};

use crate::pool::Pool;
use parse::{
    missing, parse, parse_change, parse_claimant, parse_copy, parse_host, parse_image, parse_location,
    parse_replaced, parse_snapshot_id, parse_spec,
};
use workers::Work;
pub(crate) use workers::Workers;

/// The largest request is a backup of the ledger, and a restore accepts no larger one.
const MAX_REQUEST_BYTES: usize = 256 << 20;
/// How soon a request that waits for a hung disk is answered, once that is known.
const HEALTH_POLL: Duration = Duration::from_millis(250);

type Answer<T> = Result<Response<T>, Status>;

/// Serves one connection until the other side closes it. Changes that have begun then are completed.
pub async fn serve<S>(pool: Arc<Pool>, connection: S) -> Result<(), tonic::transport::Error>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let closed = CancellationToken::new();
    let connection = Connection { stream: connection, _closed: closed.clone().drop_guard() };
    // The stream stays open, because the server ends with it.
    let connections = tokio_stream::once(Ok::<_, io::Error>(connection)).chain(tokio_stream::pending());
    Server::builder()
        .add_service(service(pool))
        .serve_with_incoming_shutdown(connections, closed.cancelled_owned())
        .await
}

/// The protocol without a connection.
pub fn service(pool: Arc<Pool>) -> StorageServerServer<impl StorageServer> {
    StorageServerServer::new(Service { pool }).max_decoding_message_size(MAX_REQUEST_BYTES)
}

struct Service {
    pool: Arc<Pool>,
}

impl Service {
    async fn run<T: Send + 'static>(
        &self,
        work: Work,
        task: impl FnOnce(&Arc<Pool>) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, Status> {
        workers::run(&self.pool, work, task).await.map_err(to_status)
    }

    /// For the answers by which the controllers judge the server.
    async fn run_if_healthy<T: Send + 'static>(
        &self,
        task: fn(&Pool) -> Result<T, BackendError>,
    ) -> Result<T, Status> {
        let failure = async {
            loop {
                if let Err(error) = self.pool.check_health(tasks::now().into_std()) {
                    return to_status(error);
                }
                sleep(HEALTH_POLL).await;
            }
        };
        tokio::select! {
            biased;
            status = failure => Err(status),
            result = self.run(Work::List, move |pool| task(pool)) => result,
        }
    }

    /// One result for each request.
    async fn make(&self, requests: Vec<ChangeRequest>) -> Result<Vec<Result<ChangeReply, Status>>, Status> {
        let claimant = requests.first().and_then(|first| first.claimant.clone());
        if requests.len() > MAX_GROUP_CHANGES || requests.iter().any(|request| request.claimant != claimant) {
            return Err(Status::invalid_argument(format!(
                "changes: must be at most {MAX_GROUP_CHANGES}, of one claimant"
            )));
        }
        let numbered = |request: ChangeRequest| {
            Ok((FenceNumber::from_raw(request.fence_number), parse_change(request.change)?))
        };
        let claimant = parse_claimant(claimant)?;
        let changes = requests.into_iter().map(numbered).collect::<Result<Vec<_>, Status>>()?;
        let work =
            if changes.iter().all(|(_, change)| change.is_urgent()) { Work::Urgent } else { Work::Change };
        let results = self.run(work, move |pool| pool.change_group(claimant.as_ref(), &changes)).await?;
        let reply = |refused: Option<FenceNumber>| ChangeReply { refused_by: refused.map(FenceNumber::raw) };
        Ok(results.into_iter().map(|result| result.map(reply).map_err(to_status)).collect())
    }
}

#[tonic::async_trait]
impl StorageServer for Service {
    type PrepareCopyStream = BoxStream<v1::PreparedCopy>;

    async fn get_fence(&self, _: Request<GetFenceRequest>) -> Answer<Fence> {
        let (number, identity) = self.run(Work::Urgent, |pool| Ok((pool.fence()?, pool.identity()?))).await?;
        Ok(Response::new(Fence {
            number: number.raw(),
            claimant: None,
            identity: Some(messages::of_identity(identity)),
        }))
    }

    async fn raise_fence(&self, request: Request<Fence>) -> Answer<Fence> {
        let Fence { number, claimant, .. } = request.into_inner();
        let (to, claimant) = (FenceNumber::from_raw(number), parse_claimant(claimant)?);
        let number = self.run(Work::Urgent, move |pool| pool.raise_fence_for(claimant.as_ref(), to)).await?;
        Ok(Response::new(Fence { number: number.raw(), ..Fence::default() }))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> Answer<v1::Identity> {
        let claim = messages::claim(request.into_inner()).map_err(Status::invalid_argument)?;
        Ok(Response::new(messages::of_identity(
            self.run(Work::Urgent, move |pool| pool.claim(&claim)).await?,
        )))
    }

    async fn get_inventory(&self, _: Request<v1::GetInventoryRequest>) -> Answer<v1::Inventory> {
        Ok(Response::new(messages::of_inventory(self.run_if_healthy(Pool::inventory).await?)))
    }

    async fn get_volume(&self, request: Request<VolumeLocation>) -> Answer<GetVolumeReply> {
        let (volume, directory) = parse_location(request.into_inner())?;
        let presence = self.run(Work::Read, move |pool| pool.presence(&volume, &directory)).await?;
        Ok(Response::new(match presence {
            Presence::Absent => GetVolumeReply { volume: None, is_file_only: false },
            Presence::FileOnly => GetVolumeReply { volume: None, is_file_only: true },
            Presence::Disk(disk) => GetVolumeReply { volume: Some(to_message(disk)), is_file_only: false },
        }))
    }

    async fn list_volumes(&self, _: Request<ListVolumesRequest>) -> Answer<ListVolumesReply> {
        let volumes =
            self.run(Work::List, |pool| pool.volumes()).await?.into_iter().map(to_message).collect();
        Ok(Response::new(ListVolumesReply { volumes }))
    }

    async fn list_unused_files(
        &self,
        request: Request<ListUnusedFilesRequest>,
    ) -> Answer<ListUnusedFilesReply> {
        let directory = parse("directory", &request.into_inner().directory, AppliancePath::parse)?;
        let names = self.run(Work::List, move |pool| pool.unused_files(&directory)).await?;
        Ok(Response::new(ListUnusedFilesReply { names }))
    }

    async fn get_capacity(&self, _: Request<GetCapacityRequest>) -> Answer<GetCapacityReply> {
        Ok(Response::new(messages::of_capacity(self.run_if_healthy(Pool::capacity).await?)))
    }

    async fn get_written(&self, request: Request<v1::GetWrittenRequest>) -> Answer<v1::GetWrittenReply> {
        let only =
            request.into_inner().volume_id.map(|id| parse("volume_id", &id, VolumeId::parse)).transpose()?;
        let written = self.run(reading(only.as_ref()), move |pool| pool.written(only.as_ref())).await?;
        let bytes = written.iter().map(|(volume, it)| (volume.to_string(), it.bytes)).collect();
        let progress =
            written.iter().filter_map(|(volume, it)| Some((volume.to_string(), it.preallocated_percent?)));
        Ok(Response::new(v1::GetWrittenReply { bytes, preallocated_percent: progress.collect() }))
    }

    async fn get_capabilities(&self, _: Request<GetCapabilitiesRequest>) -> Answer<Capabilities> {
        let version = proto::version::own().to_owned();
        Ok(Response::new(Capabilities {
            cuts: true,
            is_thin: true,
            copies: true,
            preallocates: true,
            version,
            undoes_creations: true,
            replaces: true,
        }))
    }

    async fn list_exports(&self, request: Request<ListExportsRequest>) -> Answer<ListExportsReply> {
        let volume =
            request.into_inner().volume_id.map(|id| parse("volume_id", &id, VolumeId::parse)).transpose()?;
        let exports = self.run(reading(volume.as_ref()), move |pool| pool.exports(volume.as_ref())).await?;
        let message = |export: ExportStatus| v1::ExportStatus {
            volume_id: export.volume.into(),
            generation: export.generation.0,
            is_authenticated: export.is_authenticated,
            is_withdrawn: !export.is_offered,
        };
        Ok(Response::new(ListExportsReply { exports: exports.into_iter().map(message).collect() }))
    }

    async fn list_peers(&self, _: Request<v1::ListPeersRequest>) -> Answer<v1::ListPeersReply> {
        let peers = self.run(Work::Urgent, |pool| pool.peers()).await?.into_iter();
        let silence_ms = peers.map(|(address, silence)| (address, silence.as_millis() as u64)).collect();
        Ok(Response::new(v1::ListPeersReply { silence_ms }))
    }

    async fn admit_nodes(&self, request: Request<v1::AdmitNodesRequest>) -> Answer<v1::AdmitNodesReply> {
        let v1::AdmitNodesRequest { claimant, addresses, doubt } = request.into_inner();
        let nodes: Result<BTreeSet<IpAddr>, _> =
            addresses.iter().map(|text| text.parse::<IpAddr>()).collect();
        let nodes = nodes.map_err(|error| Status::invalid_argument(format!("addresses: {error}")))?;
        let claimant = parse_claimant(claimant)?;
        self.run(Work::Read, move |pool| {
            pool.identity()?.admit(claimant.as_ref())?;
            pool.config.reload();
            pool.admission.admit(&pool.config, &nodes, doubt, tasks::now());
            if pool.config.only_nodes && pool.nvmet.is_listening()? {
                pool.admission.remember(&pool.records, &nodes, tasks::now())?;
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(v1::AdmitNodesReply {}))
    }

    async fn get_host_key(&self, request: Request<v1::Host>) -> Answer<GetHostKeyReply> {
        let host = parse_host(Some(request.into_inner()))?;
        let login = self.run(Work::Urgent, move |pool| pool.host_login(&host)).await?;
        Ok(Response::new(GetHostKeyReply {
            key: login.key.as_ref().map(|issued| issued.key.secret().to_owned()),
            is_due: login.key.is_some_and(|issued| issued.is_due),
            secret: login.secret.map(|secret| secret.digits().to_owned()),
        }))
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Answer<v1::ListSnapshotsReply> {
        let only = parse_snapshot_id(request.into_inner().snapshot_id)?;
        let snapshots = self.run(reading(only.as_ref()), move |pool| pool.snapshots(only.as_ref())).await?;
        Ok(Response::new(v1::ListSnapshotsReply {
            snapshots: snapshots.into_iter().map(snapshot_message).collect(),
        }))
    }

    async fn get_file_system(&self, request: Request<v1::Image>) -> Answer<v1::GetFileSystemReply> {
        let image = parse_image(request.into_inner())?;
        let found = self.run(Work::Copy, move |pool| pool.file_system_of(&image)).await?;
        Ok(Response::new(v1::GetFileSystemReply {
            fs_type: found.map(|fs_type| fs_type.as_str().to_owned()),
        }))
    }

    async fn foresee_snapshots(
        &self,
        request: Request<v1::ForeseeSnapshotsRequest>,
    ) -> Answer<v1::ForeseeSnapshotsReply> {
        let volumes =
            |ids: &[String]| ids.iter().map(|id| parse("volume_ids", id, VolumeId::parse)).collect();
        let sets: Vec<Vec<VolumeId>> = request
            .get_ref()
            .sets
            .iter()
            .map(|set| volumes(&set.volume_ids))
            .collect::<Result<_, Status>>()?;
        let refusals = self.run(Work::List, move |pool| pool.foresee_snapshots(&sets)).await?;
        let refusals = refusals.into_iter().map(Option::unwrap_or_default).collect();
        Ok(Response::new(v1::ForeseeSnapshotsReply { refusals }))
    }

    async fn list_blocks(&self, request: Request<v1::ListBlocksRequest>) -> Answer<v1::ListBlocksReply> {
        let v1::ListBlocksRequest { volume_id, target_id, base_id, start_bytes } = request.into_inner();
        let query = BlockQuery {
            volume: parse("volume_id", &volume_id, VolumeId::parse)?,
            target: parse("target_id", &target_id, SnapshotId::parse)?,
            base: base_id.map(|id| parse("base_id", &id, SnapshotId::parse)).transpose()?,
            start_bytes,
        };
        let BlockPage { ranges, next_bytes } = self.run(Work::Copy, move |pool| pool.blocks(&query)).await?;
        let bounds = ranges.into_iter().flat_map(|bytes| [bytes.start, bytes.end]).collect();
        Ok(Response::new(v1::ListBlocksReply { bounds, next_bytes }))
    }

    async fn get_ledger_backup_age(
        &self,
        _: Request<v1::GetLedgerBackupAgeRequest>,
    ) -> Answer<v1::GetLedgerBackupAgeReply> {
        let age_ms =
            self.run(Work::Read, |pool| pool.ledger_backup_age()).await?.map(|age| age.as_millis() as u64);
        Ok(Response::new(v1::GetLedgerBackupAgeReply { age_ms }))
    }

    async fn store_ledger_backup(
        &self,
        request: Request<v1::StoreLedgerBackupRequest>,
    ) -> Answer<v1::StoreLedgerBackupReply> {
        let v1::StoreLedgerBackupRequest { claimant, content, keep } = request.into_inner();
        let keep =
            NonZeroU32::new(keep).ok_or_else(|| Status::invalid_argument("keep: must be at least 1"))?;
        let claimant = parse_claimant(claimant)?;
        self.run(Work::Copy, move |pool| pool.store_ledger_backup(claimant.as_ref(), &content, keep)).await?;
        Ok(Response::new(v1::StoreLedgerBackupReply {}))
    }

    async fn read_ledger_backup(
        &self,
        _: Request<v1::ReadLedgerBackupRequest>,
    ) -> Answer<v1::ReadLedgerBackupReply> {
        let content = self.run(Work::Copy, |pool| pool.succession.newest_ledger_backup()).await?;
        Ok(Response::new(v1::ReadLedgerBackupReply { content }))
    }

    async fn describe(&self, request: Request<v1::DescribeRequest>) -> Answer<v1::DescribeReply> {
        let v1::DescribeRequest { claimant, descriptions } = request.into_inner();
        let one = |(id, text): (String, String)| {
            if text.len() > MAX_DESCRIPTION_BYTES {
                return Err(Status::invalid_argument(format!(
                    "descriptions: one has more than {MAX_DESCRIPTION_BYTES} bytes"
                )));
            }
            Ok((parse("descriptions", &id, VolumeId::parse)?, text))
        };
        let descriptions = descriptions.into_iter().map(one).collect::<Result<_, _>>()?;
        let claimant = parse_claimant(claimant)?;
        self.run(Work::Copy, move |pool| pool.describe(claimant.as_ref(), &descriptions)).await?;
        Ok(Response::new(v1::DescribeReply {}))
    }

    async fn list_descriptions(
        &self,
        request: Request<v1::ListDescriptionsRequest>,
    ) -> Answer<v1::ListDescriptionsReply> {
        let after = request.into_inner().after.map(|id| parse("after", &id, VolumeId::parse)).transpose()?;
        let (page, next) = self.run(Work::Copy, move |pool| pool.descriptions(after.as_ref())).await?;
        Ok(Response::new(v1::ListDescriptionsReply {
            descriptions: page.into_iter().map(|(id, text)| (id.into(), text)).collect(),
            next: next.map(String::from),
            owner_silent_ms: self.pool.succession.owner_silent_for().as_millis() as u64,
        }))
    }

    async fn end_former_export(
        &self,
        request: Request<v1::EndFormerExportRequest>,
    ) -> Answer<v1::EndFormerExportReply> {
        let v1::EndFormerExportRequest { claimant, export } = request.into_inner();
        let export = messages::export_id(export.ok_or_else(|| missing("export"))?)
            .map_err(Status::invalid_argument)?;
        let claimant = parse_claimant(claimant)?;
        self.run(Work::Urgent, move |pool| pool.end_former_export(claimant.as_ref(), &export)).await?;
        Ok(Response::new(v1::EndFormerExportReply {}))
    }

    async fn list_trash(&self, request: Request<v1::ListTrashRequest>) -> Answer<v1::ListTrashReply> {
        let only = request.into_inner().id.map(|id| parse("id", &id, VolumeId::parse)).transpose()?;
        let entries = self.run(Work::List, move |pool| pool.trash(only.as_ref())).await?.into_iter();
        Ok(Response::new(v1::ListTrashReply { entries: entries.map(messages::of_trash_entry).collect() }))
    }

    async fn undelete(&self, request: Request<v1::UndeleteRequest>) -> Answer<v1::UndeleteReply> {
        let v1::UndeleteRequest { claimant, volume } = request.into_inner();
        let (claimant, spec) =
            (parse_claimant(claimant)?, parse_spec(volume.ok_or_else(|| missing("volume"))?)?);
        self.run(Work::Change, move |pool| pool.undelete(claimant.as_ref(), &spec)).await?;
        Ok(Response::new(v1::UndeleteReply {}))
    }

    async fn undelete_snapshot(&self, request: Request<v1::UndeleteSnapshotRequest>) -> Answer<v1::Snapshot> {
        let v1::UndeleteSnapshotRequest { claimant, id } = request.into_inner();
        let (claimant, id) = (parse_claimant(claimant)?, parse("id", &id, VolumeId::parse)?);
        let stored =
            self.run(Work::Change, move |pool| pool.undelete_snapshot(claimant.as_ref(), &id)).await?;
        Ok(Response::new(snapshot_message(stored)))
    }

    async fn foresee_replacements(
        &self,
        request: Request<v1::ForeseeReplacementsRequest>,
    ) -> Answer<v1::ForeseeReplacementsReply> {
        let asked =
            request.into_inner().volumes.into_iter().map(parse_replaced).collect::<Result<Vec<_>, _>>()?;
        self.run(Work::Copy, move |pool| pool.foresee_replacements(&asked)).await?;
        Ok(Response::new(v1::ForeseeReplacementsReply {}))
    }

    async fn purge(&self, request: Request<v1::PurgeRequest>) -> Answer<v1::PurgeReply> {
        let v1::PurgeRequest { claimant, id, only_if_undeleted } = request.into_inner();
        let (claimant, id) = (parse_claimant(claimant)?, parse("id", &id, VolumeId::parse)?);
        self.run(Work::Change, move |pool| pool.purge(claimant.as_ref(), &id, only_if_undeleted)).await?;
        Ok(Response::new(v1::PurgeReply {}))
    }

    async fn prepare_copy(
        &self,
        request: Request<v1::PrepareCopyRequest>,
    ) -> Answer<Self::PrepareCopyStream> {
        let request = request.into_inner();
        let copy = if let Some(replaced) = request.replaced {
            let (spec, source) = parse_replaced(replaced)?;
            self.run(Work::Copy, move |pool| pool.copy_for_replacement(&spec, &source)).await?
        } else {
            let (images, purpose) = parse_copy(request)?;
            self.run(Work::Copy, move |pool| pool.prepare_copy(&images, purpose)).await?
        };
        let until_closed = tokio_stream::once(()).chain(tokio_stream::pending());
        Ok(Response::new(Box::pin(
            until_closed.map(move |()| Ok(v1::PreparedCopy { handle: copy.handle() })),
        )))
    }

    async fn change(&self, request: Request<ChangeRequest>) -> Answer<ChangeReply> {
        self.make(vec![request.into_inner()]).await?.remove(0).map(Response::new)
    }

    async fn change_group(&self, request: Request<v1::ChangeGroupRequest>) -> Answer<v1::ChangeGroupReply> {
        let results = self.make(request.into_inner().changes).await?;
        Ok(Response::new(v1::ChangeGroupReply {
            results: results.into_iter().map(messages::of_result).collect(),
        }))
    }
}

/// A request about one object, or about all.
fn reading<T>(only: Option<&T>) -> Work {
    if only.is_some() { Work::Read } else { Work::List }
}

fn to_status(error: BackendError) -> Status {
    let message = error.to_string();
    match error {
        BackendError::Full { detail } => Status::resource_exhausted(detail),
        BackendError::Foreign { reason } => Status::permission_denied(reason),
        BackendError::Unavailable { reason } => Status::unavailable(reason),
        BackendError::Conflict { .. } | BackendError::StaleTerm { .. } => {
            Status::failed_precondition(message)
        }
        BackendError::Busy { message } => Status::aborted(message),
        BackendError::Unfinished { progress } => Status::already_exists(progress),
        BackendError::Rejected { message } => Status::invalid_argument(message),
    }
}

fn to_message(disk: Disk) -> Volume {
    Volume {
        volume_id: disk.volume.into(),
        file_path: disk.file_path,
        size_bytes: disk.size_bytes,
        nqn: disk.nqn.map(String::from).unwrap_or_default(),
        nvme_port: disk.nvme_port.unwrap_or_default().into(),
        is_exported: disk.exported,
    }
}

fn snapshot_message(stored: StoredSnapshot) -> v1::Snapshot {
    let StoredSnapshot { id, content, data_bytes, frees_bytes, path, reserved_percent, is_given_up } = stored;
    v1::Snapshot {
        snapshot_id: id.into(),
        taken_at_ms: content.taken_at_ms,
        size_bytes: content.sizes.into_iter().map(|(volume, size)| (volume.into(), size.bytes())).collect(),
        data_bytes: data_bytes.into_iter().map(|(volume, bytes)| (volume.into(), bytes)).collect(),
        frees_bytes: frees_bytes.into_iter().map(|(volume, bytes)| (volume.into(), bytes)).collect(),
        path,
        reserved_percent: reserved_percent.map(u32::from),
        is_given_up,
    }
}

/// A connection that reports its end.
struct Connection<S> {
    stream: S,
    _closed: DropGuard,
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
