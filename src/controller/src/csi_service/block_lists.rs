//! CSI's SnapshotMetadata service: the blocks that a snapshot has, and those that differ between two snapshots.
//!
//! A stream asks the appliance for one page at a time, as its caller reads. Nothing is kept there in between, so a caller that goes
//! away leaves nothing, and any replica can resume at an offset.

use std::ops::Range;

use backend::{BlockPage, BlockQuery};
use csi::parse;
use futures::{StreamExt, TryStreamExt, stream};
use proto::csi::v1;
use proto::csi::v1::snapshot_metadata_server::SnapshotMetadata;
use state_machine::{ApplianceName, SnapshotId, State, VolumeId};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::ControllerService;
use super::snapshots::{is_ready, not_found};

const VARIABLE_LENGTH: i32 = v1::BlockMetadataType::VariableLength as i32;

/// What the ledger has of a snapshot of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Image {
    appliance: ApplianceName,
    volume: VolumeId,
    size_bytes: u64,
    /// Also tells it from a later snapshot of the same name.
    taken_at_ms: u64,
}

#[derive(Clone)]
struct Listing {
    service: ControllerService,
    wanted: parse::BlockList,
    /// The target and the base, as the ledger had them when the request came.
    images: (Image, Option<Image>),
}

#[tonic::async_trait]
impl SnapshotMetadata for ControllerService {
    async fn get_metadata_allocated(
        &self,
        request: Request<v1::GetMetadataAllocatedRequest>,
    ) -> Result<Response<BoxStream<v1::GetMetadataAllocatedResponse>>, Status> {
        let message = |volume_capacity_bytes, block_metadata| v1::GetMetadataAllocatedResponse {
            block_metadata_type: VARIABLE_LENGTH,
            volume_capacity_bytes,
            block_metadata,
        };
        self.list_blocks(parse::BlockList::parse_allocated(request.get_ref())?, message).await
    }

    async fn get_metadata_delta(
        &self,
        request: Request<v1::GetMetadataDeltaRequest>,
    ) -> Result<Response<BoxStream<v1::GetMetadataDeltaResponse>>, Status> {
        let message = |volume_capacity_bytes, block_metadata| v1::GetMetadataDeltaResponse {
            block_metadata_type: VARIABLE_LENGTH,
            volume_capacity_bytes,
            block_metadata,
        };
        self.list_blocks(parse::BlockList::parse_delta(request.get_ref())?, message).await
    }
}

impl ControllerService {
    /// The stream has at least one message, from which the caller learns the volume's size.
    async fn list_blocks<M: Send + 'static>(
        &self,
        wanted: parse::BlockList,
        message: fn(i64, Vec<v1::BlockMetadata>) -> M,
    ) -> Result<Response<BoxStream<M>>, Status> {
        self.check_can_copy()?;
        let images = self.read(tasks::now() + self.call_timeout, |state| images(state, &wanted)).await??;
        check(&wanted, &images)?;
        let (size_bytes, max_results) = (signed(images.0.size_bytes), wanted.max_results);
        let listing = Listing { service: self.clone(), wanted, images };
        // Before the response, so that the request's log line has the usual failures.
        let first = listing.page_with_ranges(listing.wanted.start_bytes).await?;
        let later = stream::try_unfold((listing, first.next_bytes), |(listing, start)| async move {
            let Some(start) = start else { return Ok(None) };
            let page = listing.page_with_ranges(start).await.inspect_err(|status| {
                tracing::warn!(snapshot = %listing.wanted.target, start, error = status.message(), "list of blocks interrupted");
            })?;
            Ok::<_, Status>(Some((page.ranges, (listing, page.next_bytes))))
        });
        let only_size = first.ranges.is_empty().then(|| Ok(message(size_bytes, Vec::new())));
        let messages = stream::iter([Ok(first.ranges)]).chain(later).map_ok(move |ranges| {
            let of_chunk = |chunk: &[Range<u64>]| Ok(message(size_bytes, chunk.iter().map(block).collect()));
            stream::iter(Vec::from_iter(ranges.chunks(max_results).map(of_chunk)))
        });
        Ok(Response::new(Box::pin(stream::iter(only_size).chain(messages.try_flatten()))))
    }
}

impl Listing {
    /// Only the last page may be empty.
    async fn page_with_ranges(&self, mut start_bytes: u64) -> Result<BlockPage, Status> {
        loop {
            let page = self.page(start_bytes).await?;
            match page.next_bytes {
                Some(next) if page.ranges.is_empty() => start_bytes = next,
                Some(_) | None => return Ok(page),
            }
        }
    }

    async fn page(&self, start_bytes: u64) -> Result<BlockPage, Status> {
        let Self { service, wanted, images: expected } = self;
        let query = BlockQuery {
            volume: expected.0.volume.clone(),
            target: wanted.target.whole(),
            base: wanted.base.as_ref().map(SnapshotId::whole),
            start_bytes,
        };
        let appliance = service.appliances.require(&expected.0.appliance)?;
        let asking = async { appliance.backend().require_block_lists()?.blocks(&query).await };
        let page = tasks::timeout(service.call_timeout, asking).await;
        // Afterwards, so that the page was not of other snapshots under the same names.
        if service.read(tasks::now() + service.call_timeout, |state| images(state, wanted)).await??
            != *expected
        {
            return Err(Status::not_found("a snapshot was deleted and taken again during this request"));
        }
        page.map_err(|_| {
            Status::unavailable("the server has not answered in time; resume at the last offset")
        })?
        .map_err(|error| appliance.status_of(error))
    }
}

fn images(state: &State, wanted: &parse::BlockList) -> Result<(Image, Option<Image>), Status> {
    let image = |id: &SnapshotId| {
        let member = state.snapshot_member(id).filter(is_ready).ok_or_else(|| not_found(id.clone()))?;
        let (size_bytes, taken_at_ms) = (member.size.bytes(), member.snapshot.content.taken_at_ms);
        let appliance = member.snapshot.appliance.clone();
        Ok::<_, Status>(Image { appliance, volume: member.volume.clone(), size_bytes, taken_at_ms })
    };
    Ok((image(&wanted.target)?, wanted.base.as_ref().map(image).transpose()?))
}

fn check(wanted: &parse::BlockList, (target, base): &(Image, Option<Image>)) -> Result<(), Status> {
    if wanted.start_bytes > target.size_bytes {
        let size = target.size_bytes;
        return Err(Status::out_of_range(format!("starting_offset: is beyond the snapshot's {size} bytes")));
    }
    let problem = match base {
        Some(base) if base.volume != target.volume => {
            format!("is a snapshot of {}, and the target is one of {}", base.volume, target.volume)
        }
        Some(base) if base.taken_at_ms > target.taken_at_ms => {
            "is newer than the target; swap them".to_owned()
        }
        Some(_) | None => return Ok(()),
    };
    Err(Status::invalid_argument(format!("base_snapshot_id: {problem}")))
}

fn block(bytes: &Range<u64>) -> v1::BlockMetadata {
    v1::BlockMetadata { byte_offset: signed(bytes.start), size_bytes: signed(bytes.end - bytes.start) }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
