//! What a node has sent since the leader's last probe.

use std::collections::BTreeSet;

use proto::node::v1;
use state_machine::{Generation, HostAddress, truncate};

/// The most storage addresses of one node. All have to fit into a log entry.
pub(super) const MAX_ADDRESSES: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// A report or a receipt has arrived.
    pub(crate) is_alive: bool,
    pub(crate) addresses: BTreeSet<HostAddress>,
    /// The generation up to which it has cleaned up, or what is left.
    pub(crate) cleaned_up: Option<Result<Generation, String>>,
}

impl Answers {
    pub(super) fn add(&mut self, message: &v1::NodeReport) {
        self.is_alive = true;
        if !message.storage_addresses.is_empty() {
            let addresses = message.storage_addresses.iter().take(MAX_ADDRESSES);
            self.addresses = addresses.filter_map(|address| HostAddress::parse(address).ok()).collect();
        }
        if let Some(v1::CleanUpResult { generation, problem }) = &message.cleaned_up {
            let left = || truncate(problem.clone());
            self.cleaned_up = Some(problem.is_empty().then_some(Generation(*generation)).ok_or_else(left));
        }
    }
}
