//! What goes into a server's trash with a volume, so that it can come back without this ledger. No rule reads any of it.

use serde::{Deserialize, Serialize};

use crate::parameters::VolumeParameters;

/// The claim of a volume that is being deleted, as its PersistentVolume describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FormerClaim {
    pub namespace: String,
    pub name: String,
    pub class: String,
    pub access_modes: Vec<String>,
    pub is_block: bool,
    pub mount_options: Vec<String>,
}

/// Pools store it as JSON, so a name never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashLabel {
    pub parameters: VolumeParameters,
    pub claim: Option<FormerClaim>,
    /// The last VM that the volume was published for, as `NAMESPACE/NAME`.
    pub vm: Option<String>,
}
