//! A ledger that takes over from a lost one. Until its import has ended it lacks volumes and attachments that are in use, so it
//! decides nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{ApplianceName, Generation};

use crate::response::Refusal;
use crate::state::State;
use crate::version::IMPORT_VERSION;

/// An import that has begun and not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) enum Import {
    /// Ends with the last piece of a backup.
    Restore,
    /// Ends when none of these appliances is left to import.
    Rebuild(BTreeSet<ApplianceName>),
}

impl State {
    /// Why the ledger decides nothing, with the command that ends the import.
    pub fn unfinished_import(&self) -> Option<Refusal> {
        match &self.import {
            Some(Import::Rebuild(appliances)) => Some(Refusal::Rebuilding { appliances: appliances.clone() }),
            Some(Import::Restore) => Some(Refusal::Restoring),
            None => self.is_restoring().then_some(Refusal::Restoring),
        }
    }

    /// Whether a restore or a rebuild has begun and not ended.
    pub fn is_importing(&self) -> bool {
        self.import.is_some() || self.is_restoring()
    }

    /// Whether the ledger never had a complete volume. It may stand in the place of a lost one.
    pub fn is_blank(&self) -> bool {
        self.last_record == 0 && self.volumes.is_empty()
    }

    /// Whether this generation is from before the last restore or rebuild. The appliance may have gone on since, in ways that
    /// this ledger has no record of.
    pub fn is_inherited(&self, generation: Generation) -> bool {
        generation.epoch() < self.epoch()
    }

    /// Whether an operation has lost its reason to change the appliance: it may have ended long ago, and its name may be in
    /// use again. Kubernetes repeats a request that it still wants.
    pub(crate) fn only_adopts(&self, generation: Generation) -> bool {
        self.cluster_version >= IMPORT_VERSION
            && self.is_inherited(generation)
            && !planted::is(planted::Bug::UndoAfterRestore)
    }
}
