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

use super::faults::CrashPoint;
use super::features::Feature;
use super::objects::PersistentVolume;
use super::replica::Replica;
use super::runtime::kill;
use super::world::{World, spawn_world};

/// The deadline that a controller gets.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// The shortest migration timeout that is allowed, so that migrations become overdue soon.
const MIGRATION_TIMEOUT_SECONDS: u32 = 30;

/// The StorageClasses of a run with several appliances. A volume's name decides, so a retry has the same one. The first
/// one needs a list of appliances that does not change.
const CLASSES: [(&str, &str); 3] =
    [("pools", "default,fast,large"), ("poolSelector", "kind=linux"), ("pools", "default,fast")];

#[derive(Debug, Clone)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) shared: bool,
    pub(crate) source: Option<Source>,
    pub(crate) is_read_only: bool,
    /// The number of the only appliance that its class has.
    pub(crate) pool: Option<usize>,
}

impl Claim {
    pub(crate) fn new(name: String, size_bytes: u64, shared: bool) -> Self {
        Self { name, size_bytes, shared, source: None, is_read_only: false, pool: None }
    }

    /// The parameters of its StorageClass.
    fn class(&self, world: &World) -> BTreeMap<String, String> {
        let draw = self.name.bytes().map(usize::from).sum::<usize>();
        let skipped = usize::from(world.features.has(Feature::ListOfAppliances));
        let pools = match self.pool {
            Some(on) => ("pools", world.appliances[on].name.as_str()),
            None => CLASSES[skipped + draw % (CLASSES.len() - skipped)],
        };
        let timeout = MIGRATION_TIMEOUT_SECONDS.to_string();
        let mut parameters = vec![("migrationTimeoutSeconds", timeout.as_str())];
        parameters.extend((world.appliances.len() > 1).then_some(pools));
        let has_only_linux = world.appliances[0].is_linux || pools.0 == "poolSelector";
        if world.features.has(Feature::Preallocation) && has_only_linux && self.pool.is_none() && draw % 5 < 2
        {
            parameters.push(("preallocated", "true"));
        }
        if has_only_linux && draw % 3 == 0 {
            parameters.push(("trashSeconds", "60"));
        }
        parameters.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }
}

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

pub(crate) fn capability(shared: bool) -> v1::VolumeCapability {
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
    pub(crate) async fn create_volume(&self, claim: Claim) -> Result<(), Status> {
        let (parameters, mut capability) = (claim.class(&self.world), capability(claim.shared));
        let Claim { name, size_bytes, shared, source, is_read_only, .. } = claim;
        if is_read_only {
            capability.access_mode = Some(AccessMode { mode: Mode::MultiNodeReaderOnly.into() });
        }
        let message = v1::CreateVolumeRequest {
            name,
            capacity_range: capacity(size_bytes),
            volume_capabilities: vec![capability],
            parameters,
            volume_content_source: source.map(content_source),
            ..Default::default()
        };
        let created = self.core.service.create_volume(request(message, DEADLINE)).await;
        let created = created.inspect_err(|status| self.world.judge_refusal(status))?.into_inner();
        let v1::Volume { volume_id, volume_context: context, .. } = created.volume.unwrap_or_default();
        let id = VolumeId::parse(&volume_id).expect("the response has an ID");
        self.world
            .objects()
            .volumes
            .insert(id, PersistentVolume { size_bytes, shared, is_read_only, context });
        Ok(())
    }

    pub(crate) async fn delete_volume(&self, id: &VolumeId) -> Result<(), Status> {
        self.world.forgive_loss_of(id);
        if self.world.objects().abandon(id) {
            return Ok(());
        }
        let message = v1::DeleteVolumeRequest { volume_id: id.to_string(), ..Default::default() };
        self.core.service.delete_volume(request(message, DEADLINE)).await?;
        self.world.objects().volumes.remove(id);
        Ok(())
    }

    pub(crate) async fn expand(&self, id: &VolumeId, size_bytes: u64) -> Result<(), Status> {
        let message = v1::ControllerExpandVolumeRequest {
            volume_id: id.to_string(),
            capacity_range: capacity(size_bytes),
            ..Default::default()
        };
        self.core.service.controller_expand_volume(request(message, DEADLINE)).await?;
        self.world.objects().volumes.entry(id.clone()).and_modify(|volume| volume.size_bytes = size_bytes);
        Ok(())
    }

    pub(crate) async fn publish(
        &self,
        id: &VolumeId,
        node: &NodeId,
        shared: bool,
    ) -> Result<Published, Status> {
        self.before_admission(id.as_str(), node.as_str());
        self.world.objects().attachments.entry((id.clone(), node.clone())).or_default();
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
        self.world.objects().attachments.insert((id.clone(), node.clone()), Some(context.clone()));
        if self.is_granting(id, node)
            && let Some(term) = self.leader_term()
        {
            self.world.records().answered_before_grant(generation, term);
            if self.world.reaches(self.host, CrashPoint::BeforeGrant) {
                let process = self.process;
                spawn_world(async move { kill(process) });
            }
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
        self.core.service.controller_unpublish_volume(request(message, DEADLINE)).await?;
        self.world.objects().attachments.remove(&(id.clone(), node.clone()));
        Ok(())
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

    pub(crate) async fn create_snapshot(
        &self,
        name: String,
        of: &VolumeId,
        reserved_percent: Option<u8>,
    ) -> Result<(), Status> {
        let parameters = reserved_percent
            .map(|share| ("reservedPercent".to_owned(), share.to_string()))
            .into_iter()
            .collect();
        let message = v1::CreateSnapshotRequest {
            name,
            source_volume_id: of.to_string(),
            parameters,
            ..Default::default()
        };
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
