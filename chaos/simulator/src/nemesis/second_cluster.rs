//! A second cluster with the same settings. It has no Raft: only a leader with an empty ledger, and a term above all of
//! the first cluster's, so that the fence would let it in.

use std::sync::Arc;

use backend::{Backend, BackendError};
use controller::Member;
use state_machine::{CLUSTER_VERSION, ClusterId, Command, Entry, PoolId, State};

use crate::network::Endpoint;
use crate::recorder::situations::Situation;
use crate::rng::SimRng;
use crate::runtime::{now_micros, sleep_ms};
use crate::world::{RunPhase, World};
use invariants::history::ForeignChange;

const TERM: u64 = 1_000_000;
const CLUSTER: &str = "second-cluster";
/// Pause between two attempts to begin its term, in ms.
const RETRY_MS: u64 = 2_000;
/// Clusters of release 0.2.0, which do not ask whose pool it is, of a thousand.
const RELEASED_PER_MILLE: u64 = 300;

impl World {
    /// Tries to begin a term on the server for `ms`.
    pub(crate) async fn run_second_cluster(self: &Arc<Self>, on: usize, ms: u64, rng: &mut SimRng) {
        let backend = self.log_in(Endpoint::SecondCluster, on);
        let (is_released, until) = (rng.per_mille(RELEASED_PER_MILLE), now_micros() + ms * 1_000);
        while now_micros() < until && self.phase() == RunPhase::Chaos {
            let begun =
                if is_released { backend.fencing.begin_term(TERM).await } else { begin(&backend).await };
            if matches!(begun, Err(BackendError::Foreign { .. })) {
                self.count(Situation::SecondClusterRefused);
            }
            let is_owner = self
                .record_in_pool(on, "identity.json")
                .is_some_and(|json| String::from_utf8_lossy(&json).contains(CLUSTER));
            if is_owner || self.term_in_pool(on) == Some(TERM) {
                let what = if is_owner { "claimed the pool" } else { "raised the fence" }.to_owned();
                self.records().history.foreign_changes.push(ForeignChange { at: now_micros(), what });
            }
            sleep_ms(RETRY_MS).await;
        }
    }
}

async fn begin(backend: &Backend) -> Result<(), BackendError> {
    let mut ledger = State::default();
    for command in [
        Command::SetClusterVersion { version: CLUSTER_VERSION },
        Command::SetApplianceCuts { enabled: true, appliance: Default::default() },
    ] {
        ledger.apply(Entry { at: ledger.clock(), command });
    }
    let member = Member {
        cluster: ClusterId::parse(CLUSTER).expect("the ID is valid"),
        new_pool: PoolId::parse("pool-of-second-cluster").expect("the ID is valid"),
        term: TERM,
        appliance: Default::default(),
    };
    member.establish(backend, &ledger).await?;
    backend.fencing.begin_term(TERM).await
}
