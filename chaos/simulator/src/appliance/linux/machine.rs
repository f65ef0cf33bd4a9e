//! The server in the simulated world: its requests, its reboots, and what they do to the nodes and the history.

use std::collections::{BTreeMap, BTreeSet};

use backend::{BackendError, Claim, Claimant, ExportId, FenceNumber, PoolIdentity};
use invariants::history::{DataEvent, Export, ForeignChange, Rollback};
use state_machine::{SnapshotId, State, Topic, VolumeId};

use super::{Change, Changing, Records, Reply, export_id};
use crate::appliance::{Contents, SimDisk};
use crate::network::Endpoint;
use crate::runtime::{now_micros, random};
use crate::situations::Situation;
use crate::world::World;

/// The pool at one moment, as a snapshot of its disk has it.
pub(crate) struct PoolCopy {
    at: u64,
    fence: u64,
    disks: BTreeMap<VolumeId, SimDisk>,
    snapshots: BTreeMap<SnapshotId, BTreeMap<VolumeId, SimDisk>>,
    records: Records,
}

/// Who sends a request, and whom it names.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) from: Endpoint,
    /// The number of the appliance that gets it.
    pub(super) on: usize,
    pub(super) claimant: Option<Claimant>,
}

impl World {
    /// Runs `change`, and passes on what it did to the kernel's exports. Also returns, for each export that it withdrew,
    /// whether a VM was writing through it.
    fn with_server<T>(&self, on: usize, change: impl FnOnce(&mut Contents) -> T) -> (T, Vec<bool>) {
        let mut contents = self.appliances[on].contents();
        let before = contents.server.offered.clone();
        let result = change(&mut contents);
        let after = contents.server.offered.clone();
        drop(contents);
        let mut had_writers = Vec::new();
        for ExportId { volume, generation } in before.difference(&after) {
            self.record_export(volume, *generation, Export::Withdrawn);
            had_writers.push(self.lose_connections(volume, *generation));
        }
        for ExportId { volume, generation } in after.difference(&before) {
            self.record_export(volume, *generation, Export::Offered);
        }
        (result, had_writers)
    }

    /// Returns the identity that the pool has afterwards.
    pub(super) fn claim_pool(&self, from: Endpoint, on: usize, claim: &Claim) -> PoolIdentity {
        let identity = &mut self.appliances[on].contents().server.records.identity;
        if *identity == claim.found {
            *identity = claim.result();
            self.record_sender(from, "claimed the pool");
        }
        identity.clone()
    }

    /// Returns the number that the fence has afterwards.
    pub(super) fn raise_fence(&self, caller: &Caller, to: FenceNumber) -> Result<FenceNumber, BackendError> {
        let mut contents = self.appliances[caller.on].contents();
        contents.admit(caller.claimant.as_ref())?;
        if to.raw() > contents.fence {
            contents.fence = to.raw();
            self.record_sender(caller.from, "raised the fence");
        }
        Ok(FenceNumber::from_raw(contents.fence))
    }

    /// Makes the change if its number is higher than all before it. None if the program is killed meanwhile.
    pub(super) fn change_pool(
        &self,
        caller: &Caller,
        number: FenceNumber,
        change: &Change,
    ) -> Option<Result<Reply, BackendError>> {
        let on = caller.on;
        let (stored, faults) = {
            let mut contents = self.appliances[on].contents();
            if let Err(refusal) = contents.admit(caller.claimant.as_ref()) {
                return Some(Err(refusal));
            }
            (FenceNumber::from_raw(contents.fence), contents.faults)
        };
        if number <= stored {
            self.count(Situation::StaleChangeRefused);
            return Some(Ok(Reply::Refused(stored)));
        }
        self.record_sender(caller.from, "changed a volume");
        let stops = random(|rng| rng.per_mille(faults.half_done_per_mille));
        let ((result, log), had_writers) = self.with_server(on, |contents| {
            contents.fence = number.raw();
            let mut changing = Changing { contents, stops, log: Vec::new() };
            (changing.make(change), changing.log)
        });
        for entry in log {
            self.record_mutation(on, number, change.subject(), entry);
        }
        let cuts = had_writers.iter().map(|_| Situation::Cut);
        let of_writers = had_writers.iter().filter(|had| **had).map(|_| Situation::CutOfWriter);
        let repair = repair_of(change).filter(|_| result.is_ok());
        cuts.chain(of_writers).chain(repair).for_each(|situation| self.count(situation));
        (!stops).then(|| result.map(Reply::Done))
    }

    /// The server does not know who sends a request. The simulator does.
    fn record_sender(&self, from: Endpoint, what: &str) {
        if from == Endpoint::SecondCluster {
            let mut records = self.records();
            records.log_event(&format!("appliance: the second cluster {what}"));
            records.history.foreign_changes.push(ForeignChange { at: now_micros(), what: what.to_owned() });
        }
    }

