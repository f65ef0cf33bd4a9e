//! Orphaned snapshots. They are listed and never removed: one may be the last copy of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backend::{Backend, BackendError};
use observer::Client;
use proto::operator::v1;
use replica::Replica;
use state_machine::{SnapshotId, State};

use super::first_seen::FirstSeen;

const NOT_IN_LEDGER: &str = "the ledger does not have this snapshot; `ctl adopt` imports it";
const NO_CONTENT: &str =
    "the ledger has this snapshot, and no VolumeSnapshotContent names it; see docs/snapshots.md, \"Orphans\"";

pub(super) struct OrphanedSnapshots {
    pub(super) replica: Replica,
    pub(super) kubernetes: Option<Client>,
    pub(super) grace: Duration,
    pub(super) seen: FirstSeen<SnapshotId>,
}

impl OrphanedSnapshots {
    pub(super) async fn find(
        &mut self,
        backend: &dyn Backend,
        now: Duration,
    ) -> Result<Vec<v1::Orphan>, BackendError> {
        let mut stored: BTreeMap<_, _> =
            backend.snapshots().await?.into_iter().map(|one| (one.id.clone(), one)).collect();
        // A restored ledger also has those that were deleted after its backup.
        let all: BTreeSet<_> =
            self.replica.read_local(|state| state.snapshots().keys().chain(stored.keys()).cloned().collect());
        let handles = if all.is_empty() { None } else { self.handles().await };
        let orphans: Vec<_> = self.replica.read_local(|state| {
            all.into_iter().filter_map(|id| Some((reason(&id, state, handles.as_ref())?, id))).collect()
        });
        self.seen.record(orphans.iter().map(|(_, id)| id.clone()), now);
        let message = |(reason, id)| {
            let (path, data_bytes) =
                stored.remove(&id).map(|one| (one.path, one.data_bytes)).unwrap_or_default();
            let seen_for = self.seen.seen_for(&id, now);
            // Kubernetes gets the handle of a new snapshot only with the response.
            (reason == NOT_IN_LEDGER || seen_for > self.grace).then(|| v1::Orphan {
                volume_id: id.into(),
                file_path: path,
                form: "snapshot".to_owned(),
                size_bytes: Some(data_bytes.into_values().fold(0, u64::saturating_add)),
                exported: false,
                seen_for_ms: u64::try_from(seen_for.as_millis()).unwrap_or(u64::MAX),
                verdict: "kept".to_owned(),
                reason: String::from(reason),
            })
        };
        Ok(orphans.into_iter().filter_map(message).collect())
    }

    /// `None` if they are unknown.
    async fn handles(&self) -> Option<BTreeSet<String>> {
        let listed = observer::snapshot_handles(self.kubernetes.as_ref()?, csi::DRIVER_NAME).await;
        listed.inspect_err(|why| tracing::warn!(why, "cannot list the VolumeSnapshotContents")).ok()
    }
}

fn reason(id: &SnapshotId, state: &State, handles: Option<&BTreeSet<String>>) -> Option<&'static str> {
    let Some(snapshot) = state.snapshots().get(id) else { return Some(NOT_IN_LEDGER) };
    let handles = handles?;
    snapshot.members().all(|member| !handles.contains(member.id.as_str())).then_some(NO_CONTENT)
}
