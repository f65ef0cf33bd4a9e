//! The CSI Controller service: CSI 1.12, "Controller Service RPC".
//!
//! Every replica serves it. A request is parsed, proposed to the ledger as a command, and answered from the replicated
//! state once the leader has executed it. The ledger decides; a request is refused
//! before that only if it is malformed, if a node uses the volume, or if it is unknown whether a VM migrates.

mod address;
mod attachments;
mod blank_ledger;
mod block_lists;
mod conflict_event;
mod ledger_limit;
mod lost_snapshots;
mod observation;
mod placement;
mod queries;
mod rollback;
mod second_node;
mod snapshots;
pub(crate) mod status;
pub(crate) mod tenant;
mod trash;
mod trash_list;
mod volumes;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use observer::Events;
use proto::csi::v1;
use proto::csi::v1::controller_server::Controller;
use proto::csi::v1::controller_service_capability::{Rpc, Type, rpc};
use proto::csi::v1::group_controller_server::GroupController;
use proto::csi::v1::{group_controller_service_capability as group, volume_content_source as content};
use replica::Replica;
use state_machine::{Generation, IdError, Nqn, Source, Volume, VolumeId};
use tonic::{Request, Response, Status};

use crate::deadline;
use crate::kubernetes::observe::Observe;
use crate::metrics::Metrics;
use crate::nodes::sessions::LeaderQueries;
use crate::pools::{Appliance, Appliances};
use crate::restore::order::Hold;
pub(crate) use attachments::{await_recorded_grant, unconfirmed_cut};
pub use ledger_limit::MAX_VOLUMES;
pub(crate) use second_node::refusal_beside_holder;
pub(crate) use trash_list::names_of_entry;
pub(crate) use wait::wait_for;

#[derive(Clone)]
pub struct ControllerService {
    pub(crate) replica: Replica,
    /// Reads the leader's node sessions.
    pub(crate) leader: LeaderQueries,
    pub(crate) observer: Arc<dyn Observe>,
    pub(crate) events: Events,
    /// Attach the volumes of one VM one after the other.
    pub(crate) one_publish_per_vm: bool,
    pub(crate) appliances: Appliances,
    pub(crate) nqn_prefix: Nqn,

    pub(crate) require_detach_proof: bool,
    pub(crate) call_timeout: Duration,
    pub(crate) metrics: Metrics,
    pub hold: Hold,
}

impl ControllerService {
    fn nqn(&self, volume: &VolumeId) -> Result<Nqn, Status> {
        Nqn::of_volume(&self.nqn_prefix, volume).map_err(|error| invalid_nqn(volume, &error))
    }

    /// The appliance of a volume that this replica knows. Fails if it is missing from the settings: a leader with the same
    /// settings would never do what the request asks for.
    fn appliance_of(&self, volume: &VolumeId) -> Result<Option<&Arc<Appliance>>, Status> {
        let name = self.replica.read_local(|state| Some(state.volume(volume)?.appliance.clone()));
        name.map(|name| self.appliances.require(&name)).transpose()
    }

    /// The subsystem that the node of this attachment connects to.
    fn attachment_nqn(
        &self,
        volume: &VolumeId,
        generation: Generation,
        has_own: bool,
    ) -> Result<Nqn, Status> {
        if !has_own {
            return self.nqn(volume);
        }
        Nqn::of_attachment(&self.nqn_prefix, volume, generation).map_err(|error| invalid_nqn(volume, &error))
    }

    fn volume_message(&self, volume: &Volume, source: Option<&Source>) -> Result<v1::Volume, Status> {
        // Lists have to be complete, also with settings that lack an appliance.
        let appliance = self.appliances.get(&volume.appliance);
        let address = appliance.map_or(&volume.parameters.nvme_address, |one| &one.settings.login.address);
        let mut volume_context =
            csi::context::volume_context(&volume.parameters, &self.nqn(&volume.id)?, address);
        csi::context::name_pool(&mut volume_context, &volume.appliance);
        if source.is_some() {
            csi::context::mark_as_copy(&mut volume_context);
        }
        Ok(v1::Volume {
            volume_id: volume.id.to_string(),
            capacity_bytes: i64::try_from(volume.size.bytes()).unwrap_or(i64::MAX),
            volume_context,
            accessible_topology: appliance.and_then(|one| one.topology.to_proto()).into_iter().collect(),
            content_source: source.map(source_message),
        })
    }
}

