//! What Kubernetes puts into its requests.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use proto::csi::v1::{self, CapacityRange, CreateVolumeRequest, VolumeCapability, VolumeContentSource};
use tonic::Request;

/// A volume context, a publish context, or the parameters of a class.
pub type Context = BTreeMap<String, String>;

pub fn context(pairs: &[(&str, &str)]) -> Context {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// What a PersistentVolume contributes to the requests for its volume.
#[derive(Debug, Clone)]
pub struct Volume {
    pub id: String,
    pub capability: VolumeCapability,
    pub context: Context,
}

impl Volume {
    /// A VM's disk without a volume context.
    pub fn rwx_block(id: &str) -> Self {
        Self { id: id.to_owned(), capability: rwx_block(), context: Context::new() }
    }

    /// From the reply to `CreateVolume`.
    pub fn new(created: v1::Volume, capability: VolumeCapability) -> Self {
        Self { id: created.volume_id, capability, context: created.volume_context }
    }
}

fn capability(mode: Mode, access_type: AccessType) -> VolumeCapability {
    VolumeCapability { access_mode: Some(AccessMode { mode: mode.into() }), access_type: Some(access_type) }
}

/// A VM's disk, which is on two nodes during a migration.
pub fn rwx_block() -> VolumeCapability {
    capability(Mode::MultiNodeMultiWriter, AccessType::Block(BlockVolume {}))
}

/// A block device on a single node.
pub fn block() -> VolumeCapability {
    capability(Mode::SingleNodeWriter, AccessType::Block(BlockVolume {}))
}

/// A file system on a single node. The empty type leaves the choice to the driver.
pub fn file_system(fs_type: &str) -> VolumeCapability {
    let mount = MountVolume { fs_type: fs_type.to_owned(), ..MountVolume::default() };
    capability(Mode::SingleNodeWriter, AccessType::Mount(mount))
}

/// The same type of access as ReadOnlyMany.
pub fn read_only(writable: VolumeCapability) -> VolumeCapability {
    VolumeCapability { access_mode: Some(AccessMode { mode: Mode::MultiNodeReaderOnly.into() }), ..writable }
}

pub fn of_snapshot(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() })) }
}

pub fn of_volume(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Volume(VolumeSource { volume_id: id.to_owned() })) }
}

pub(crate) fn at_least(size_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: size_bytes, limit_bytes: 0 })
}

/// The request for an empty RWX block volume. [`CreateOptions`] changes it.
pub fn create(name: &str, size_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: at_least(size_bytes),
        volume_capabilities: vec![rwx_block()],
        ..CreateVolumeRequest::default()
    }
}

/// What a claim and its StorageClass add to [`create`].
pub trait CreateOptions {
    fn with_parameters(self, pairs: &[(&str, &str)]) -> Self;
    fn with_capability(self, capability: VolumeCapability) -> Self;
    fn with_source(self, source: VolumeContentSource) -> Self;
}

impl CreateOptions for CreateVolumeRequest {
    fn with_parameters(mut self, pairs: &[(&str, &str)]) -> Self {
        self.parameters.extend(context(pairs));
        self
    }

    fn with_capability(self, capability: VolumeCapability) -> Self {
        Self { volume_capabilities: vec![capability], ..self }
    }

    fn with_source(self, source: VolumeContentSource) -> Self {
        Self { volume_content_source: Some(source), ..self }
    }
}

/// A request with a timeout for client and server, for the driver's other gRPC services.
pub fn with_timeout<T>(limit: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}
