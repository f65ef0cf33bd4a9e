//! The Identity service: CSI 1.12, "Identity Service RPC".

use proto::csi::v1;
use proto::csi::v1::identity_server::Identity;
use proto::csi::v1::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use tonic::{Request, Response, Status};

/// The driver's name in the CSIDriver object, in StorageClasses and in PersistentVolumes.
pub const DRIVER_NAME: &str = "rds.csi.srvlab.io";

/// Answers without a quorum, the appliance or Kubernetes.
///
/// Controller and node plugin give the same answers, because they are two parts of one plugin. `Probe`
/// decides about restarts of the process, so it reports ready as soon as the socket is served.
#[derive(Debug, Clone, Copy, Default)]
pub struct PluginIdentity {
    /// Whether volumes are reachable only from a part of the cluster.
    pub has_topology: bool,
    /// Whether the controllers serve group snapshots, and the blocks of snapshots.
    pub has_snapshots: bool,
}

#[tonic::async_trait]
impl Identity for PluginIdentity {
    async fn get_plugin_info(
        &self,
        _: Request<v1::GetPluginInfoRequest>,
    ) -> Result<Response<v1::GetPluginInfoResponse>, Status> {
        Ok(Response::new(v1::GetPluginInfoResponse {
            name: DRIVER_NAME.to_owned(),
            vendor_version: proto::version::own().to_owned(),
            manifest: Default::default(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<v1::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<v1::GetPluginCapabilitiesResponse>, Status> {
        let service = |kind: service::Type| Type::Service(Service { r#type: kind.into() });
        let mut kinds = vec![
            service(service::Type::ControllerService),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        if self.has_topology {
            kinds.push(service(service::Type::VolumeAccessibilityConstraints));
        }
        if self.has_snapshots {
            kinds.extend(
                [service::Type::GroupControllerService, service::Type::SnapshotMetadataService].map(service),
            );
        }
        let capabilities =
            kinds.into_iter().map(|kind| v1::PluginCapability { r#type: Some(kind) }).collect();
        Ok(Response::new(v1::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeResponse>, Status> {
        Ok(Response::new(v1::ProbeResponse { ready: Some(true) }))
    }
}