fn source_message(source: &Source) -> v1::VolumeContentSource {
    let source = match source {
        Source::Volume(id) => content::Type::Volume(content::VolumeSource { volume_id: id.to_string() }),
        Source::Snapshot(id) => {
            content::Type::Snapshot(content::SnapshotSource { snapshot_id: id.to_string() })
        }
    };
    v1::VolumeContentSource { r#type: Some(source) }
}

fn invalid_nqn(volume: &VolumeId, error: &IdError) -> Status {
    Status::failed_precondition(format!("volume {volume}: its NQN {error}"))
}

const CAPABILITIES: [rpc::Type; 9] = [
    rpc::Type::CreateDeleteVolume,
    rpc::Type::PublishUnpublishVolume,
    rpc::Type::ListVolumes,
    rpc::Type::ListVolumesPublishedNodes,
    rpc::Type::GetVolume,
    rpc::Type::GetCapacity,
    rpc::Type::ExpandVolume,
    rpc::Type::ModifyVolume,
    rpc::Type::SingleNodeMultiWriter,
];

const COPY_CAPABILITIES: [rpc::Type; 4] = [
    rpc::Type::CreateDeleteSnapshot,
    rpc::Type::ListSnapshots,
    rpc::Type::GetSnapshot,
    rpc::Type::CloneVolume,
];

macro_rules! rpc {
    ($service:expr, $operation:literal, $method:ident, $request:expr) => {{
        $service.hold.check()?;
        let deadline = deadline::of($request.metadata(), $service.call_timeout);
        let begun = tasks::now();
        let result = $service.$method($request.into_inner(), deadline).await;
        $service.metrics.operation($operation, tasks::since(begun), result.is_ok());
        result.map(Response::new)
    }};
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(
        &self,
        request: Request<v1::CreateVolumeRequest>,
    ) -> Result<Response<v1::CreateVolumeResponse>, Status> {
        rpc!(self, "create_volume", do_create_volume, request)
    }

    async fn delete_volume(
        &self,
        request: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeResponse>, Status> {
        rpc!(self, "delete_volume", do_delete_volume, request)
    }

    async fn controller_publish_volume(
        &self,
        request: Request<v1::ControllerPublishVolumeRequest>,
    ) -> Result<Response<v1::ControllerPublishVolumeResponse>, Status> {
        rpc!(self, "controller_publish_volume", do_publish, request)
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<v1::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<v1::ControllerUnpublishVolumeResponse>, Status> {
        rpc!(self, "controller_unpublish_volume", do_unpublish, request)
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<v1::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<v1::ValidateVolumeCapabilitiesResponse>, Status> {
        rpc!(self, "validate_volume_capabilities", do_validate, request)
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesResponse>, Status> {
        rpc!(self, "list_volumes", do_list_volumes, request)
    }

    async fn get_capacity(
        &self,
        request: Request<v1::GetCapacityRequest>,
    ) -> Result<Response<v1::GetCapacityResponse>, Status> {
        rpc!(self, "get_capacity", do_capacity, request)
    }

    async fn controller_expand_volume(
        &self,
        request: Request<v1::ControllerExpandVolumeRequest>,
    ) -> Result<Response<v1::ControllerExpandVolumeResponse>, Status> {
        rpc!(self, "controller_expand_volume", do_expand_volume, request)
    }

    async fn controller_get_volume(
        &self,
        request: Request<v1::ControllerGetVolumeRequest>,
    ) -> Result<Response<v1::ControllerGetVolumeResponse>, Status> {
        rpc!(self, "controller_get_volume", do_get_volume, request)
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<v1::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<v1::ControllerGetCapabilitiesResponse>, Status> {
        let capability = |kind: rpc::Type| v1::ControllerServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        };
        let of_copies = COPY_CAPABILITIES.into_iter().filter(|_| self.can_copy());
        let capabilities = CAPABILITIES.into_iter().chain(of_copies).map(capability).collect();
        Ok(Response::new(v1::ControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_snapshot(
        &self,
        request: Request<v1::CreateSnapshotRequest>,
    ) -> Result<Response<v1::CreateSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "create_snapshot", do_create_snapshot, request)
    }

    async fn delete_snapshot(
        &self,
        request: Request<v1::DeleteSnapshotRequest>,
    ) -> Result<Response<v1::DeleteSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "delete_snapshot", do_delete_snapshot, request)
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "list_snapshots", do_list_snapshots, request)
    }

    async fn get_snapshot(
        &self,
        request: Request<v1::GetSnapshotRequest>,
    ) -> Result<Response<v1::GetSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "get_snapshot", do_get_snapshot, request)
    }

    async fn controller_modify_volume(
        &self,
        request: Request<v1::ControllerModifyVolumeRequest>,
    ) -> Result<Response<v1::ControllerModifyVolumeResponse>, Status> {
        rpc!(self, "controller_modify_volume", do_modify_volume, request)
    }
}

#[tonic::async_trait]
impl GroupController for ControllerService {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<v1::GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<v1::GroupControllerGetCapabilitiesResponse>, Status> {
        self.check_can_copy()?;
        let rpc = group::Rpc { r#type: group::rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![v1::GroupControllerServiceCapability { r#type: Some(group::Type::Rpc(rpc)) }];
        Ok(Response::new(v1::GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<v1::CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::CreateVolumeGroupSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "create_volume_group_snapshot", do_create_group, request)
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<v1::DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::DeleteVolumeGroupSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "delete_volume_group_snapshot", do_delete_group, request)
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<v1::GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<v1::GetVolumeGroupSnapshotResponse>, Status> {
        self.check_can_copy()?;
        rpc!(self, "get_volume_group_snapshot", do_get_group, request)
    }
}
