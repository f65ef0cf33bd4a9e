//! Requests about snapshots: CSI 1.12, "CreateSnapshot" to "GetSnapshot", and "Group Controller Service RPCs".

use std::collections::BTreeSet;

use proto::csi::v1;
use proto::csi::v1::volume_content_source::Type;
use types::{IdError, MAX_GROUP_VOLUMES, SnapshotId, Source, VolumeId};

use super::field::{check_key, id, number};
use super::parameters::SIDECAR_PREFIX;
use super::volume_name::volume_name;
use super::{Page, RequestError};

/// The only parameter of snapshot classes.
const RESERVED_PERCENT: &str = "reservedPercent";
const ALL_PERCENT: u8 = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateSnapshot {
    /// Derived from the name.
    pub id: SnapshotId,
    pub volumes: BTreeSet<VolumeId>,
    /// The share of its data that an expendable snapshot reserves.
    pub reserved_percent: Option<u8>,
}

impl CreateSnapshot {
    pub fn parse(request: &v1::CreateSnapshotRequest) -> Result<Self, RequestError> {
        let name = volume_name("name", &request.name)?;
        let volume = id("source_volume_id", &request.source_volume_id, VolumeId::parse)?;
        let reserved_percent = reserved_percent(request.parameters.iter())?;
        Ok(Self { id: SnapshotId::for_name(&name), volumes: [volume].into(), reserved_percent })
    }

    pub fn parse_group(request: &v1::CreateVolumeGroupSnapshotRequest) -> Result<Self, RequestError> {
        let name = volume_name("name", &request.name)?;
        let volumes = members("source_volume_ids", &request.source_volume_ids, VolumeId::parse)?;
        if volumes.is_empty() {
            return Err(RequestError::required("source_volume_ids"));
        }
        // Kubernetes' storage suite repeats this field of a class among its parameters. Only the field has an effect.
        let reserved_percent =
            reserved_percent(request.parameters.iter().filter(|(key, _)| *key != "deletionPolicy"))?;
        Ok(Self { id: SnapshotId::for_group_name(&name), volumes, reserved_percent })
    }
}

/// A group, with the members that the caller knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupReference {
    pub id: SnapshotId,
    pub members: BTreeSet<SnapshotId>,
}

impl GroupReference {
    pub fn parse(group_snapshot_id: &str, snapshot_ids: &[String]) -> Result<Self, RequestError> {
        let id = id("group_snapshot_id", group_snapshot_id, SnapshotId::parse)?;
        Ok(Self { id, members: members("snapshot_ids", snapshot_ids, SnapshotId::parse)? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListSnapshots {
    pub page: Page<SnapshotId>,
    pub only: Option<SnapshotId>,
    pub of_volume: Option<VolumeId>,
}

impl ListSnapshots {
    pub fn parse(request: &v1::ListSnapshotsRequest) -> Result<Self, RequestError> {
        let (only, of_volume) = (&request.snapshot_id, &request.source_volume_id);
        Ok(Self {
            page: Page::of(request.max_entries, &request.starting_token)?,
            only: (!only.is_empty()).then(|| snapshot_id(only)).transpose()?,
            of_volume: (!of_volume.is_empty())
                .then(|| id("source_volume_id", of_volume, VolumeId::parse))
                .transpose()?,
        })
    }
}

/// A single snapshot, or a member of a group.
pub fn snapshot_id(text: &str) -> Result<SnapshotId, RequestError> {
    let id = id("snapshot_id", text, SnapshotId::parse)?;
    if id.is_group() {
        return Err(RequestError::invalid(
            "snapshot_id",
            "is the ID of a group; use that of a member, or a VolumeGroupSnapshot",
        ));
    }
    Ok(id)
}

pub(super) fn content_source(source: &v1::VolumeContentSource) -> Result<Source, RequestError> {
    match &source.r#type {
        Some(Type::Snapshot(from)) => {
            id("volume_content_source.snapshot.snapshot_id", &from.snapshot_id, SnapshotId::parse)
                .map(Source::Snapshot)
        }
        Some(Type::Volume(from)) => {
            id("volume_content_source.volume.volume_id", &from.volume_id, VolumeId::parse).map(Source::Volume)
        }
        None => Err(RequestError::invalid("volume_content_source", "has neither a snapshot nor a volume")),
    }
}

fn members<T: Ord>(
    field: &str,
    texts: &[String],
    parse: fn(&str) -> Result<T, IdError>,
) -> Result<BTreeSet<T>, RequestError> {
    if texts.len() > MAX_GROUP_VOLUMES {
        return Err(RequestError::invalid(
            field,
            format!("has {} entries; a group has at most {MAX_GROUP_VOLUMES}", texts.len()),
        ));
    }
    let mut members = BTreeSet::new();
    for (index, text) in texts.iter().enumerate() {
        let field = format!("{field}[{index}]");
        if !members.insert(id(&field, text, parse)?) {
            return Err(RequestError::invalid(field, "is in the list twice"));
        }
    }
    Ok(members)
}

/// Parses the parameters of a class. `None` if all data is reserved.
fn reserved_percent<'a>(
    parameters: impl Iterator<Item = (&'a String, &'a String)>,
) -> Result<Option<u8>, RequestError> {
    let mut percent = ALL_PERCENT;
    for (key, value) in parameters {
        check_key("parameters", key)?;
        let field = format!("parameters[{key}]");
        if key == RESERVED_PERCENT {
            percent = number(&field, value, 0, ALL_PERCENT)?;
        } else if !key.starts_with(SIDECAR_PREFIX) {
            let problem = format!("is not a parameter; snapshot classes have only {RESERVED_PERCENT}");
            return Err(RequestError::invalid(field, problem));
        }
    }
    Ok(Some(percent).filter(|percent| *percent < ALL_PERCENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_with(parameter: &str) -> Result<CreateSnapshot, RequestError> {
        CreateSnapshot::parse_group(&v1::CreateVolumeGroupSnapshotRequest {
            name: "groupsnapshot-1".to_owned(),
            source_volume_ids: vec!["pvc-8a4a50f3-614a-419c-81e3-b4466fb2435a".to_owned()],
            parameters: [(parameter.to_owned(), "Delete".to_owned())].into(),
            ..Default::default()
        })
    }

    #[test]
    fn a_group_class_may_repeat_its_deletion_policy_and_has_no_other_parameter() {
        group_with("deletionPolicy").unwrap();
        let refusal = group_with("policy").unwrap_err().to_string();
        assert!(refusal.contains("parameters[policy]"), "{refusal}");
    }
}
