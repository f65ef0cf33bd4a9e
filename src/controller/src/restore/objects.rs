//! This driver's PersistentVolumes, VolumeAttachments and VolumeSnapshotContents, from the output of `kubectl get -o json`.

mod parse;

use std::collections::BTreeMap;

use serde::Deserialize;

/// This driver's objects. The volumes are sorted by their handles, and the attachments by the names of their volumes.
#[derive(Debug, Default)]
pub(super) struct Objects {
    pub(super) volumes: Vec<PersistentVolume>,
    pub(super) attachments: Vec<VolumeAttachment>,
    /// What the VolumeSnapshotContents name.
    pub(super) snapshot_handles: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    /// The format of the API server sorts by time.
    #[serde(default)]
    pub(super) creation_timestamp: String,
}

#[derive(Debug, Clone)]
pub(super) struct PersistentVolume {
    pub(super) metadata: Metadata,
    pub(super) spec: VolumeSpec,
}

#[derive(Debug, Clone)]
pub(super) struct VolumeSpec {
    csi: Option<CsiSource>,
    pub(super) capacity: BTreeMap<String, String>,
    pub(super) access_modes: Vec<String>,
    pub(super) volume_mode: String,
    pub(super) has_attributes_class: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CsiSource {
    driver: String,
    pub(super) volume_handle: String,
    #[serde(default)]
    pub(super) fs_type: String,
    #[serde(default, deserialize_with = "parse::map")]
    pub(super) volume_attributes: BTreeMap<String, String>,
}

#[derive(Debug, Clone)]
pub(super) struct VolumeAttachment {
    pub(super) metadata: Metadata,
    pub(super) spec: AttachmentSpec,
    pub(super) status: AttachmentStatus,
}

#[derive(Debug, Clone)]
pub(super) struct AttachmentSpec {
    pub(super) node_name: String,
    source: AttachmentSource,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AttachmentSource {
    persistent_volume_name: Option<String>,
    /// Of a VolumeSnapshotContent that was written by hand.
    snapshot_handle: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AttachmentStatus {
    #[serde(default)]
    pub(super) attached: bool,
    #[serde(default, deserialize_with = "parse::map")]
    pub(super) attachment_metadata: BTreeMap<String, String>,
    /// Of a VolumeSnapshotContent.
    snapshot_handle: Option<String>,
}

impl Objects {
    fn sort(&mut self) {
        self.volumes.sort_by(|one, other| one.handle().cmp(&other.handle()));
        self.attachments.sort_by(|one, other| one.volume_name().cmp(&other.volume_name()));
    }

    pub(super) fn volumes_with(&self, handle: &str) -> &[PersistentVolume] {
        equal_range(&self.volumes, PersistentVolume::handle, handle)
    }

    pub(super) fn attachments_of(&self, volume: &PersistentVolume) -> &[VolumeAttachment] {
        equal_range(&self.attachments, VolumeAttachment::volume_name, &volume.metadata.name)
    }
}

fn equal_range<'a, T>(sorted: &'a [T], key: fn(&T) -> Option<&str>, wanted: &str) -> &'a [T] {
    let start = sorted.partition_point(|one| key(one) < Some(wanted));
    &sorted[start..sorted.partition_point(|one| key(one) <= Some(wanted))]
}

impl PersistentVolume {
    fn handle(&self) -> Option<&str> {
        Some(&self.csi()?.volume_handle)
    }

    /// Always present for volumes in [`Objects`].
    pub(super) fn csi(&self) -> Option<&CsiSource> {
        self.spec.csi.as_ref()
    }
}

impl VolumeAttachment {
    fn volume_name(&self) -> Option<&str> {
        self.spec.source.persistent_volume_name.as_deref()
    }
}
