//! The PersistentVolumes and VolumeAttachments that the sidecars keep in Kubernetes. kubelet and a rebuild of the ledger read them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use state_machine::{NodeId, VolumeId};

type Context = BTreeMap<String, String>;

#[derive(Debug, Clone)]
pub(crate) struct PersistentVolume {
    pub(crate) size_bytes: u64,
    /// RWX block, or else a file system for one node.
    pub(crate) shared: bool,
    pub(crate) is_read_only: bool,
    pub(crate) context: Context,
}

#[derive(Debug, Default)]
pub(crate) struct Objects {
    pub(crate) volumes: BTreeMap<VolumeId, PersistentVolume>,
    /// With the context of the publish, once that has succeeded.
    pub(crate) attachments: BTreeMap<(VolumeId, NodeId), Option<Context>>,
    /// What a rebuild has refused for good: it is lost, or has no PersistentVolume.
    pub(crate) left_alone: BTreeSet<VolumeId>,
    /// The order of a recovery exists. The sidecars go on calling.
    pub(crate) is_recovering: bool,
}

impl Objects {
    pub(crate) fn volume(&self, id: &VolumeId) -> Option<PersistentVolume> {
        self.volumes.get(id).cloned()
    }

    /// Removes the PersistentVolume if the volume is left alone, as the operator would. Returns whether it is.
    pub(crate) fn abandon(&mut self, id: &VolumeId) -> bool {
        let is_left_alone = self.left_alone.contains(id);
        if is_left_alone {
            self.volumes.remove(id);
        }
        is_left_alone
    }

    /// As `kubectl get pv,volumeattachments -o json` prints them.
    pub(crate) fn to_json(&self) -> Vec<u8> {
        let volumes = self.volumes.iter().map(|(id, volume)| {
            let (access, mode) = match (volume.is_read_only, volume.shared) {
                (true, _) => ("ReadOnlyMany", "Block"),
                (false, true) => ("ReadWriteMany", "Block"),
                (false, false) => ("ReadWriteOnce", "Filesystem"),
            };
            let csi =
                json!({ "driver": csi::DRIVER_NAME, "volumeHandle": id, "volumeAttributes": volume.context });
            let capacity = json!({ "storage": volume.size_bytes.to_string() });
            let spec =
                json!({ "csi": csi, "capacity": capacity, "accessModes": [access], "volumeMode": mode });
            json!({ "kind": "PersistentVolume", "metadata": { "name": id }, "spec": spec })
        });
        let attachments = self.attachments.iter().map(|((volume, node), context)| {
            json!({
                "kind": "VolumeAttachment",
                "metadata": { "name": format!("{volume}-{node}") },
                "spec": { "attacher": csi::DRIVER_NAME, "nodeName": node, "source": { "persistentVolumeName": volume } },
                "status": { "attached": context.is_some(), "attachmentMetadata": context.clone().unwrap_or_default() },
            })
        });
        json!({ "items": Vec::from_iter(volumes.chain(attachments)) }).to_string().into_bytes()
    }
}