    /// Returns whether the kernel had any.
    pub(crate) fn withdraw_all_exports(&self, on: usize) -> bool {
        !self.with_server(on, |contents| contents.server.offered.clear()).1.is_empty()
    }

    pub(in crate::appliance) fn stop_server(&self, on: usize) {
        self.appliances[on].contents().server.is_serving = false;
        self.withdraw_all_exports(on);
    }

    pub(in crate::appliance) fn boot_server(&self, on: usize) {
        let (situation, _) = self.with_server(on, |contents| {
            contents.end_connections();
            let Contents { server, fence, .. } = contents;
            if !server.witness.vouches_for(*fence) && !server.records.exports.is_empty() {
                return Some(Situation::ExportsHeldBack);
            }
            server.restore_exports();
            (!server.offered.is_empty()).then_some(Situation::ExportsRestored)
        });
        self.log_event(|| {
            format!("appliance {on}: has booted; {}", situation.map_or("no exports", Situation::name))
        });
        situation.into_iter().for_each(|situation| self.count(situation));
    }

    /// None while another copy waits for [`Self::roll_back_pool`].
    pub(crate) fn copy_pool(&self, on: usize) -> Option<PoolCopy> {
        let mut contents = self.appliances[on].contents();
        if std::mem::replace(&mut contents.server.is_rollback_pending, true) {
            return None;
        }
        let Contents { fence, disks, snapshots, server, .. } = &*contents;
        let (disks, snapshots, records) = (disks.clone(), snapshots.clone(), server.records.clone());
        Some(PoolCopy { at: now_micros(), fence: *fence, disks, snapshots, records })
    }

    /// Stops the server, and replaces its pool.
    pub(crate) fn roll_back_pool(&self, on: usize, copy: PoolCopy) {
        self.stop_appliance(on);
        let mut contents = self.appliances[on].contents();
        if copy.records.exports.keys().any(|id| contents.server.records.cuts.contains(id)) {
            self.count(Situation::CutExportInPool);
        }
        (contents.fence, contents.disks, contents.snapshots) = (copy.fence, copy.disks, copy.snapshots);
        (contents.server.records, contents.server.is_rollback_pending) = (copy.records, false);
        let history = &mut self.records().history;
        history.rollbacks.push(Rollback { on, copied_at: copy.at, at: now_micros() });
        history.data.push(DataEvent::RolledBack);
    }

    /// What the leader still has to repair or report, found without the shipped comparison. A volume or an export may be
    /// missing only after a rollback, and the ledger then has to say so.
    pub(crate) fn difference_from_server(&self, on: usize, state: &State) -> Option<String> {
        let name = &self.appliances[on].name;
        let contents = self.appliances[on].contents();
        let mut lost = BTreeSet::new();
        let mut recorded = contents.server.records.exports.clone();
        for (id, volume) in state.volumes().iter().filter(|(_, volume)| volume.appliance == *name) {
            match contents.disks.get(id).filter(|disk| disk.nqn.is_some()).map(|disk| disk.size_bytes) {
                Some(bytes) if bytes == volume.size.bytes() => {}
                Some(bytes) => {
                    return Some(format!("{id} has {bytes} bytes on the server, not {}", volume.size));
                }
                None => drop(lost.insert(Topic::Volume(id.clone()))),
            }
            for held in volume.attachments.values() {
                if recorded.remove(&export_id(id, held.generation)).is_none() {
                    lost.insert(Topic::Volume(id.clone()));
                } else if !contents.server.offers(id, held.generation) {
                    return Some(format!("export {} of {id} is not offered", held.generation));
                }
            }
        }
        if let Some(ExportId { volume, generation }) = recorded.keys().next() {
            return Some(format!("export {generation} of {volume} has no attachment"));
        }
        if !lost.is_empty() && self.records().history.rollbacks.iter().all(|rollback| rollback.on != on) {
            return Some(format!("the server has lost something of {lost:?}"));
        }
        let reported: BTreeSet<Topic> = state.appliance(name).findings.keys().cloned().collect();
        (reported != lost).then(|| format!("the ledger has findings about {reported:?}, expected {lost:?}"))
    }
}

/// The executor never makes these changes.
fn repair_of(change: &Change) -> Option<Situation> {
    match change {
        Change::EndExport(_) => Some(Situation::ExportEnded),
        Change::Confirm(_) => Some(Situation::ExportsConfirmed),
        Change::Export(_) => Some(Situation::ExportOfferedAgain),
        Change::Create(_)
        | Change::Resize(_)
        | Change::Remove(_)
        | Change::Attach(..)
        | Change::Cut(..)
        | Change::Copy(_) => None,
    }
}
