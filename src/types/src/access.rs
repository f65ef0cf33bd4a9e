//! How a volume may be used: CSI 1.12, "VolumeCapability".

use std::fmt;

use serde::{Deserialize, Serialize};

/// The supported access modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum AccessMode {
    /// Any number of pods on one node, as the specification defined it before the next two.
    SingleNodeWriter,
    /// One pod.
    SingleNodeSingleWriter,
    /// Several pods on one node.
    SingleNodeMultiWriter,
    SingleNodeReaderOnly,
    /// Two nodes while a VM migrates between them; block volumes only.
    MultiNodeMultiWriter,
    /// Any number of pods, but on one node at a time: a read-only mount still replays the journal. From cluster version 7 on.
    MultiNodeReaderOnly,
}

impl AccessMode {
    pub fn is_single_node(self) -> bool {
        match self {
            Self::SingleNodeWriter
            | Self::SingleNodeSingleWriter
            | Self::SingleNodeMultiWriter
            | Self::SingleNodeReaderOnly
            | Self::MultiNodeReaderOnly => true,
            Self::MultiNodeMultiWriter => false,
        }
    }

    pub fn is_reader_only(self) -> bool {
        matches!(self, Self::SingleNodeReaderOnly | Self::MultiNodeReaderOnly)
    }

    /// The mode's name in `csi.proto`.
    pub fn csi_name(self) -> &'static str {
        match self {
            Self::SingleNodeWriter => "SINGLE_NODE_WRITER",
            Self::SingleNodeSingleWriter => "SINGLE_NODE_SINGLE_WRITER",
            Self::SingleNodeMultiWriter => "SINGLE_NODE_MULTI_WRITER",
            Self::SingleNodeReaderOnly => "SINGLE_NODE_READER_ONLY",
            Self::MultiNodeMultiWriter => "MULTI_NODE_MULTI_WRITER",
            Self::MultiNodeReaderOnly => "MULTI_NODE_READER_ONLY",
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FsType {
    #[default]
    Ext4,
    Xfs,
}

impl FsType {
    /// Parses the name in a StorageClass or a capability; an empty one is the default.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "" | "ext4" => Some(Self::Ext4),
            "xfs" => Some(Self::Xfs),
            _ => None,
        }
    }

    /// The name for `mount(8)`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum AccessType {
    /// A raw block device.
    Block,
    /// A mounted file system.
    Mount { fs_type: FsType },
}

/// The properties in which a repeated publish has to be the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentMode {
    pub access_mode: AccessMode,
    pub access_type: AccessType,
    /// `ControllerPublishVolumeRequest.readonly`.
    pub read_only: bool,
}

impl fmt::Display for AttachmentMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.access_mode.csi_name())?;
        match self.access_type {
            AccessType::Block => f.write_str(" block")?,
            AccessType::Mount { fs_type } => write!(f, " {}", fs_type.as_str())?,
        }
        if self.read_only { f.write_str(" read-only") } else { Ok(()) }
    }
}
