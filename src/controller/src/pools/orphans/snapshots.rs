//! Orphaned snapshots. They are listed and never removed: one may be the last copy of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backend::{Backend, BackendError, StoredSnapshot};
use observer::Client;
use proto::operator::v1;
use replica::Replica;
use state_machine::{ApplianceName, SnapshotId, State};

use super::first_seen::FirstSeen;

const NOT_IN_LEDGER: &str = "the ledger does not have this snapshot; `ctl adopt` imports it";
const NO_CONTENT: &str =
    "the ledger has this snapshot, and no VolumeSnapshotContent names it; see docs/snapshots.md, \"Orphans\"";

pub(super) struct OrphanedSnapshots {
    pub(super) replica: Replica,
    pub(super) appliance: ApplianceName,
    pub(super) kubernetes: Option<Client>,
    pub(super) grace: Duration,
    pub(super) seen: FirstSeen<SnapshotId>,
}

impl OrphanedSnapshots {
    pub(super) async fn find(
        &mut self,
        backend: &Backend,
        now: Duration,
    ) -> Result<Vec<v1::Orphan>, BackendError> {
        let stored: BTreeMap<_, _> =
            backend.snapshots().await?.into_iter().map(|one| (one.id.clone(), one)).collect();
        // A restored ledger also has those that were deleted after its backup.
        let known = self.replica.read_local(|state| state.snapshots().clone());
        let own = known.values().filter(|one| one.appliance == self.appliance).map(|one| &one.id);
        let all: BTreeSet<_> = own.chain(stored.keys()).cloned().collect();
        let handles = if all.is_empty() { None } else { self.handles().await };
        let orphans: Vec<_> = self.replica.read_local(|state| {
            all.into_iter().flat_map(|id| orphans_in(id, state, handles.as_ref())).collect()
        });
        self.seen.record(orphans.iter().map(|(_, id)| id.clone()), now);
        let message = |(reason, id): (&str, SnapshotId)| {
            let found = stored.get(&id.whole());
            let seen_for = self.seen.seen_for(&id, now);
            // Kubernetes gets the handle of a new snapshot only with the response.
            (reason == NOT_IN_LEDGER || seen_for > self.grace).then(|| v1::Orphan {
                volume_id: id.to_string(),
                file_path: found.map(|found| found.path.clone()).unwrap_or_default(),
                form: "snapshot".to_owned(),
                size_bytes: Some(found.map_or(0, |found| data_bytes(found, &id))),
                exported: false,
                seen_for_ms: u64::try_from(seen_for.as_millis()).unwrap_or(u64::MAX),
                verdict: "kept".to_owned(),
                reason: String::from(reason),
                ..v1::Orphan::default()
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

/// The snapshot itself, or those members of a group that have no VolumeSnapshotContent while others have one.
fn orphans_in(
    id: SnapshotId,
    state: &State,
    handles: Option<&BTreeSet<String>>,
) -> Vec<(&'static str, SnapshotId)> {
    let Some(snapshot) = state.snapshots().get(&id) else { return vec![(NOT_IN_LEDGER, id)] };
    let Some(handles) = handles else { return Vec::new() };
    let (named, unnamed): (Vec<_>, Vec<_>) =
        snapshot.members().partition(|member| handles.contains(member.id.as_str()));
    if named.is_empty() {
        return vec![(NO_CONTENT, id)];
    }
    unnamed.into_iter().map(|member| (NO_CONTENT, member.id)).collect()
}

/// Of a whole snapshot, or of one of its members.
fn data_bytes(stored: &StoredSnapshot, id: &SnapshotId) -> u64 {
    let volumes = stored.content.sizes.keys().enumerate();
    let volumes = volumes.filter(|(position, _)| *id == stored.id || *id == stored.id.member(*position));
    volumes.filter_map(|(_, volume)| stored.data_bytes.get(volume).copied()).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use state_machine::{
        ByteSize, CLUSTER_VERSION, Command, Entry, LedgerTime, SnapshotContent, VolumeId, VolumeName,
    };

    use super::*;

    #[test]
    fn a_member_without_a_content_is_an_orphan_by_itself() {
        let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
        let sizes =
            ["pvc-1", "pvc-2"].map(|id| (VolumeId::parse(id).unwrap(), ByteSize::at_least(1).unwrap()));
        let content = SnapshotContent { sizes: sizes.into(), taken_at_ms: 1 };
        let mut state = State::default();
        for command in [
            Command::SetClusterVersion { version: CLUSTER_VERSION },
            Command::AdoptSnapshot { id: group.clone(), content, appliance: Default::default() },
        ] {
            state.apply(Entry { at: LedgerTime(0), command });
        }
        let orphans = |named: &[usize]| {
            let handles = named.iter().map(|position| group.member(*position).into()).collect();
            orphans_in(group.clone(), &state, Some(&handles))
        };
        assert_eq!(orphans(&[0, 1]), []);
        assert_eq!(orphans(&[0]), [(NO_CONTENT, group.member(1))]);
        assert_eq!(orphans(&[]), [(NO_CONTENT, group.clone())]);
    }
}
