//! Client for the CSI services of one replica.

use std::time::Duration;

use proto::csi::v1::controller_client::ControllerClient;
use proto::csi::v1::identity_client::IdentityClient;
use proto::csi::v1::{
    ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetVolumeRequest,
    ControllerGetVolumeResponse, ControllerPublishVolumeRequest, ControllerPublishVolumeResponse,
    ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse, CreateVolumeRequest,
    CreateVolumeResponse, DeleteVolumeRequest, DeleteVolumeResponse, GetCapacityRequest, GetCapacityResponse,
    ListVolumesRequest, ListVolumesResponse, ProbeRequest, ProbeResponse, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse,
};
use proto::csi::v1::{ControllerModifyVolumeRequest, CreateSnapshotRequest, DeleteSnapshotRequest, Snapshot};
use tonic::transport::Channel;
use tonic::{IntoRequest, Request, Response, Status};

/// Default timeout of a call. The sidecars use 15 s.
const ATTEMPT_MS: u64 = 10_000;

/// The header with the timeout of a call.
const LIMIT_KEY: &str = "grpc-timeout";

/// The CSI services at one socket. Calls are not retried.
#[derive(Debug, Clone)]
pub struct Csi {
    controller: ControllerClient<Channel>,
    identity: IdentityClient<Channel>,
}

impl Csi {
    pub fn new(controller: ControllerClient<Channel>, identity: IdentityClient<Channel>) -> Self {
        Self { controller, identity }
    }

    pub async fn probe(&self, request: impl IntoRequest<ProbeRequest>) -> Result<ProbeResponse, Status> {
        self.identity.clone().probe(limited(request)).await.map(Response::into_inner)
    }

    pub async fn create(
        &self,
        request: impl IntoRequest<CreateVolumeRequest>,
    ) -> Result<CreateVolumeResponse, Status> {
        self.controller.clone().create_volume(limited(request)).await.map(Response::into_inner)
    }

    pub async fn delete(
        &self,
        request: impl IntoRequest<DeleteVolumeRequest>,
    ) -> Result<DeleteVolumeResponse, Status> {
        self.controller.clone().delete_volume(limited(request)).await.map(Response::into_inner)
    }

    pub async fn publish(
        &self,
        request: impl IntoRequest<ControllerPublishVolumeRequest>,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        self.controller.clone().controller_publish_volume(limited(request)).await.map(Response::into_inner)
    }

    pub async fn unpublish(
        &self,
        request: impl IntoRequest<ControllerUnpublishVolumeRequest>,
    ) -> Result<ControllerUnpublishVolumeResponse, Status> {
        self.controller.clone().controller_unpublish_volume(limited(request)).await.map(Response::into_inner)
    }

    pub async fn expand(
        &self,
        request: impl IntoRequest<ControllerExpandVolumeRequest>,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        self.controller.clone().controller_expand_volume(limited(request)).await.map(Response::into_inner)
    }

    /// With these parameters of a VolumeAttributesClass.
    pub async fn modify(&self, volume: &str, class: &[(&str, &str)]) -> Result<(), Status> {
        let request = ControllerModifyVolumeRequest {
            volume_id: volume.to_owned(),
            mutable_parameters: class
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..Default::default()
        };
        self.controller.clone().controller_modify_volume(limited(request)).await.map(drop)
    }

    pub async fn get(
        &self,
        request: impl IntoRequest<ControllerGetVolumeRequest>,
    ) -> Result<ControllerGetVolumeResponse, Status> {
        self.controller.clone().controller_get_volume(limited(request)).await.map(Response::into_inner)
    }

    pub async fn validate(
        &self,
        request: impl IntoRequest<ValidateVolumeCapabilitiesRequest>,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        self.controller.clone().validate_volume_capabilities(limited(request)).await.map(Response::into_inner)
    }

    pub async fn list(
        &self,
        request: impl IntoRequest<ListVolumesRequest>,
    ) -> Result<ListVolumesResponse, Status> {
        self.controller.clone().list_volumes(limited(request)).await.map(Response::into_inner)
    }

    pub async fn snapshot(&self, name: &str, volume: &str) -> Result<Snapshot, Status> {
        self.snapshot_with(name, volume, &[]).await
    }

    /// With these parameters of a class.
    pub async fn snapshot_with(
        &self,
        name: &str,
        volume: &str,
        class: &[(&str, &str)],
    ) -> Result<Snapshot, Status> {
        let request = CreateSnapshotRequest {
            name: name.to_owned(),
            source_volume_id: volume.to_owned(),
            parameters: class.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ..Default::default()
        };
        Ok(self
            .controller
            .clone()
            .create_snapshot(limited(request))
            .await?
            .into_inner()
            .snapshot
            .unwrap_or_default())
    }

    pub async fn delete_snapshot(&self, id: &str) -> Result<(), Status> {
        let request = DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() };
        self.controller.clone().delete_snapshot(limited(request)).await.map(drop)
    }

    pub async fn capacity(
        &self,
        request: impl IntoRequest<GetCapacityRequest>,
    ) -> Result<GetCapacityResponse, Status> {
        self.controller.clone().get_capacity(limited(request)).await.map(Response::into_inner)
    }
}

/// Adds the default timeout if the request has none.
fn limited<T>(request: impl IntoRequest<T>) -> Request<T> {
    let mut request = request.into_request();
    if !request.metadata().contains_key(LIMIT_KEY) {
        request.set_timeout(Duration::from_millis(ATTEMPT_MS));
    }
    request
}
