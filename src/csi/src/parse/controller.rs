//! The requests of the Controller service: CSI 1.12, "Controller Service RPC".

use std::fmt::Display;

use proto::csi::v1;
use types::{
    AccessMode, AppliancePath, AttachmentMode, ByteSize, FsType, IdError, IoLimitChanges,
    MAX_VOLUME_ID_BYTES, NodeId, Source, VolumeId, VolumeName, VolumeParameters,
};

use super::capability::CapabilityError;
use super::capacity::MinSize;
use super::field::{check_ignored_value, check_key, id, quoted};
use super::io_limits::mutable_parameters;
use super::snapshots::content_source;
use super::volume_name::volume_name;
use super::{Access, Capability, ClassDefaults, ClassParameters, RequestError, SizeRange};
use crate::context::VolumeContext;

/// The start of a page token. Volume IDs have no `:`, so no ID is mistaken for a token.
const TOKEN_PREFIX: &str = "after:";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateVolume {
    /// Derived from the name.
    pub volume: VolumeId,
    pub name: VolumeName,
    pub size: SizeRange,
    /// The size from which on an existing volume satisfies the request. It may have been created with a lower minimum.
    pub sufficient: ByteSize,
    /// At least one.
    pub capabilities: Vec<Capability>,
    /// With defaults for the parameters that the StorageClass does not set.
    pub parameters: VolumeParameters,
    /// Only the parameters that the StorageClass sets.
    pub given: ClassParameters,
    /// `None` for an empty volume.
    pub source: Option<Source>,
}

impl CreateVolume {
    /// The new volume and its snapshot, if the request is for a read-only restore. [`CreateVolume::parse`] reports mistakes.
    pub fn read_only_restore(request: &v1::CreateVolumeRequest) -> Option<(VolumeId, Source)> {
        let source = content_source(request.volume_content_source.as_ref()?).ok()?;
        let capabilities = required_capabilities(&request.volume_capabilities).ok()?;
        let volume = VolumeId::for_name(&volume_name("name", &request.name).ok()?);
        is_read_only_restore(&capabilities, Some(&source)).ok()?.then_some((volume, source))
    }

    /// `defaults` apply to parameters that the StorageClass does not set.
    pub fn parse(request: &v1::CreateVolumeRequest, defaults: &ClassDefaults) -> Result<Self, RequestError> {
        let name = volume_name("name", &request.name)?;
        let capabilities = required_capabilities(&request.volume_capabilities)?;
        let mut parameters = ClassParameters::parse("parameters", &request.parameters)?;
        parameters.check_nvme_address("parameters", defaults)?;
        parameters.fs_type = one_fs_type(&capabilities, parameters.fs_type)?;
        let source = request.volume_content_source.as_ref().map(content_source).transpose()?;
        parameters.io_limits.extend(mutable_parameters(&request.mutable_parameters)?);
        if let Some(requirement) = &request.accessibility_requirements {
            // The Controller service checks whether they match the appliance's topology.
            check_topologies("accessibility_requirements.requisite", &requirement.requisite)?;
            check_topologies("accessibility_requirements.preferred", &requirement.preferred)?;
        }
        let fs_type = parameters.fs_type.unwrap_or_default();
        parameters.check_mkfs_options("parameters", fs_type)?;
        for (index, capability) in capabilities.iter().enumerate() {
            capability.check_mount_flags(&format!("volume_capabilities[{index}]"), fs_type)?;
        }
        let min = MinSize::of(&capabilities, fs_type);
        let mut range = request.capacity_range;
        if source.is_some() && range.is_none_or(|range| range.required_bytes == 0) {
            // The default is the size of the source, to which the ledger raises this.
            range.get_or_insert_default().required_bytes = 1;
        }
        let least = SizeRange::to_create("capacity_range", range.as_ref(), min)?;
        // A copy has its file system already.
        let size = if source.is_some() { least } else { least.preferred(min) };
        let sufficient = least.required;
        let is_read_only = is_read_only_restore(&capabilities, source.as_ref())?;
        if is_read_only {
            // A backup tool restores with the class of the source.
            parameters.is_preallocated = None;
        }
        let given = parameters.clone();
        let parameters = VolumeParameters { is_read_only, ..parameters.or_defaults(defaults) };
        Ok(Self {
            volume: VolumeId::for_name(&name),
            name,
            size,
            sufficient,
            capabilities,
            parameters,
            given,
            source,
        })
    }
}

