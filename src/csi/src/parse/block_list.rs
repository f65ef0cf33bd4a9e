//! Requests for the blocks of snapshots: CSI 1.12, "Snapshot Metadata Service RPCs".

use proto::csi::v1;
use types::SnapshotId;

use super::RequestError;
use super::field::id;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockList {
    pub target: SnapshotId,
    /// `None` asks for all blocks that the target has.
    pub base: Option<SnapshotId>,
    pub start_bytes: u64,
    /// Ranges in one message; at least 1.
    pub max_results: usize,
}

impl BlockList {
    pub fn parse_allocated(request: &v1::GetMetadataAllocatedRequest) -> Result<Self, RequestError> {
        let target = id("snapshot_id", &request.snapshot_id, SnapshotId::parse)?;
        Self::of(target, None, request.starting_offset, request.max_results)
    }

    pub fn parse_delta(request: &v1::GetMetadataDeltaRequest) -> Result<Self, RequestError> {
        let base = id("base_snapshot_id", &request.base_snapshot_id, SnapshotId::parse)?;
        let target = id("target_snapshot_id", &request.target_snapshot_id, SnapshotId::parse)?;
        Self::of(target, Some(base), request.starting_offset, request.max_results)
    }

    fn of(
        target: SnapshotId,
        base: Option<SnapshotId>,
        start: i64,
        max_results: i32,
    ) -> Result<Self, RequestError> {
        let start_bytes = u64::try_from(start).map_err(|_| RequestError::OutOfRange {
            field: "starting_offset".to_owned(),
            problem: "must not be negative".to_owned(),
        })?;
        let max_results = match usize::try_from(max_results) {
            Ok(0) => usize::MAX,
            Ok(most) => most,
            Err(_) => return Err(RequestError::invalid("max_results", "must not be negative")),
        };
        Ok(Self { target, base, start_bytes, max_results })
    }
}
