//! What goes into a server's trash with a volume, so that it can come back without this ledger. No rule reads any of it.

use serde::{Deserialize, Serialize};

use crate::volume::{Volume, VolumeParameters};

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
    /// See [`Volume::last_vm`].
    pub vm: Option<String>,
}

impl Volume {
    pub(crate) fn trash_label(&self) -> TrashLabel {
        let claim = self.former_claim.as_deref().cloned();
        TrashLabel { parameters: self.parameters.clone(), claim, vm: self.last_vm.clone() }
    }

    /// Whether it needs [`crate::TRASH_VERSION`].
    pub(crate) fn has_trash_fields(&self) -> bool {
        self.parameters.trash_seconds.is_some() || self.last_vm.is_some() || self.former_claim.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::{Command, Observed, Refusal, Response, TRASH_VERSION};

    fn used_by_a_vm(version: u32) -> Ledger {
        let mut ledger = Ledger::with_volume();
        ledger.state.cluster_version = version;
        let observed = Observed { vm: Some("shop/web".to_owned()), ..Observed::default() };
        ledger.publish_as("a", BLOCK_RWX, observed);
        ledger.unpublish("a");
        ledger
    }

    fn deletion() -> Command {
        let claim = FormerClaim { name: "root".to_owned(), ..FormerClaim::default() };
        Command::DeleteVolume { volume: volume(V), claim: Some(claim.into()) }
    }

    #[test]
    fn a_deletion_keeps_its_names_when_a_replica_that_knows_none_repeats_it() {
        let mut ledger = used_by_a_vm(TRASH_VERSION);
        ledger.apply(deletion());
        ledger.apply(Command::DeleteVolume { volume: volume(V), claim: None });
        let label = ledger.steps().remove(0).label.unwrap();
        assert_eq!((label.claim.unwrap().name.as_str(), label.vm.as_deref()), ("root", Some("shop/web")));
    }

    #[test]
    fn a_replica_of_a_release_meets_none_of_the_fields() {
        let mut ledger = used_by_a_vm(TRASH_VERSION - 1);
        assert!(matches!(ledger.apply(deletion()), Response::Refused(Refusal::VersionTooLow { .. })));
        assert!(!ledger.volume().has_trash_fields());
    }
}
