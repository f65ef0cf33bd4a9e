//! What the ledger's recoveries ask of Kubernetes. Nothing is remembered here, so the next leader goes on where this one ended.

use std::time::Duration;

use futures::future::join_all;
use state_machine::{Command, Generation, NodeId, State, Workload};

use super::{ANSWER_TIMEOUT, DeadNodes};

/// Between two passes while a cut is awaited.
const CUT_POLL: Duration = Duration::from_millis(100);
/// Between two passes otherwise, also after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Workloads that are released at the same time.
const CONCURRENT_RELEASES: usize = 16;

impl DeadNodes {
    /// Never returns.
    pub(super) async fn take_steps(&self, term: u64) {
        loop {
            let pause = self.pass(term).await;
            let _ = tasks::timeout(pause, self.decided.notified()).await;
        }
    }

    /// Returns the pause before the next one.
    async fn pass(&self, term: u64) -> Duration {
        let tainted = self.orchestrator.tainted_nodes();
        let is_idle =
            |ledger: &State| ledger.dead_nodes().recoveries.keys().all(|node| self.is_retired(ledger, node));
        if tainted.is_empty() && self.replica.read_local(is_idle) {
            return PAUSE;
        }
        // With a quorum: a deposed leader would remove its successor's taints.
        let Ok(ledger) = self.replica.read(tasks::now() + ANSWER_TIMEOUT, State::clone).await else {
            return PAUSE;
        };
        let mut pause = PAUSE;
        for (node, recovery) in
            ledger.dead_nodes().recoveries.iter().filter(|(node, _)| !self.is_retired(&ledger, node))
        {
            self.board.found_dead(node, recovery);
            let result = self.advance(term, &ledger, node, tainted.contains(node)).await;
            if result.is_ok() && !recovery.pending.is_empty() {
                pause = CUT_POLL;
            }
            if result.is_err() || !recovery.pending.is_empty() {
                self.board.delay(node, result.err());
            }
        }
        for node in tainted.iter().filter(|node| ledger.recovery(node).is_none()) {
            if let Err(error) = self.orchestrator.set_taint(node, false).await {
                tracing::warn!(%node, error, "cannot remove the taint of a node that has returned");
            }
        }
        pause
    }

    async fn advance(
        &self,
        term: u64,
        ledger: &State,
        node: &NodeId,
        is_tainted: bool,
    ) -> Result<(), String> {
        // Kubernetes takes the node for Ready much longer, and would schedule the new pods there.
        if !is_tainted {
            self.orchestrator.set_taint(node, true).await?;
        }
        let mut results = Vec::new();
        for some in ledger.cut_off_workloads(node).chunks(CONCURRENT_RELEASES) {
            let releases = Vec::from_iter(
                some.iter().map(|(generation, workload)| self.release(term, node, *generation, workload)),
            );
            results.extend(join_all(releases).await);
        }
        results.into_iter().collect()
    }

    async fn release(
        &self,
        term: u64,
        node: &NodeId,
        generation: Generation,
        workload: &Workload,
    ) -> Result<(), String> {
        self.orchestrator
            .release(node, workload)
            .await
            .inspect_err(|why| self.board.kept(node, workload, why))?;
        self.board.released(node, workload);
        self.propose(term, Command::WorkloadReleased { node: node.clone(), generation }).await
    }
}
