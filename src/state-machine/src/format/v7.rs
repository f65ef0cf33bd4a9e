//! The commands that release 0.3.0 wrote in the named layout under names of their own. Nothing here changes: neither an order
//! nor a name.

use std::collections::BTreeSet;

use types::{
    ApplianceName, AttachmentMode, ByteSize, Generation, NodeId, SnapshotId, Source, VolumeId, VolumeName,
    VolumeParameters, is_default,
};

use super::frozen::{Frozen, frozen, live};
use crate::Observed;

frozen! {
    #[serde(deny_unknown_fields)]
    enum Command {
        CloneVolume {
            id: VolumeId,
            name: VolumeName,
            required: ByteSize,
            limit_bytes: Option<u64>,
            parameters: VolumeParameters,
            source: Source,
            #[serde(default, skip_serializing_if = "is_default")]
            appliance: ApplianceName,
        } added { tenant }
            as { CreateVolume { id, name, required, limit_bytes, parameters, source: Some(source), appliance, tenant } },
        PublishExported { volume: VolumeId, node: NodeId, mode: AttachmentMode, observed: Observed, exported: Generation }
            as { Publish { volume, node, mode, observed, exported: Some(exported), is_returning: false } },
        PublishReturning { volume: VolumeId, node: NodeId, mode: AttachmentMode, observed: Observed }
            as { Publish { volume, node, mode, observed, exported: None, is_returning: true } },
        CreateExpendableSnapshot { id: SnapshotId, volumes: BTreeSet<VolumeId>, reserved_percent: u8 }
            as { CreateSnapshot { id, volumes, reserved_percent: Some(reserved_percent) } },
    };
}
