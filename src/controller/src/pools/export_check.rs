//! Reads a volume's export before its publish is proposed, on any replica, so that one log entry can grant it.
//!
//! This is only a shortcut. Without a quick answer, or with another one than expected, the leader confirms or repairs the
//! export after the publish is recorded, and reports what is wrong.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use backoff::Backoff;
use parking_lot::Mutex;
use replica::Replica;
use state_machine::{ApplianceName, Command, Generation, State, VolumeId};
use tasks::{Instant, TimedOut};

use crate::pools::Appliance;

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

/// The pools on which the leader confirms each export itself, whatever a proposer has seen.
#[derive(Default)]
pub(crate) struct DistrustedPools(Mutex<BTreeSet<ApplianceName>>);

impl DistrustedPools {
    pub(crate) fn set(&self, pools: BTreeSet<ApplianceName>) {
        *self.0.lock() = pools;
    }

    /// Removes the result of the proposer's check from a publish on such a pool.
    pub(crate) fn amend(&self, command: &mut Command, ledger: &State) {
        let Command::Publish { volume, exported: exported @ Some(_), .. } = command else { return };
        let pools = self.0.lock();
        let is_distrusted = match ledger.volume(volume) {
            Some(known) => pools.contains(&known.appliance),
            // A volume that the leader has not applied yet may be in any pool.
            None => !pools.is_empty(),
        };
        if is_distrusted {
            *exported = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use state_machine::{
        AccessMode, AccessType, AppliancePath, AttachmentMode, ByteSize, Entry, HostAddress, NodeId,
        Observed, VolumeName, VolumeParameters,
    };

    use super::*;

    #[test]
    fn a_seen_export_does_not_count_if_its_volume_may_be_in_a_distrusted_pool() {
        let name = VolumeName::parse("a-volume").unwrap();
        let id = VolumeId::for_name(&name);
        let path = AppliancePath::parse("/volumes").unwrap();
        let command = Command::CreateVolume {
            id: id.clone(),
            name,
            required: ByteSize::at_least(1).unwrap(),
            limit_bytes: None,
            parameters: VolumeParameters::with_defaults(path, HostAddress::parse("10.0.0.1").unwrap(), 4420),
            source: None,
            appliance: ApplianceName::default(),
            tenant: None,
        };
        let empty = State::default();
        let mut with_volume = State::default();
        with_volume.apply(Entry { at: empty.clock(), command });
        let mode = AttachmentMode {
            access_mode: AccessMode::MultiNodeMultiWriter,
            access_type: AccessType::Block,
            read_only: false,
        };
        let node = NodeId::parse("node").unwrap();
        let publish =
            |exported| Command::publish(id.clone(), node.clone(), mode, Observed::default(), exported);

        let seen = Some(Generation(1));
        let other = ApplianceName::parse("other").unwrap();
        for (ledger, pool, expected) in [
            (&with_volume, None, seen),
            (&with_volume, Some(other.clone()), seen),
            (&with_volume, Some(ApplianceName::default()), None),
            (&empty, None, seen),
            (&empty, Some(other), None),
        ] {
            let distrusted = DistrustedPools::default();
            distrusted.set(pool.iter().cloned().collect());
            let mut command = publish(seen);
            distrusted.amend(&mut command, ledger);
            assert_eq!(command, publish(expected), "{pool:?}");
        }
    }
}
