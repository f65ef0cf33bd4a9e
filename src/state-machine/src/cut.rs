//! Cuts: an appliance that has one export for each attachment ends a node's access by removing that export.

use serde::{Deserialize, Serialize};
use types::{NodeId, VolumeId, truncate};

use crate::history::{BY_UNPUBLISH, DetachCause, Detachment};
use crate::state::State;

/// Why an attachment is cut although its node may still use the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum CutReason {
    /// The attachment is being revoked, and its node does not answer the leader.
    NoAnswer,
    /// An operator ordered it.
    Operator {
        /// The name in the operator's certificate.
        name: String,
    },
}

impl CutReason {
    pub(crate) fn detachment(&self) -> Detachment {
        match self {
            Self::NoAnswer => {
                Detachment::new(DetachCause::Unpublished, BY_UNPUBLISH, "the node did not answer")
            }
            Self::Operator { name } => Detachment {
                cause: DetachCause::Forced,
                by: truncate(format!("operator {name}")),
                evidence: truncate(format!("operator {name} ordered it")),
            },
        }
    }
}

impl State {
    /// Whether the attachment only waits for the appliance to confirm its cut.
    pub fn is_being_cut(&self, volume: &VolumeId, node: &NodeId) -> bool {
        self.volume(volume)
            .and_then(|volume| volume.attachments.get(node))
            .is_some_and(|held| held.cut.is_some())
    }
}
