//! The ledger's snapshots, with what the appliance reports about them.

use std::collections::BTreeMap;

use backend::StoredSnapshot;
use proto::operator::v1;
use state_machine::{Snapshot, SnapshotMember, SnapshotNames, SnapshotPhase};

use crate::operator::view::Answers;

pub(crate) fn names_message(names: SnapshotNames) -> v1::SnapshotNames {
    v1::SnapshotNames {
        namespace: names.namespace,
        name: names.name,
        vm_snapshot: names.vm_snapshot.unwrap_or_default(),
        schedule: names.schedule.unwrap_or_default(),
    }
}

/// `stored` has to be newer than `snapshots`.
pub(crate) fn list(snapshots: &[Snapshot], stored: &Answers<StoredSnapshot>) -> v1::ListSnapshotsReply {
    let all = stored.iter().flat_map(|(name, list)| list.iter().map(move |one| ((name, &one.id), one)));
    let by_id: BTreeMap<_, _> = all.collect();
    let message = |SnapshotMember { id, snapshot, volume, size, phase, .. }| {
        let found = by_id.get(&(&snapshot.appliance, &snapshot.id));
        let data_bytes = found.and_then(|stored| stored.data_bytes.get(volume)).copied();
        let is_missing =
            phase == SnapshotPhase::Ready && stored.contains_key(&snapshot.appliance) && data_bytes.is_none();
        v1::Snapshot {
            id: id.into(),
            group_id: snapshot.id.is_group().then(|| snapshot.id.to_string()),
            volume_id: volume.to_string(),
            size_bytes: size.bytes(),
            data_bytes,
            taken_unix_ms: Some(snapshot.content.taken_at_ms).filter(|time| *time > 0),
            phase: phase.name().to_owned(),
            problem: match snapshot.problem.as_ref().filter(|_| phase != SnapshotPhase::Ready) {
                Some(problem) => problem.message.clone(),
                None if is_missing => "the pool does not have it".to_owned(),
                None if found.is_some_and(|found| found.is_given_up) => {
                    "given up for lack of space".to_owned()
                }
                None => String::new(),
            },
            reserved_percent: found.map(|found| found.reserved_percent.map_or(100, u32::from)),
            frees_bytes: found.and_then(|stored| stored.frees_bytes.get(volume)).copied(),
            names: None,
            snapshot_names: None,
            present_volume_id: None,
            appliance: snapshot.appliance.to_string(),
        }
    };
    v1::ListSnapshotsReply { snapshots: snapshots.iter().flat_map(Snapshot::members).map(message).collect() }
}
