//! Whether a new boot ID of a node means that it rebooted, or that a clone of it started.
//!
//! A machine that reboots is silent for a while before its new boot registers; a cloned machine keeps
//! reporting. So the new boot has to wait until the old one has been silent for some time. A report of the
//! old boot in that time proves that there are two machines. Silence counts from when this leader began to
//! receive reports.

use std::collections::BTreeMap;
use std::time::Duration;

use state_machine::{BootId, NodeId, Refusal, State};

use super::core::Sessions;

/// The longest reboot, as a multiple of the required silence. For this long after two machines ran, a new
/// boot may belong to either of them.
const MAX_REBOOT_SILENCES: u32 = 5;

/// The new boot that waits to replace a node's registered one, and when it first tried.
pub(super) type Claims = BTreeMap<NodeId, (BootId, Duration)>;

/// Why a new boot may not replace the registered one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotReplaced {
    /// The old boot may still be running. The node retries.
    #[error("{0}")]
    Wait(String),
    /// The old boot is still reporting.
    #[error("{0}")]
    TwoMachines(Refusal),
}

/// After a duplicate node was detected, the machine that rebooted may be the refused clone. Silence then proves
/// nothing about the original.
fn wait_after_clone(
    node: &NodeId,
    boot: &BootId,
    silence: Duration,
    state: &State,
) -> Result<(), NotReplaced> {
    let until = silence * MAX_REBOOT_SILENCES;
    let since_two = state.millis_since_two(node).map(Duration::from_millis);
    match since_two.filter(|ago| *ago < until && !state.ran_beside(node, boot)) {
        Some(ago) => Err(NotReplaced::Wait(format!(
            "two machines called {node} ran {} s ago, and boot {boot} may belong to either; it is accepted \
             as a reboot after {} s",
            ago.as_secs(),
            until.as_secs()
        ))),
        None => Ok(()),
    }
}

impl Sessions {
    /// Whether `boot` may replace the node's registered boot, which it may after `silence` without a report.
    pub(crate) fn may_replace(
        &mut self,
        node: &NodeId,
        boot: &BootId,
        silence: Duration,
        state: &State,
        now: Duration,
    ) -> Result<(), NotReplaced> {
        let Some(receiving_since) = self.receiving_since(now) else {
            return Err(NotReplaced::Wait("this replica is not the leader; retry".to_owned()));
        };
        let Some(registered) =
            state.nodes().get(node).map(|known| &known.boot).filter(|known| *known != boot)
        else {
            return Ok(());
        };
        // The ledger already has a record of two machines, and decides.
        let is_known = state.conflict(node).is_some() || state.was_replaced(node, boot);
        if is_known || planted::is(planted::Bug::CloneIsReboot) {
            return Ok(());
        }
        let last_report = self.last_report_at(node);
        let silent = now.saturating_sub(last_report.map_or(receiving_since, |at| at.max(receiving_since)));
        if silent >= silence {
            self.claims.remove(node);
            return wait_after_clone(node, boot, silence, state);
        }
        let claim = self.claims.entry(node.clone()).or_insert_with(|| (boot.clone(), now));
        if claim.0 != *boot {
            *claim = (boot.clone(), now);
        }
        if last_report.is_some_and(|at| at > claim.1) {
            let boots = vec![boot.clone(), registered.clone()];
            return Err(NotReplaced::TwoMachines(Refusal::TwoMachines { node: node.clone(), boots }));
        }
        Err(NotReplaced::Wait(format!(
            "boot {registered} of node {node} may still be running: it has been silent for {} s, and a new \
             boot is accepted as a reboot after {} s",
            silent.as_secs(),
            silence.as_secs()
        )))
    }
}
