//! The appliances with their pools' IDs and findings, and corrections of a volume that follow its appliance.

use std::collections::BTreeSet;

use types::{
    ApplianceName, ByteSize, Finding, Generation, HostAddress, Pair, PairChange, PoolId, Source, VolumeId,
};

use crate::history::Fact;
use crate::pool::Topic;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::VolumePhase;

impl State {
    pub(super) fn list_appliances(&mut self, replica: String, names: BTreeSet<ApplianceName>) -> Response {
        self.lists.remove(&replica);
        if self.list_of(&replica) != names {
            self.lists.insert(replica, names);
        }
        Response::Done
    }

    pub(super) fn forget_appliance(&mut self, appliance: ApplianceName) -> Result<Response, Refusal> {
        if self.is_in_use(&appliance) {
            return Err(Refusal::ApplianceInUse { appliance });
        }
        self.appliances.forget(&appliance);
        Ok(Response::Done)
    }

    pub(super) fn change_pair(
        &mut self,
        appliance: ApplianceName,
        epoch: u64,
        change: PairChange,
    ) -> Result<Response, Refusal> {
        let present = self.appliance(&appliance).pair;
        let is_current = present.map_or(0, |pair| pair.epoch) == epoch;
        let Some(next) = Pair::after(present, change).filter(|_| is_current) else {
            return Err(Refusal::PairChanged { appliance });
        };
        self.appliances.update(&appliance, |known| known.pair = Some(next));
        Ok(Response::Done)
    }

    pub(super) fn forget_pair(&mut self, name: &ApplianceName) -> Response {
        self.appliances.update(name, |appliance| appliance.pair = None);
        self.set_finding(name, Topic::Pair, None)
    }

    /// Refuses a pool that another appliance of the ledger has.
    pub fn check_one_name(&self, name: &ApplianceName, pool: &PoolId) -> Result<(), Refusal> {
        match self.appliances().find(|(other, known)| *other != name && known.pool.as_ref() == Some(pool)) {
            Some((known, _)) => Err(Refusal::PoolHasName { pool: pool.clone(), known: known.clone() }),
            None => Ok(()),
        }
    }

    pub(super) fn record_pool(
        &mut self,
        name: &ApplianceName,
        pool: PoolId,
        replaces: Option<&PoolId>,
    ) -> Result<Response, Refusal> {
        if let Some(known) =
            self.appliance(name).pool.filter(|known| *known != pool && Some(known) != replaces)
        {
            return Err(Refusal::OtherPool { known, found: pool });
        }
        self.check_one_name(name, &pool)?;
        self.appliances.update(name, |appliance| {
            appliance.pool = Some(pool);
            appliance.findings.remove_mut(&Topic::Identity);
        });
        Ok(Response::Done)
    }

    pub(super) fn set_finding(
        &mut self,
        name: &ApplianceName,
        topic: Topic,
        finding: Option<Finding>,
    ) -> Response {
        self.appliances.update(name, |appliance| match finding {
            Some(finding) => appliance.findings.insert_mut(topic, finding),
            None => drop(appliance.findings.remove_mut(&topic)),
        });
        Response::Done
    }

