//! A cluster's real ledger, behind a model of Raft: one log, whose proposals commit late or never.

use state_machine::{
    ApplianceName, ClusterId, Command, Entry, LedgerTime, POOL_VERSION, Pair, PairChange, State,
};

use crate::world::World;

#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) epoch: u64,
    pub(crate) change: PairChange,
    pub(crate) due: u64,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) cluster: ClusterId,
    state: State,
    pub(crate) pair: Option<Pair>,
    pub(crate) proposals: Vec<Proposal>,
    pub(crate) no_quorum_until: u64,
    /// When the cluster's controllers are stopped for good.
    pub(crate) ends_at: u64,
}

impl Ledger {
    pub(crate) fn new(number: usize) -> Self {
        let mut ledger = Self {
            cluster: ClusterId::parse(&format!("00000000-0000-4000-8000-{number:012}")).expect("a valid ID"),
            state: State::default(),
            pair: None,
            proposals: Vec::new(),
            no_quorum_until: 0,
            ends_at: u64::MAX,
        };
        ledger.apply(Command::SetClusterVersion { version: POOL_VERSION });
        ledger
    }

    fn apply(&mut self, command: Command) -> bool {
        let response = self.state.apply(Entry { at: LedgerTime::default(), command });
        self.pair = self.state.appliance(&ApplianceName::default()).pair;
        response.into_result().is_ok()
    }
}

fn name(change: PairChange) -> &'static str {
    match change {
        PairChange::BeginAdoption { .. } => "BeginAdoption",
        PairChange::Adopt { .. } => "Adopt",
        PairChange::GoAlone => "GoAlone",
        PairChange::AdmitStandby => "AdmitStandby",
        PairChange::Mirror => "Mirror",
        PairChange::ConfirmStandby(_) => "ConfirmStandby",
        PairChange::BeginSwitchOver => "BeginSwitchOver",
        PairChange::BeginTakeover => "BeginTakeover",
        PairChange::Promote => "Promote",
        PairChange::Force { .. } => "Force",
    }
}

impl World {
    pub(crate) fn step_ledgers(&mut self) {
        for index in 0..self.ledgers.len() {
            let ledger = &mut self.ledgers[index];
            if self.now >= ledger.ends_at || self.now < ledger.no_quorum_until {
                continue;
            }
            if let Some(position) = ledger.proposals.iter().position(|proposal| proposal.due <= self.now) {
                let Proposal { epoch, change, .. } = ledger.proposals.remove(position);
                self.commit(index, epoch, change);
            }
        }
    }

    pub(crate) fn commit(&mut self, index: usize, epoch: u64, change: PairChange) {
        if self.ledgers[index].apply(Command::ChangePair {
            appliance: ApplianceName::default(),
            epoch,
            change,
        }) {
            self.statistics.add(name(change), 1);
            let pair = self.ledgers[index].pair;
            self.tell(format_args!("LEDGER {index} commits {}: {pair:?}", name(change)));
        } else {
            self.statistics.add("stale proposal refused", 1);
        }
    }
}
