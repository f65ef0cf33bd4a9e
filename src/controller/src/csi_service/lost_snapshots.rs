//! Snapshots that the ledger has, but that cannot be restored: given up for lack of space, damaged or missing.

use backend::{BackendError, BlockPage, BlockQuery};
use csi::parse;
use state_machine::{Snapshot, SnapshotId, Source, State, Topic};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;
use super::snapshots::is_ready;
use crate::pools::appliance::OPTIONAL_READ_TIMEOUT;

/// The leader's finding. It is about a whole group, and as old as the last comparison.
pub(super) fn recorded_loss(state: &State, snapshot: &Snapshot) -> Option<String> {
    let findings = state.appliance(&snapshot.appliance).findings;
    findings.get(&Topic::Snapshot(snapshot.id.clone())).map(|found| found.message.clone())
}

/// The server's answer decides, and without one the ledger.
fn loss(answer: Option<Result<BlockPage, BackendError>>, recorded: Option<String>) -> Option<String> {
    match answer {
        Some(Ok(_)) => None,
        Some(Err(BackendError::Conflict { reason })) => Some(reason),
        Some(Err(_)) | None => recorded,
    }
}

impl ControllerService {
    /// Why one snapshot, or one member of a group, cannot be restored. The caller has read the ledger.
    pub(super) async fn why_lost(&self, id: &SnapshotId, deadline: Instant) -> Option<String> {
        let (appliance, query, recorded) = self.replica.read_local(|state| {
            let member = state.snapshot_member(id).filter(is_ready)?;
            // The empty list of the blocks after its end: the server only checks the file.
            let (volume, start_bytes) = (member.volume.clone(), member.size.bytes());
            let query = BlockQuery { volume, target: id.whole(), base: None, start_bytes };
            Some((
                self.appliances.get(&member.snapshot.appliance)?,
                query,
                recorded_loss(state, member.snapshot),
            ))
        })?;
        let limit = OPTIONAL_READ_TIMEOUT.min(tasks::until(deadline) / 2);
        let answer = match &appliance.backend().block_lists {
            Some(lists) => tasks::timeout(limit, lists.blocks(&query)).await.ok(),
            None => None,
        };
        loss(answer, recorded)
    }

    pub(super) async fn refuse_lost_source(
        &self,
        wanted: &parse::CreateVolume,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(Source::Snapshot(id)) = &wanted.source else { return Ok(()) };
        // The ledger answers a repeated request, and one whose source does not exist.
        let applies = |state: &State| {
            state.volume(&wanted.volume).is_none() && state.snapshot_member(id).filter(is_ready).is_some()
        };
        if self.read(deadline, applies).await?
            && let Some(reason) = self.why_lost(id, deadline).await
            // A deletion may have begun meanwhile.
            && self.read(deadline, applies).await?
        {
            return Err(Status::failed_precondition(format!(
                "volume_content_source: cannot be restored: {reason}"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_decides_whether_a_snapshot_is_lost_and_otherwise_the_ledger() {
        for (answer, recorded, expected) in [
            (Some(Err(BackendError::conflict("given up"))), None, Some("given up")),
            (Some(Ok(BlockPage::default())), Some("outdated"), None),
            (Some(Err(BackendError::unavailable("away"))), None, None),
            (Some(Err(BackendError::rejected("too old"))), Some("given up"), Some("given up")),
            (None, Some("given up"), Some("given up")),
        ] {
            assert_eq!(loss(answer, recorded.map(str::to_owned)).as_deref(), expected);
        }
    }
}
