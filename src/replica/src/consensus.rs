//! Calls to openraft that continue if their caller is dropped.

use openraft::alias::{AsyncRuntimeOf, WatchReceiverOf, WriteResponderOf};
use openraft::errors::Fatal;
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, RaftMetrics};
use storage::Proposal;
use tokio::sync::mpsc;

use crate::host::{ReplicaTypes, leader_of};

const QUEUED_WRITES: usize = 1_024;

/// An entry that may be appended in `term` only.
pub(crate) struct Write<C: ReplicaTypes> {
    pub(crate) term: u64,
    pub(crate) proposal: Proposal,
    pub(crate) responder: WriteResponderOf<C>,
}

pub(crate) type Raft<C> = openraft::Raft<C, <C as ReplicaTypes>::Machine>;
pub(crate) type Metrics<C> = RaftMetrics<C>;

/// Runs each call as a separate task.
///
/// When openraft has ended, the first caller waits for openraft's task on behalf of all later ones. If that
/// caller is dropped, because a deadline passed or a connection closed, the others panic in openraft or spin.
pub(crate) struct Consensus<C: ReplicaTypes> {
    /// Returns openraft's handle. rustdoc 1.100 panics at a generic struct that has the handle itself.
    raft: Box<dyn Fn() -> Raft<C> + Send + Sync>,
    /// Passed to openraft in this order, without waiting for their results. Closed when openraft has ended.
    pub(crate) writes: mpsc::Sender<Write<C>>,
}

impl<C: ReplicaTypes> Consensus<C> {
    pub(crate) fn new(raft: Raft<C>) -> Self {
        let ((writes, mut queue), writer) = (mpsc::channel(QUEUED_WRITES), raft.clone());
        drop(C::spawn(async move {
            while let Some(Write { term, proposal, responder }) = queue.recv().await
                && writer.write(proposal).with_leader(leader_of::<C>(term)).responder(responder).await.is_ok()
            {
            }
        }));
        Self { raft: Box::new(move || raft.clone()), writes }
    }

    pub(crate) fn metrics(&self) -> WatchReceiverOf<C, Metrics<C>> {
        (self.raft)().metrics()
    }

    pub(crate) async fn call<Answer, Refusal, Call>(
        &self,
        call: impl FnOnce(Raft<C>) -> Call,
    ) -> Result<Answer, Refusal>
    where
        Call: Future<Output = Result<Answer, Refusal>> + Send + 'static,
        Answer: Send + 'static,
        Refusal: From<Fatal<C>> + Send + 'static,
    {
        match C::spawn(call((self.raft)())).await {
            Ok(answer) => answer,
            Err(failed) if AsyncRuntimeOf::<C>::is_panic(&failed) => Err(Fatal::Panicked.into()),
            Err(_) => Err(Fatal::Stopped.into()),
        }
    }

    /// Whether the replica may start elections.
    pub(crate) fn allow_elections(&self, allowed: bool) {
        (self.raft)().runtime_config().elect(allowed);
    }

    /// Stops openraft; does nothing if it has ended.
    pub(crate) async fn shut_down(&self) -> Result<(), Fatal<C>> {
        self.call(|raft| async move { raft.shutdown().await.map_err(|_| Fatal::Panicked) }).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use crate::testing::opened;

    /// openraft panics in later callers if the first one that waits for its end is dropped.
    #[tokio::test]
    async fn later_calls_return_after_the_first_one_was_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let parts = opened(dir.path()).await;
        let mut first = Box::pin(parts.local.consensus.shut_down());
        let begun = poll_fn(|context| Poll::Ready(first.as_mut().poll(context))).await;
        assert!(begun.is_pending(), "it had ended at once: {begun:?}");
        drop(first);
        parts.local.wait_for_metrics(|seen| seen.running_state.is_err()).await;
        assert!(parts.disk.report().await.is_none(), "a report after the end");
        parts.local.consensus.shut_down().await.unwrap();
    }
}
