//! `ctl snapshots`: the table of snapshots, oldest first.

use commands::table::Table;
use jiff::Timestamp;
use proto::operator::v1::{ListSnapshotsReply, Snapshot};
use text::units;

use super::appliances::add_pool_column;
use super::select::{self, Selection};

pub(super) fn is_selected(snapshot: &Snapshot, selection: &Selection) -> bool {
    let mut volumes = snapshot.present_volume_id.iter().chain([&snapshot.volume_id]);
    volumes.any(|id| selection.has(id, snapshot.names.as_ref()))
        || selection.has_snapshot(snapshot.snapshot_names.as_ref())
}

pub(super) fn render(reply: &ListSnapshotsReply, selection: &Selection) -> String {
    let mut snapshots: Vec<_> = reply.snapshots.iter().collect();
    snapshots.sort_by_key(|snapshot| snapshot.taken_unix_ms.unwrap_or(u64::MAX));
    let mut table = Table::new([
        "SNAPSHOT", "VOLUME", "CLAIM", "VM", "TAKEN", "SIZE", "DATA", "RESERVED", "PHASE", "FREES", "NAME",
        "PROBLEM",
    ]);
    for snapshot in &snapshots {
        let taken =
            snapshot.taken_unix_ms.and_then(|ms| Timestamp::from_second((ms / 1_000).try_into().ok()?).ok());
        table.row([
            snapshot.id.clone(),
            snapshot.volume_id.clone(),
            select::claim(snapshot.names.as_ref()),
            select::vms(snapshot.names.as_ref()),
            taken.map(|time| time.to_string()).unwrap_or_default(),
            units::size(snapshot.size_bytes),
            snapshot.data_bytes.map(units::rounded_size).unwrap_or_default(),
            snapshot.reserved_percent.map(|percent| format!("{percent}%")).unwrap_or_default(),
            snapshot.phase.clone(),
            snapshot.frees_bytes.map(units::rounded_size).unwrap_or_default(),
            select::snapshot(snapshot.snapshot_names.as_ref()),
            snapshot.problem.clone(),
        ]);
    }
    add_pool_column(&mut table, snapshots.iter().map(|snapshot| &snapshot.appliance));
    table.render_or(&selection.nothing("snapshot"))
}
