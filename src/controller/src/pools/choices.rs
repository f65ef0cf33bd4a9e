//! The ledger counts a new volume only once its command is applied. Until then it counts here, or all claims of a burst would
//! choose the same pool.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use state_machine::{ApplianceName, State, VolumeId};

#[derive(Debug, Default)]
pub(crate) struct Choices(Mutex<List>);

#[derive(Debug, Default)]
struct List {
    /// By their tickets, with their sizes in bytes.
    open: BTreeMap<u64, (VolumeId, ApplianceName, u64)>,
    last_ticket: u64,
}

/// The right to make the next choice. Take it before the ledger is read.
pub(crate) struct Chooser<'a> {
    choices: &'a Choices,
    list: MutexGuard<'a, List>,
}

/// Counts until it is dropped.
pub(crate) struct Choice<'a> {
    choices: &'a Choices,
    ticket: u64,
}

impl Choices {
    pub(crate) fn lock(&self) -> Chooser<'_> {
        Chooser { choices: self, list: self.0.lock() }
    }
}

impl<'a> Chooser<'a> {
    pub(crate) fn unrecorded_bytes(&self, ledger: &State, appliance: &ApplianceName) -> u64 {
        let own =
            self.list.open.values().filter(|(id, on, _)| on == appliance && ledger.volume(id).is_none());
        own.map(|(.., bytes)| *bytes).fold(0, u64::saturating_add)
    }

    /// Whether another request for this volume has chosen the appliance.
    pub(crate) fn has_chosen(&self, volume: &VolumeId, appliance: &ApplianceName) -> bool {
        self.list.open.values().any(|(id, on, _)| id == volume && on == appliance)
    }

    pub(crate) fn choose(mut self, volume: &VolumeId, appliance: &ApplianceName, bytes: u64) -> Choice<'a> {
        let ticket = self.list.last_ticket + 1;
        self.list.last_ticket = ticket;
        self.list.open.insert(ticket, (volume.clone(), appliance.clone(), bytes));
        Choice { choices: self.choices, ticket }
    }
}

impl Drop for Choice<'_> {
    fn drop(&mut self) {
        self.choices.0.lock().open.remove(&self.ticket);
    }
}
