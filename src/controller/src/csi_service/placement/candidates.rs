//! The pools that may still get a volume, and why each other one does not.

use std::collections::BTreeMap;
use std::sync::Arc;

use state_machine::ApplianceName;
use tonic::Status;

use crate::pools::{Appliance, Appliances};

pub(crate) struct Candidates<'a> {
    pub(super) left: Vec<&'a Arc<Appliance>>,
    /// The ledger has the volume in the one that is left.
    pub(crate) is_decided: bool,
    /// See [`state_machine::Tenant::is_urgent`].
    pub(crate) is_urgent: bool,
    reasons: BTreeMap<ApplianceName, String>,
}

impl<'a> Candidates<'a> {
    pub(super) fn new(all: &'a Appliances) -> Self {
        Self { left: all.iter().collect(), is_decided: false, is_urgent: false, reasons: BTreeMap::new() }
    }

    /// `why` describes the pools that go.
    pub(super) fn keep(&mut self, why: &str, stays: impl Fn(&Appliance) -> bool) {
        let gone = self.left.extract_if(.., |one| !stays(one));
        self.reasons.extend(gone.map(|one| (one.name.clone(), why.to_owned())));
    }

    /// The same; fails with the first refusal if no pool is left.
    pub(super) fn narrow(
        &mut self,
        why: &str,
        check: impl Fn(&Appliance) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let refused = Vec::from_iter(self.left.iter().filter_map(|one| Some((*one, check(one).err()?))));
        self.keep(why, |one| refused.iter().all(|(other, _)| other.name != one.name));
        match refused.first().filter(|_| self.left.is_empty()) {
            Some((by, refusal)) => Err(self.explain(Some(by), refusal)),
            None => Ok(()),
        }
    }

    /// Adds the other pools' reasons to the refusal of one.
    pub(crate) fn explain(&self, by: Option<&Appliance>, refusal: &Status) -> Status {
        let mut groups = BTreeMap::<&str, Vec<&str>>::new();
        for (name, why) in self.reasons.iter().filter(|(name, _)| by.is_none_or(|by| by.name != **name)) {
            groups.entry(why).or_default().push(name.as_str());
        }
        if groups.is_empty() {
            return refusal.clone();
        }
        let others =
            Vec::from_iter(groups.iter().map(|(why, names)| format!("{} ({why})", names.join(", "))));
        Status::new(refusal.code(), format!("{}. Other pools: {}", refusal.message(), others.join("; ")))
    }
}
