//! The invariants of the verification: it finds what differs and nothing else, and costs no healthy primary its role.

use std::collections::BTreeSet;

use appliance::pair::{Report, Writing};
use serde_json::Value;
use types::PairPhase;

use crate::blocks::BAD_BLOCK_AT;
use crate::world::{SECOND, World};
use crate::writes::Stage;

/// A stall lasts longer, so one that is reported after this time without trouble has no cause in the machine.
const UNTROUBLED: u64 = 10 * SECOND;

#[derive(Debug)]
pub(crate) struct Verifications {
    /// The first bytes of the blocks that have ever been damaged.
    pub(crate) may_list: BTreeSet<u64>,
    pub(crate) lists_bad_block: bool,
    /// The journal's entry for the last one that has ended.
    last: Value,
    /// The server that has stored the first position of the one that has not ended.
    begun_by: Option<usize>,
}

impl Verifications {
    pub(crate) fn new(has_bad_block: bool) -> Self {
        let may_list = BTreeSet::from_iter(has_bad_block.then_some(BAD_BLOCK_AT));
        Self { may_list, lists_bad_block: false, last: Value::Null, begun_by: None }
    }
}

impl World {
    pub(crate) fn notice_report(&mut self, at: usize, report: &Report) {
        let server = &mut self.servers[at];
        server.problem.clone_from(&report.problem);
        server.stalls_without_cause =
            report.facts.writing == Writing::Stalled && self.now > server.troubled_at + UNTROUBLED;
    }

    /// No takeover replaces a primary for writes that its own server has held back.
    pub(crate) fn check_takeover(&mut self) {
        for at in 0..2 {
            let server = &self.servers[at];
            let is_flushing = server.drbd.kernel.write.is_some_and(|write| write.stage == Stage::Flushing);
            let has_slow_disk = is_flushing || self.is_disk_hung(0) || self.is_disk_hung(1);
            if has_slow_disk || !self.serves(at) || self.now < server.failing_until {
                self.servers[at].troubled_at = self.now;
            }
        }
        if let Some(pair) = self.record
            && pair.phase == PairPhase::TakingOver
            && self.servers[pair.primary as usize].stalls_without_cause
        {
            let at = pair.primary as usize;
            self.violate("takeover", format!("server {at} is replaced for a stall that no fault has caused"));
        }
    }

    /// Only damaged blocks are listed. A verification that has ended lists the bad block, which is the last one of the disk.
    pub(crate) fn check_journal(&mut self, at: usize, content: &[u8]) {
        let journal: Value = serde_json::from_slice(content).expect("the journal is JSON");
        let differences = journal["differences"].as_array().expect("the journal has differences");
        let listed = BTreeSet::from_iter(differences.iter().filter_map(|it| it["bytes"]["start"].as_u64()));
        self.verifications.lists_bad_block = listed.contains(&BAD_BLOCK_AT);
        if !listed.is_subset(&self.verifications.may_list) {
            self.violate("verification", format!("server {at} lists a sound block among {listed:?}"));
        }
        if journal["last"] == self.verifications.last {
            self.verifications.begun_by.get_or_insert(at);
            return;
        }
        self.verifications.last = journal["last"].clone();
        self.count("verification ended");
        if self.verifications.begun_by.take() == Some(1 - at) {
            self.count("verification resumed by the other server");
        }
        let [first, second] = self.servers.each_ref().map(|server| server.drbd.blocks.has_bad_block);
        if first != second && !self.verifications.lists_bad_block {
            self.violate("verification", format!("server {at} has verified, and misses the bad block"));
        }
    }
}
