//! Reads a volume's export before its publish is proposed, on any replica, so that one log entry can grant it.
//!
//! This is only a shortcut. Without a quick answer, or with another one than expected, the leader confirms or repairs the
//! export after the publish is recorded, and reports what is wrong.

use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use backoff::Backoff;
use replica::Replica;
use state_machine::{Generation, State, VolumeId};
use tasks::{Instant, TimedOut};

use crate::appliances::Appliance;

const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Time between two reads of the fence.
const FENCE_INTERVAL: Duration = Duration::from_secs(30);
/// After a read that fails or shows no fence of this cluster.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), FENCE_INTERVAL);

pub(crate) struct ExportCheck {
    pub(crate) replica: Replica,
    pub(crate) appliance: Arc<Appliance>,
}

impl ExportCheck {
    /// Never returns. This also keeps a follower logged in, so that it can start at once when it becomes the leader.
    pub(crate) async fn watch_fence(self) {
        let mut retry = RETRY;
        loop {
            let fence = self.appliance.backend().fencing.highest_term().await;
            self.appliance.metrics.reached(!matches!(fence, Err(BackendError::Unavailable { .. })));
            self.appliance.fence.send_replace(fence.ok());
            if self.owns_fence() {
                retry.reset();
                tasks::sleep(FENCE_INTERVAL).await;
            } else {
                tasks::sleep(retry.pause()).await;
            }
        }
    }

    /// With a lower fence, the cluster from before a restore can still write; with a higher one, another cluster has taken over.
    fn owns_fence(&self) -> bool {
        let (epoch, term) = (self.replica.read_local(State::epoch), self.replica.term());
        self.appliance.fence.borrow().is_some_and(|fence| epoch < fence && fence - epoch <= term)
    }

    /// The generation of the volume whose export was seen during this call.
    pub(crate) async fn exported(&self, id: &VolumeId, deadline: Instant) -> Option<Generation> {
        // With lists of hosts, each attachment changes the export, which only the leader can do.
        if self.appliance.backend().restricts_hosts() || !self.owns_fence() {
            return None;
        }
        let (generation, disk) = self.replica.read_local(|state| {
            state.volume(id).filter(|volume| volume.appliance == self.appliance.name)?;
            self.appliance.reader.disk_to_check(state, id)
        })?;
        let limit = CHECK_TIMEOUT.min(tasks::until(deadline) / 2);
        // The query runs to its end: other callers share it, and it counts against the limit of SSH sessions.
        let runner = self.appliance.reader.clone();
        let answer = tasks::spawn(async move { runner.is_exported(&disk).await });
        match tasks::timeout(limit, answer).await {
            Ok(Ok(Err(BackendError::Unavailable { .. })) | Err(_)) | Err(TimedOut) => {
                // Later publishes do not wait for an appliance that is slow or down.
                self.appliance.fence.send_replace(None);
                None
            }
            Ok(Ok(answer)) => (answer == Ok(true)).then_some(generation),
        }
    }
}
