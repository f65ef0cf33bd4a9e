//! Cuts: an appliance that has one export for each attachment ends a node's access by removing that export.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::BY_UNPUBLISH;
use crate::ids::{NodeId, VolumeId};
use crate::observed::cut_text;
use crate::state::State;

/// Why an attachment is cut although its node may still use the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The ledger stores these texts, and replicas of two versions have to store the same: they never change.
    pub(crate) fn describe(&self) -> PendingCut {
        let (by, evidence) = match self {
            Self::NoAnswer => (BY_UNPUBLISH.to_owned(), "the node did not answer".to_owned()),
            Self::Operator { name } => (format!("operator {name}"), format!("operator {name} ordered it")),
        };
        PendingCut { by: cut_text(by), evidence: cut_text(evidence) }
    }
}

/// A cut that is decided and not confirmed yet. The fields are those of the record that its confirmation adds to the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingCut {
    pub(crate) by: String,
    pub(crate) evidence: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cuts {
    pub(crate) enabled: bool,
    pub(crate) pending: BTreeMap<VolumeId, BTreeMap<NodeId, PendingCut>>,
}

impl Cuts {
    pub(crate) fn is_pending(&self, volume: &VolumeId, node: &NodeId) -> bool {
        self.pending.get(volume).is_some_and(|nodes| nodes.contains_key(node))
    }

    pub(crate) fn take(&mut self, volume: &VolumeId, node: &NodeId) -> Option<PendingCut> {
        let nodes = self.pending.get_mut(volume)?;
        let cut = nodes.remove(node);
        if nodes.is_empty() {
            self.pending.remove(volume);
        }
        cut
    }
}

impl State {
    /// Whether each attachment has its own export. Then only a confirmed cut frees an attachment.
    pub fn appliance_cuts(&self) -> bool {
        self.cuts.enabled
    }

    /// Whether the attachment only waits for the appliance to confirm its cut.
    pub fn is_being_cut(&self, volume: &VolumeId, node: &NodeId) -> bool {
        self.cuts.is_pending(volume, node)
    }
}
