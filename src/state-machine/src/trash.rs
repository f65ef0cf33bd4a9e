//! The label with which a deleted volume goes into a server's trash. No rule reads any of it.

use types::{TrashLabel, VolumeId};

use crate::state::State;
use crate::volume::Volume;

impl State {
    /// For a snapshot of these volumes: the longest time of their classes, or `None` if one has the default or is deleted.
    pub(crate) fn trash_seconds_of<'a>(&self, volumes: impl Iterator<Item = &'a VolumeId>) -> Option<u32> {
        let mut each = volumes.map(|id| self.volume(id)?.parameters.trash_seconds);
        each.try_fold(0, |longest: u32, seconds| Some(longest.max(seconds?)))
    }
}

impl Volume {
    pub(crate) fn trash_label(&self) -> TrashLabel {
        TrashLabel {
            parameters: self.parameters.clone(),
            claim: self.former_claim.as_deref().cloned(),
            vm: self.last_vm.clone(),
            former_ids: self.former_ids.clone(),
            is_superseded: false,
            snapshots: Default::default(),
            rollback: self.replacement.as_ref().map(|running| running.mark.clone()),
        }
    }

    /// Whether it needs [`crate::TRASH_VERSION`].
    pub(crate) fn has_trash_fields(&self) -> bool {
        self.parameters.trash_seconds.is_some() || self.last_vm.is_some() || self.former_claim.is_some()
    }
}

#[cfg(test)]
mod tests {
    use types::FormerClaim;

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
        std::assert_matches!(ledger.apply(deletion()), Response::Refused(Refusal::VersionTooLow { .. }));
        assert!(!ledger.volume().has_trash_fields());
    }
}
