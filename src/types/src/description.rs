//! What a pool keeps about a volume that is in use, so that a new cluster can give it its claim again. No rule reads any of it.

use serde::{Deserialize, Serialize};

use crate::parameters::VolumeParameters;
use crate::trash::{FormerClaim, TrashDetails};

/// Of one description's JSON. Well above what the controllers send.
pub const MAX_DESCRIPTION_BYTES: usize = 256 << 10;

/// Pools store it as JSON, so a name never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDescription {
    pub parameters: VolumeParameters,
    /// The last one that its PersistentVolume has named.
    pub claim: FormerClaim,
    /// That claim exists, and has this volume.
    pub is_bound: bool,
    /// The reclaim policy is not `Delete`.
    pub is_retained: bool,
    pub details: TrashDetails,
}
