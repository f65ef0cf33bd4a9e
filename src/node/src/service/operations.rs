//! Operations on volumes: one at a time for each volume, each in a task of its own.
//!
//! An operation goes on when kubelet cancels its call: a mkfs that is killed halfway leaves content that
//! nothing formats again. Retries fail until it has ended. At shutdown no operation starts, and those that
//! exceed the limit are cancelled: none outlives the plugin.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use linux::under_way::UnderWay;
use tasks::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use types::{NodeId, VolumeId};

use crate::monitoring::metrics::Metrics;
use crate::service::outcome::NodeError;

#[derive(Debug)]
pub(crate) struct Operations {
    node: NodeId,
    running: UnderWay<VolumeId>,
    tasks: TaskTracker,
    cancel: CancellationToken,
    metrics: Metrics,
}

impl Operations {
    pub(crate) fn new(node: NodeId, metrics: Metrics) -> Self {
        let (running, tasks, cancel) = (UnderWay::default(), TaskTracker::new(), CancellationToken::new());
        Self { node, running, tasks, cancel, metrics }
    }

    /// Runs `work` as the only operation on `volume`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        operation: &'static str,
        volume: &VolumeId,
        work: impl Future<Output = Result<T, NodeError>> + Send + 'static,
    ) -> Result<T, NodeError> {
        if self.tasks.is_closed() {
            return Err(NodeError::Stopping);
        }
        let busy = || NodeError::Busy { volume: volume.clone() };
        let mark = self.running.begin(volume.clone()).ok_or_else(busy)?;
        let (metrics, node, volume_id) = (self.metrics.clone(), self.node.clone(), volume.clone());
        let cancel = self.cancel.clone();
        let task = tasks::spawn(self.tasks.track_future(async move {
            let _until_it_ends = mark;
            let begun = tasks::now();
            let result = tokio::select! {
                biased;
                result = work => result,
                () = cancel.cancelled() => Err(NodeError::Stopping),
            };
            let took = tasks::now() - begun;
            metrics.operation(operation, result.is_ok(), took);
            let duration_ms = took.as_secs_f64() * 1000.0;
            match &result {
                Ok(_) => tracing::info!(
                    operation, volume = %volume_id, %node, duration_ms,
                    "operation finished"
                ),
                Err(error) => {
                    tracing::warn!(
                        operation, volume = %volume_id, %node, duration_ms, %error,
                        "operation failed"
                    );
                }
            }
            result
        }));
        task.await.unwrap_or_else(|_| Err(NodeError::Interrupted { volume: volume.clone() }))
    }

    /// The volumes with a running operation.
    pub(crate) fn running(&self) -> BTreeSet<VolumeId> {
        self.running.all()
    }

    /// Returns when an operation has ended since the last call. For one waiter only.
    pub(crate) async fn ended(&self) {
        self.running.ended().await;
    }

    /// Refuses new operations, waits up to `limit` for the running ones, and then cancels them.
    pub(crate) async fn drain(&self, limit: Duration) {
        self.tasks.close();
        if timeout(limit, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                running = self.tasks.len(),
                "cancelling operations that exceed the shutdown limit; kubelet retries them"
            );
            self.cancel.cancel();
            self.tasks.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::Registry;
    use std::sync::Arc;
    use tokio::sync::oneshot;

    fn operations() -> Arc<Operations> {
        let metrics = Metrics::new(&Registry::new()).unwrap();
        Arc::new(Operations::new(NodeId::parse("node-a").unwrap(), metrics))
    }

    fn volume(text: &str) -> VolumeId {
        VolumeId::parse(text).unwrap()
    }

    #[tokio::test]
    async fn a_volume_has_one_operation_at_a_time() {
        let operations = operations();
        let (proceed, wait) = oneshot::channel::<()>();
        let a = volume("a");
        let first = operations.run("stage", &a, async move {
            wait.await.ok();
            Ok(1)
        });
        let others = async {
            let second = operations.run("stage", &volume("a"), async { Ok(2) }).await;
            std::assert_matches!(second, Err(NodeError::Busy { .. }));
            assert_eq!(operations.run("stage", &volume("b"), async { Ok(3) }).await.unwrap(), 3);
            proceed.send(()).unwrap();
        };
        let (first, ()) = tokio::join!(first, others);
        assert_eq!(first.unwrap(), 1);
        assert_eq!(operations.run("stage", &volume("a"), async { Ok(4) }).await.unwrap(), 4);
    }

    #[tokio::test]
    async fn an_operation_outlives_its_caller() {
        let operations = operations();
        let (proceed, wait) = oneshot::channel::<()>();
        let (done, is_done) = oneshot::channel::<()>();
        let a = volume("a");
        let call = operations.run("stage", &a, async move {
            wait.await.ok();
            done.send(()).ok();
            Ok(())
        });
        assert!(timeout(Duration::from_millis(20), call).await.is_err(), "the caller cancels the call");
        let second = operations.run("stage", &volume("a"), async { Ok(()) }).await;
        std::assert_matches!(second, Err(NodeError::Busy { .. }));
        proceed.send(()).unwrap();
        is_done.await.unwrap();
        operations.drain(Duration::from_secs(10)).await;
        let late = operations.run("stage", &volume("a"), async { Ok(()) }).await;
        std::assert_matches!(late, Err(NodeError::Stopping));
    }

    #[tokio::test]
    async fn a_shutdown_cancels_operations_that_exceed_its_limit() {
        let operations = operations();
        let (_never, wait) = oneshot::channel::<()>();
        let a = volume("a");
        let call = operations.run("stage", &a, async move { Ok(wait.await.ok()) });
        let both = async { tokio::join!(call, operations.drain(Duration::from_millis(20))) };
        let (result, ()) = timeout(Duration::from_secs(20), both).await.expect("the shutdown did not end");
        std::assert_matches!(result, Err(NodeError::Stopping));
        assert!(operations.tasks.is_empty());
    }

    #[tokio::test]
    async fn a_panic_releases_the_volume() {
        let operations = operations();
        let panicked: Result<(), _> =
            operations.run("stage", &volume("a"), async { panic!("expected in this test") }).await;
        std::assert_matches!(panicked, Err(NodeError::Interrupted { .. }));
        operations.run("stage", &volume("a"), async { Ok(()) }).await.unwrap();
    }
}
