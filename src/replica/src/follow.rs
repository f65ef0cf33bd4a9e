//! Passes each change of Raft's state on to the parts of the replica.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use crate::consensus::Metrics;
use crate::error::Failure;
use crate::host::ReplicaTypes;
use crate::leader::{Leader, Leadership, leader, led_term};
use crate::membership::Members;
use crate::rollback::promises::{KnownPromises, Promise};

/// Follows Raft's state until the replica stops: begins and ends leader terms, and reports a failure of Raft.
pub(crate) async fn follow_raft<C: ReplicaTypes>(
    leadership: Arc<Leadership<C>>,
    members: Arc<Members<C>>,
    known_promises: Arc<KnownPromises>,
) {
    let local = &leadership.local;
    let mut metrics = local.consensus.metrics();
    loop {
        let (term, fatal) = {
            let seen = metrics.borrow_and_update();
            members.record(&seen);
            if let Some(promise) = acknowledged_by_leader(&seen) {
                known_promises.lock().record(local.id, promise);
            }
            leadership.set_leader(leader(&seen, local.id));
            (led_term(&seen), seen.running_state.clone().err())
        };
        match (fatal, term) {
            (Some(fatal), _) => {
                leadership.set_leader(Leader::Unknown);
                leadership.end_term();
                if !local.stopping.is_cancelled() {
                    local.fail(Failure::Raft(fatal.to_string()));
                }
                return;
            }
            (None, Some(term)) => leadership.begin_term(term),
            (None, None) => leadership.end_term(),
        }
        tokio::select! {
            biased;
            () = local.stopping.cancelled() => break,
            changed = metrics.changed() => if changed.is_err() { break },
        }
    }
    leadership.set_leader(Leader::Unknown);
    leadership.end_term();
    if !local.stopping.is_cancelled() {
        local.fail(Failure::Raft("openraft ended".to_owned()));
    }
}

/// The leader's own acknowledgement: the part of its log that is on its own disk.
fn acknowledged_by_leader<C: ReplicaTypes>(metrics: &Metrics<C>) -> Option<Promise> {
    let log = *metrics.replication.as_ref()?.get(&metrics.id)?;
    (metrics.state == ServerState::Leader).then_some(Promise { term: metrics.current_term, log })
}
