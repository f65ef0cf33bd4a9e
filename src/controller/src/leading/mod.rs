//! Whether this replica leads, and the tasks that depend on it (`docs/design.md`, The controller's tasks).
//!
//! - [`Leading`]: the answer, for requests and for the tasks of every replica
//! - `runner`: the only task that watches Raft's leadership. It sets that answer, and starts and ends the leader's tasks
//! - `supervisor`: starts a task, and reports its panic

pub(crate) mod hand_over;
mod runner;
mod supervisor;

use std::collections::BTreeMap;
use std::sync::Arc;

use backend::Backend;
use parking_lot::Mutex;
use replica::ReplicaStatus;
use state_machine::ApplianceName;

pub(crate) use runner::{Duty, Led, LedAppliances, Runner};
pub use supervisor::Panicked;
pub(crate) use supervisor::Supervisor;

/// A replica leads from when its state has every earlier decision until it learns of a later term. Clones share the answer.
#[derive(Clone, Default)]
pub(crate) struct Leading(Arc<Mutex<Option<Lead>>>);

struct Lead {
    term: u64,
    clients: BTreeMap<ApplianceName, Backend>,
}

impl Leading {
    pub(crate) fn term(&self) -> Option<u64> {
        self.0.lock().as_ref().map(|lead| lead.term)
    }

    /// Whether this replica leads, and a quorum has just answered it. Otherwise another one may lead by now.
    pub(crate) fn has_quorum(&self, status: &ReplicaStatus) -> bool {
        self.term() == Some(status.term) && status.leads()
    }

    /// The only client that may change the appliance, because it numbers the commands of the term.
    pub(crate) fn client(&self, appliance: &ApplianceName) -> Option<Backend> {
        self.0.lock().as_ref()?.clients.get(appliance).cloned()
    }
}
