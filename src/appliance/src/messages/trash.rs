//! The messages about the trash and about replacements.

use std::time::Duration;

use proto::storage::v1;
use proto::storage::v1::image_source::Source;
use proto::storage::v1::trash_entry::Kind;
use types::{AppliancePath, CopySource, SnapshotId, VolumeId};

use super::{optional, parse};
use crate::{EarlyRemoval, EntryKind, ImageSource, Keeping, Requester, TrashEntry, TrashTotals};

pub(super) fn of_totals(totals: TrashTotals) -> v1::TrashTotals {
    let TrashTotals { volumes, bytes, held_bytes, early_removals, listed_removals, is_firm: _ } = totals;
    v1::TrashTotals { volumes, bytes, held_bytes, early_removals, listed_removals }
}

pub(super) fn totals(message: v1::TrashTotals) -> TrashTotals {
    let v1::TrashTotals { volumes, bytes, held_bytes, early_removals, listed_removals } = message;
    TrashTotals { volumes, bytes, held_bytes, early_removals, listed_removals, is_firm: false }
}

pub fn of_keeping(Keeping { seconds, label, details, tenant }: Keeping) -> v1::Keeping {
    v1::Keeping { seconds, label, details, tenant }
}

pub fn keeping(v1::Keeping { seconds, label, details, tenant }: v1::Keeping) -> Keeping {
    Keeping { seconds, label, details, tenant }
}

pub fn of_requester(requester: &Requester) -> Option<v1::Requester> {
    Some(v1::Requester { tenant: requester.tenant.clone(), is_urgent: requester.is_urgent })
}

pub fn requester(message: Option<v1::Requester>) -> Requester {
    let v1::Requester { tenant, is_urgent } = message.unwrap_or_default();
    Requester { tenant, is_urgent }
}

pub fn of_image(image: &CopySource) -> v1::Image {
    v1::Image { volume_id: image.volume.to_string(), snapshot_id: image.snapshot.clone().map(String::from) }
}

pub fn image(message: v1::Image) -> Result<CopySource, String> {
    Ok(CopySource {
        volume: parse("volume_id", &message.volume_id, VolumeId::parse)?,
        snapshot: optional("snapshot_id", message.snapshot_id, SnapshotId::parse)?,
    })
}

pub fn of_image_source(source: &ImageSource) -> Option<v1::ImageSource> {
    let source = match source {
        ImageSource::Live(image) => Source::Live(of_image(image)),
        ImageSource::Entry(id) => Source::EntryId(id.to_string()),
    };
    Some(v1::ImageSource { source: Some(source) })
}

pub fn image_source(message: Option<v1::ImageSource>) -> Result<ImageSource, String> {
    match message.and_then(|message| message.source).ok_or("source: missing")? {
        Source::Live(live) => image(live).map(ImageSource::Live),
        Source::EntryId(id) => parse("entry_id", &id, VolumeId::parse).map(ImageSource::Entry),
    }
}

pub fn of_trash_entry(entry: TrashEntry) -> v1::TrashEntry {
    let (former_id, directory) =
        entry.former.map(|(id, directory)| (id.to_string(), directory.to_string())).unzip();
    let kind = match entry.kind {
        EntryKind::Volume => None,
        EntryKind::Snapshot { id, taken_at_ms } => {
            Some(Kind::Snapshot(v1::DeletedSnapshot { snapshot_id: id.into(), taken_at_ms }))
        }
        EntryKind::Replaced => Some(Kind::IsReplaced(true)),
        EntryKind::Replacing => Some(Kind::IsReplaced(false)),
    };
    v1::TrashEntry {
        id: entry.id.into(),
        kind,
        former_id,
        directory,
        size_bytes: entry.size_bytes,
        data_bytes: entry.data_bytes,
        frees_bytes: entry.frees_bytes,
        deleted_at_ms: entry.deleted_at_ms,
        left_ms: entry.left.map(|left| left.as_millis() as u64),
        held_for_ms: entry.held_for.as_millis() as u64,
        early_removal: entry
            .early_removal
            .map(|EarlyRemoval { at_ms, reason }| v1::EarlyRemoval { at_ms, reason }),
        label: entry.label,
        details: entry.details,
    }
}

pub fn trash_entry(message: v1::TrashEntry) -> Result<TrashEntry, String> {
    let former_id = optional("former_id", message.former_id, VolumeId::parse)?;
    let kind = match message.kind {
        None => EntryKind::Volume,
        Some(Kind::Snapshot(v1::DeletedSnapshot { snapshot_id, taken_at_ms })) => {
            EntryKind::Snapshot { id: parse("snapshot_id", &snapshot_id, SnapshotId::parse)?, taken_at_ms }
        }
        Some(Kind::IsReplaced(true)) => EntryKind::Replaced,
        Some(Kind::IsReplaced(false)) => EntryKind::Replacing,
    };
    Ok(TrashEntry {
        id: parse("id", &message.id, VolumeId::parse)?,
        kind,
        former: former_id.zip(optional("directory", message.directory, AppliancePath::parse)?),
        size_bytes: message.size_bytes,
        data_bytes: message.data_bytes,
        frees_bytes: message.frees_bytes,
        deleted_at_ms: message.deleted_at_ms,
        left: message.left_ms.map(Duration::from_millis),
        held_for: Duration::from_millis(message.held_for_ms),
        early_removal: message
            .early_removal
            .map(|v1::EarlyRemoval { at_ms, reason }| EarlyRemoval { at_ms, reason }),
        label: message.label,
        details: message.details,
    })
}