    pub(super) fn update_volume(
        &mut self,
        id: &VolumeId,
        generation: Generation,
        size: Option<ByteSize>,
        nvme_address: Option<HostAddress>,
    ) -> Result<Response, Refusal> {
        if size.is_some() {
            self.check_not_copied(Source::Volume(id.clone()))?;
        }
        let volume = self.running_operation(id, generation)?;
        if volume.phase != VolumePhase::Ready {
            return Err(volume.busy());
        }
        if let Some(address) = nvme_address {
            volume.parameters.nvme_address = address;
        }
        if let Some(size) = size.filter(|size| *size > volume.size) {
            volume.size = size;
            self.record(id, Fact::Expanded { size });
        }
        Ok(Response::Done)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    fn pool(text: &str) -> PoolId {
        PoolId::parse(text).unwrap()
    }

    fn set(ledger: &mut Ledger, topic: Topic, message: &str) {
        let finding = Finding { severity: Severity::Error, message: message.to_owned() };
        ledger.apply(Command::SetFinding { topic, finding: Some(finding), appliance: Default::default() });
    }

    #[test]
    fn the_pool_changes_only_if_the_command_names_the_known_one() {
        let mut ledger = Ledger::of_new_version();
        let mut record = |id, replaces: Option<&str>| {
            ledger.apply(Command::RecordPool {
                pool: pool(id),
                replaces: replaces.map(pool),
                appliance: Default::default(),
            })
        };
        assert_eq!([record("a", None), record("a", None)], [Response::Done, Response::Done]);
        for replaces in [None, Some("c")] {
            assert_eq!(
                record("b", replaces).refusal(),
                Refusal::OtherPool { known: pool("a"), found: pool("b") }
            );
        }
        assert_eq!(record("b", Some("a")), Response::Done);
        assert_eq!(ledger.state.appliance(&ApplianceName::default()).pool, Some(pool("b")));
    }

    #[test]
    fn a_pair_changes_only_from_the_epoch_that_the_leader_saw_until_it_is_forgotten() {
        let (mut ledger, appliance) = (Ledger::of_new_version(), ApplianceName::default());
        let change = |epoch, change| Command::ChangePair { appliance: appliance.clone(), epoch, change };
        let record = |ledger: &Ledger| ledger.state.appliance(&appliance).pair;
        ledger.apply(change(0, PairChange::Force { id: 1, primary: Side::Second, above: 0 }));
        let alone = record(&ledger).unwrap();
        let late = [0, alone.epoch - 1, alone.epoch + 1].map(|epoch| change(epoch, PairChange::Mirror));
        for refused in late.into_iter().chain([change(alone.epoch, PairChange::Promote)]) {
            assert_eq!(
                ledger.apply(refused).refusal(),
                Refusal::PairChanged { appliance: appliance.clone() }
            );
            assert_eq!(record(&ledger), Some(alone));
        }
        ledger.apply(change(alone.epoch, PairChange::Mirror));
        assert_eq!(record(&ledger).map(|pair| pair.phase), Some(PairPhase::Mirrored));

        set(&mut ledger, Topic::Pair, "one copy");
        ledger.apply(Command::ForgetPair { appliance: appliance.clone() });
        assert_eq!((record(&ledger), ledger.state.appliance(&appliance).findings.size()), (None, 0));
    }

    #[test]
    fn a_volume_shows_the_findings_that_affect_it_and_takes_its_own_along() {
        let mut ledger = Ledger::with_volume();
        let shown = |ledger: &Ledger| ledger.state.finding_for(&volume(V)).map(|found| found.message.clone());
        set(&mut ledger, Topic::Exports, "exports");
        assert_eq!(shown(&ledger), None);
        ledger.grant("a", EXT4_RWO);
        assert_eq!(shown(&ledger).as_deref(), Some("exports"));
        set(&mut ledger, Topic::Volume(volume(V)), "own");
        assert_eq!(shown(&ledger).as_deref(), Some("own"));

        ledger.unpublish("a");
        let generation = ledger.apply(Command::DeleteVolume { volume: volume(V), claim: None }).generation();
        ledger.apply(Command::VolumeDeleted { volume: volume(V), generation });
        ledger.apply(Command::SetFinding {
            topic: Topic::Exports,
            finding: None,
            appliance: Default::default(),
        });
        assert_eq!(ledger.state.appliance(&ApplianceName::default()).findings.size(), 0);
    }

    #[test]
    fn a_ready_volume_takes_a_larger_size_of_its_own_generation_only() {
        let mut ledger = Ledger::with_volume();
        let update = |generation, gibibytes| Command::UpdateVolume {
            volume: volume(V),
            generation,
            size: Some(size(gibibytes)),
            nvme_address: None,
        };
        let first = ledger.volume().generation;
        ledger.apply(update(first, 3));
        ledger.apply(update(first, 2));
        assert_eq!(ledger.volume().size, size(3));

        let expand = Command::ExpandVolume { volume: volume(V), required: size(4), limit_bytes: None };
        let second = ledger.apply(expand).generation();
        std::assert_matches!(ledger.apply(update(first, 9)).refusal(), Refusal::StaleOperation { .. });
        std::assert_matches!(ledger.apply(update(second, 9)).refusal(), Refusal::VolumeBusy { .. });
    }
}