/// Refuses the claims with ReadOnlyMany that no pod could use.
fn is_read_only_restore(capabilities: &[Capability], source: Option<&Source>) -> Result<bool, RequestError> {
    let is_many_readers = |capability: &Capability| capability.access_mode == AccessMode::MultiNodeReaderOnly;
    if !capabilities.iter().any(is_many_readers) {
        return Ok(false);
    }
    let problem = match source {
        _ if !capabilities.iter().all(is_many_readers) => "cannot be combined with another access mode",
        None => "needs a snapshot or a volume as its dataSource: nothing could write to an empty volume",
        Some(source) => return Ok(matches!(source, Source::Snapshot(_))),
    };
    Err(RequestError::invalid(
        "volume_capabilities",
        format!("MULTI_NODE_READER_ONLY (ReadOnlyMany) {problem}"),
    ))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteVolume {
    pub volume: VolumeId,
}

impl DeleteVolume {
    pub fn parse(request: &v1::DeleteVolumeRequest) -> Result<Self, RequestError> {
        Ok(Self { volume: volume_id(&request.volume_id)? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerPublish {
    pub volume: VolumeId,
    pub node: NodeId,
    pub capability: Capability,
    pub read_only: bool,
    /// Only its storage address is used: the other parameters are those in the ledger.
    pub context: VolumeContext,
}

impl ControllerPublish {
    pub fn parse(request: &v1::ControllerPublishVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let node = id("node_id", &request.node_id, NodeId::parse)?;
        let capability = Capability::parse_required("volume_capability", request.volume_capability.as_ref())?;
        let context = VolumeContext::parse("volume_context", &request.volume_context, &volume)?;
        Ok(Self { volume, node, capability, read_only: request.readonly, context })
    }

    /// The attachment's mode on a volume whose StorageClass has the file system `class_fs_type`.
    pub fn mode(&self, class_fs_type: FsType) -> AttachmentMode {
        self.capability.attachment_mode(class_fs_type, self.read_only)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerUnpublish {
    pub volume: VolumeId,
    /// `None` means all nodes.
    pub node: Option<NodeId>,
}

impl ControllerUnpublish {
    pub fn parse(request: &v1::ControllerUnpublishVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let node = match request.node_id.as_str() {
            "" => None,
            text => Some(id("node_id", text, NodeId::parse)?),
        };
        Ok(Self { volume, node })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidateCapabilities {
    pub volume: VolumeId,
    /// The error says which capability is not supported. The response is then OK without `confirmed`.
    pub capabilities: Result<Vec<Capability>, String>,
    /// The parameters that the volume should have.
    pub parameters: ClassParameters,
    /// The volume context that the volume should have.
    pub context: VolumeContext,
}

impl ValidateCapabilities {
    pub fn parse(request: &v1::ValidateVolumeCapabilitiesRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(RequestError::required("volume_capabilities"));
        }
        let capabilities = match Capability::parse_all("volume_capabilities", &request.volume_capabilities) {
            Ok(capabilities) => Ok(capabilities),
            Err(CapabilityError::Unsupported(reason)) => Err(reason.to_string()),
            Err(CapabilityError::Malformed(error)) => return Err(error),
        };
        let mut parameters = ClassParameters::parse("parameters", &request.parameters)?;
        let mut context = VolumeContext::parse("volume_context", &request.volume_context, &volume)?;
        context.parameters.io_limits.clear();
        parameters.io_limits.extend(mutable_parameters(&request.mutable_parameters)?);
        Ok(Self { volume, capabilities, parameters, context })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page<Id> {
    /// `None` means no limit.
    pub max_entries: Option<usize>,
    /// The page starts with the first ID after this one, which may have been deleted.
    pub after: Option<Id>,
}

pub type ListVolumes = Page<VolumeId>;

impl ListVolumes {
    pub fn parse(request: &v1::ListVolumesRequest) -> Result<Self, RequestError> {
        Self::of(request.max_entries, &request.starting_token)
    }
}

impl<Id: TryFrom<String, Error = IdError>> Page<Id> {
    pub(super) fn of(max_entries: i32, starting_token: &str) -> Result<Self, RequestError> {
        let max_entries = usize::try_from(max_entries)
            .map_err(|_| RequestError::invalid("max_entries", "must not be negative"))?;
        let after = match starting_token {
            "" => None,
            token => Some(parse_token("starting_token", token)?),
        };
        Ok(Self { max_entries: (max_entries > 0).then_some(max_entries), after })
    }
}

/// The token for the page after `last`.
pub fn list_token(last: &impl Display) -> String {
    format!("{TOKEN_PREFIX}{last}")
}

fn parse_token<Id: TryFrom<String>>(field: &str, token: &str) -> Result<Id, RequestError> {
    if token.len() > TOKEN_PREFIX.len() + MAX_VOLUME_ID_BYTES {
        return Err(RequestError::invalid(field, format!("{} is too long", quoted(token))));
    }
    check_ignored_value(field, token)?;
    let last = token.strip_prefix(TOKEN_PREFIX).and_then(|text| Id::try_from(text.to_owned()).ok());
    last.ok_or_else(|| RequestError::InvalidToken { field: field.to_owned() })
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetCapacity {
    /// A directory in the file system whose capacity is requested.
    pub volume_path: AppliancePath,
    pub is_preallocated: bool,
}

impl GetCapacity {
    /// `defaults` apply to parameters that the StorageClass does not set.
    pub fn parse(request: &v1::GetCapacityRequest, defaults: &ClassDefaults) -> Result<Self, RequestError> {
        let capabilities = Capability::parse_all("volume_capabilities", &request.volume_capabilities);
        let capabilities = capabilities.map_err(RequestError::from)?;
        let parameters = ClassParameters::parse("parameters", &request.parameters)?;
        let fs_type = one_fs_type(&capabilities, parameters.fs_type)?;
        parameters.check_mkfs_options("parameters", fs_type.unwrap_or_default())?;
        check_topologies("accessible_topology", request.accessible_topology.as_slice())?;
        Ok(Self {
            volume_path: parameters.volume_path.unwrap_or_else(|| defaults.volume_path.clone()),
            is_preallocated: parameters.is_preallocated.unwrap_or(false),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerExpand {
    pub volume: VolumeId,
    pub size: SizeRange,
    pub capability: Option<Capability>,
}

impl ControllerExpand {
    pub fn parse(request: &v1::ControllerExpandVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let size = SizeRange::to_expand("capacity_range", request.capacity_range.as_ref())?;
        let capability = Capability::parse_optional("volume_capability", request.volume_capability.as_ref())?;
        Ok(Self { volume, size, capability })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerModify {
    pub volume: VolumeId,
    pub changes: IoLimitChanges,
}

impl ControllerModify {
    pub fn parse(request: &v1::ControllerModifyVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        Ok(Self { volume, changes: mutable_parameters(&request.mutable_parameters)? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerGet {
    pub volume: VolumeId,
}

impl ControllerGet {
    pub fn parse(request: &v1::ControllerGetVolumeRequest) -> Result<Self, RequestError> {
        Ok(Self { volume: volume_id(&request.volume_id)? })
    }
}

pub(super) fn volume_id(text: &str) -> Result<VolumeId, RequestError> {
    id("volume_id", text, VolumeId::parse)
}

fn required_capabilities(capabilities: &[v1::VolumeCapability]) -> Result<Vec<Capability>, RequestError> {
    const FIELD: &str = "volume_capabilities";
    if capabilities.is_empty() {
        return Err(RequestError::required(FIELD));
    }
    Ok(Capability::parse_all(FIELD, capabilities)?)
}

/// The file system of the capabilities and the StorageClass, if any of them has one. They must not differ.
fn one_fs_type(capabilities: &[Capability], class: Option<FsType>) -> Result<Option<FsType>, RequestError> {
    let mut agreed = class;
    for (index, capability) in capabilities.iter().enumerate() {
        let wanted = match &capability.access {
            Access::Block => None,
            Access::Mount { fs_type, .. } => *fs_type,
        };
        match (agreed, wanted) {
            (Some(agreed), Some(wanted)) if agreed != wanted => {
                let problem = format!(
                    "is {}, but the StorageClass or another capability has {}; a volume has one file system",
                    wanted.as_str(),
                    agreed.as_str()
                );
                return Err(RequestError::invalid(
                    format!("volume_capabilities[{index}].mount.fs_type"),
                    problem,
                ));
            }
            (agreed_so_far, wanted) => agreed = agreed_so_far.or(wanted),
        }
    }
    Ok(agreed)
}

fn check_topologies(field: &str, topologies: &[v1::Topology]) -> Result<(), RequestError> {
    for (key, value) in topologies.iter().flat_map(|topology| &topology.segments) {
        check_key(field, key)?;
        check_ignored_value(&format!("{field}[{key}]"), value)?;
    }
    Ok(())
}
