//! The CSI requests that Kubernetes' sidecars send to a controller.

use std::collections::BTreeMap;
use std::time::Duration;

use invariants::history::{Request, VolumeRead};
use proto::csi::v1;
use proto::csi::v1::controller_server::Controller;
use proto::csi::v1::group_controller_server::GroupController;
use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use proto::csi::v1::volume_content_source as content;
use state_machine::{AttachmentPhase, Generation, NodeId, SnapshotId, Source, VolumeId};
use tonic::{Code, Status};

use super::replica::Replica;

/// The deadline that a controller gets.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// The shortest migration timeout that is allowed, so that migrations become overdue soon.
const MIGRATION_TIMEOUT_SECONDS: u32 = 30;

/// The StorageClasses of a run with several appliances. A volume's name decides, so a retry has the same one.
const CLASSES: [(&str, &str); 3] =
    [("pools", "default,fast,large"), ("poolSelector", "kind=linux"), ("pools", "default,fast")];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) generation: Generation,
    pub(crate) context: BTreeMap<String, String>,
}

/// Whether a controller's answer with this code means that the request had no effect, and that a retry cannot succeed.
#[must_use]
pub fn is_final(request: &Request, code: Code) -> bool {
    match code {
        Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => true,
        // An unpublish can fail after the revocation was recorded: the node may still lose the volume.
        Code::FailedPrecondition => !matches!(request, Request::Unpublish { .. }),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => false,
    }
}

pub(crate) fn request<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

fn capability(shared: bool) -> v1::VolumeCapability {
    let (mode, access_type) = if shared {
        (Mode::MultiNodeMultiWriter, AccessType::Block(BlockVolume {}))
    } else {
        (Mode::SingleNodeWriter, AccessType::Mount(MountVolume::default()))
    };
    v1::VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(access_type),
    }
}

fn capacity(bytes: u64) -> Option<v1::CapacityRange> {
    Some(v1::CapacityRange { required_bytes: i64::try_from(bytes).unwrap_or(i64::MAX), limit_bytes: 0 })
}

fn content_source(source: Source) -> v1::VolumeContentSource {
    let source = match source {
        Source::Volume(id) => content::Type::Volume(content::VolumeSource { volume_id: id.to_string() }),
        Source::Snapshot(id) => {
            content::Type::Snapshot(content::SnapshotSource { snapshot_id: id.to_string() })
        }
    };
    v1::VolumeContentSource { r#type: Some(source) }
}

impl Replica {
    pub(crate) async fn create_volume(
        &self,
        name: String,
        size_bytes: u64,
        shared: bool,
        source: Option<Source>,
    ) -> Result<(), Status> {
        let mut parameters =
            BTreeMap::from([("migrationTimeoutSeconds".to_owned(), MIGRATION_TIMEOUT_SECONDS.to_string())]);
        if self.world.appliances.len() > 1 {
            let (key, value) = CLASSES[name.bytes().map(usize::from).sum::<usize>() % CLASSES.len()];
            parameters.insert(key.to_owned(), value.to_owned());
        }
        let message = v1::CreateVolumeRequest {
            name,
            capacity_range: capacity(size_bytes),
            volume_capabilities: vec![capability(shared)],
            parameters,
            volume_content_source: source.map(content_source),
            ..Default::default()
        };
        self.core.service.create_volume(request(message, DEADLINE)).await.map(drop)
    }

    pub(crate) async fn delete_volume(&self, id: &VolumeId) -> Result<(), Status> {
        let message = v1::DeleteVolumeRequest { volume_id: id.to_string(), ..Default::default() };
        self.core.service.delete_volume(request(message, DEADLINE)).await.map(drop)
    }

    pub(crate) async fn expand(&self, id: &VolumeId, size_bytes: u64) -> Result<(), Status> {
        let message = v1::ControllerExpandVolumeRequest {
            volume_id: id.to_string(),
            capacity_range: capacity(size_bytes),
            ..Default::default()
        };
        self.core.service.controller_expand_volume(request(message, DEADLINE)).await.map(drop)
    }

    pub(crate) async fn publish(
        &self,
        id: &VolumeId,
        node: &NodeId,
        shared: bool,
    ) -> Result<Published, Status> {
        self.before_admission(id.as_str(), node.as_str());
        let message = v1::ControllerPublishVolumeRequest {
            volume_id: id.to_string(),
            node_id: node.to_string(),
            volume_capability: Some(capability(shared)),
            ..Default::default()
        };
        let response = self.core.service.controller_publish_volume(request(message, DEADLINE)).await?;
        let context = response.into_inner().publish_context;
        let generation = context.get("generation").and_then(|text| text.parse().ok());
        let generation = Generation(generation.expect("the publish context has a generation"));
        if self.is_granting(id, node)
            && let Some(term) = self.leader_term()
        {
            self.world.records().answered_before_grant(generation, term);
        }
        Ok(Published { generation, context })
    }

    pub(crate) fn is_granting(&self, id: &VolumeId, node: &NodeId) -> bool {
        let phase = self.read_local(|state| Some(state.volume(id)?.attachments.get(node)?.phase));
        phase == Some(AttachmentPhase::Granting)
    }

    pub(crate) async fn unpublish(&self, id: &VolumeId, node: &NodeId) -> Result<(), Status> {
        let message = v1::ControllerUnpublishVolumeRequest {
            volume_id: id.to_string(),
            node_id: node.to_string(),
            ..Default::default()
        };
        self.core.service.controller_unpublish_volume(request(message, DEADLINE)).await.map(drop)
    }

    pub(crate) async fn get_volume(
        &self,
        id: &VolumeId,
        timeout: Duration,
    ) -> Result<Option<VolumeRead>, Status> {
        let message = v1::ControllerGetVolumeRequest { volume_id: id.to_string() };
        let found = match self.core.service.controller_get_volume(request(message, timeout)).await {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            answer => answer?.into_inner(),
        };
        Ok(Some(VolumeRead {
            size_bytes: found.volume.unwrap_or_default().capacity_bytes.unsigned_abs(),
            nodes: found.status.unwrap_or_default().published_node_ids.into_iter().collect(),
        }))
    }

    pub(crate) async fn create_snapshot(&self, name: String, of: &VolumeId) -> Result<(), Status> {
        let message =
            v1::CreateSnapshotRequest { name, source_volume_id: of.to_string(), ..Default::default() };
        self.core.service.create_snapshot(request(message, DEADLINE)).await.map(drop)
    }

    pub(crate) async fn create_group(&self, name: String, of: Vec<String>) -> Result<(), Status> {
        let message =
            v1::CreateVolumeGroupSnapshotRequest { name, source_volume_ids: of, ..Default::default() };
        self.core.service.create_volume_group_snapshot(request(message, DEADLINE)).await.map(drop)
    }

    /// Deletes a single snapshot or a group.
    pub(crate) async fn delete_snapshot(&self, id: &SnapshotId) -> Result<(), Status> {
        let service = &self.core.service;
        if id.is_group() {
            let message = v1::DeleteVolumeGroupSnapshotRequest {
                group_snapshot_id: id.to_string(),
                ..Default::default()
            };
            return service.delete_volume_group_snapshot(request(message, DEADLINE)).await.map(drop);
        }
        let message = v1::DeleteSnapshotRequest { snapshot_id: id.to_string(), ..Default::default() };
        service.delete_snapshot(request(message, DEADLINE)).await.map(drop)
    }
}
