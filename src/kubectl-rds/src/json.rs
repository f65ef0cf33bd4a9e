//! Reads the output of kubectl and `ctl`, whose fields differ between versions.

use serde_json::Value;

use crate::DEFAULT_APPLIANCE;

/// Fields by their JSON pointers. A missing one is empty.
pub(crate) trait Fields {
    fn text(&self, pointer: &str) -> &str;
    fn number(&self, pointer: &str) -> u64;
    fn list(&self, pointer: &str) -> &[Value];

    fn name(&self) -> &str {
        self.text("/metadata/name")
    }

    fn namespace(&self) -> &str {
        self.text("/metadata/namespace")
    }

    fn is_being_deleted(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// Of a PersistentVolume, or of a volume, finding or orphan from `ctl`. Those of 0.2.0 name none.
    fn appliance(&self) -> &str {
        let names = [self.text("/appliance"), self.text("/spec/csi/volumeAttributes/pool")];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or(DEFAULT_APPLIANCE)
    }

    /// Of a pod or a node.
    fn is_ready(&self) -> bool {
        self.list("/status/conditions").iter().any(|one| one["type"] == "Ready" && one["status"] == "True")
    }
}

impl Fields for Value {
    fn text(&self, pointer: &str) -> &str {
        self.pointer(pointer).and_then(Self::as_str).unwrap_or_default()
    }

    fn number(&self, pointer: &str) -> u64 {
        self.pointer(pointer).and_then(Self::as_u64).unwrap_or_default()
    }

    fn list(&self, pointer: &str) -> &[Value] {
        self.pointer(pointer).and_then(Self::as_array).map_or(&[], Vec::as_slice)
    }
}
