//! Trims mounted file systems as often as their class says, so that deleted files free space on the appliance.
//!
//! The plugin keeps no state, so the times follow from the clock: each volume has a fixed moment in each interval. A restart
//! then causes no trims, and the volumes of a class are not trimmed at once.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use tasks::sleep;
use tokio::sync::watch;
use types::VolumeId;

use crate::fabric::Observed;
use crate::service::operations::Operations;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// A trim keeps the mount busy, so it takes the volume's lock, for this much of the file system at a time.
const PIECE_BYTES: u64 = 16 << 30;
/// The wait for another operation on the volume.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
const BUSY_ATTEMPTS: u32 = 10;

/// In seconds.
pub(crate) type Intervals = BTreeMap<VolumeId, NonZeroU32>;

/// Whether the volume's moment was after the start of `period`, and not after its end. Both are seconds since 1970.
fn is_due(volume: &VolumeId, interval: NonZeroU32, period: &Range<u64>) -> bool {
    let interval = u64::from(interval.get());
    let offset = BuildHasherDefault::<DefaultHasher>::default().hash_one(volume.as_str()) % interval;
    (period.start + offset) / interval < (period.end + offset) / interval
}

impl NodeVolumes {
    /// Trims what is due each time that the intervals are sent, until their sender is dropped.
    pub(crate) async fn trim_regularly(
        &self,
        operations: &Operations,
        mut intervals: watch::Receiver<Intervals>,
    ) {
        let now = || tasks::since_1970().as_secs();
        let mut period = 0..now();
        while intervals.changed().await.is_ok() {
            period = period.end..now();
            let mut due = intervals.borrow().clone();
            due.retain(|volume, interval| is_due(volume, *interval, &period));
            for volume in due.keys() {
                self.trim(operations, volume).await;
            }
        }
    }

    /// An operation logs its own failure, and the next interval has another trim.
    async fn trim(&self, operations: &Operations, volume: &VolumeId) {
        let (mut start, mut attempts) = (0, 0);
        while attempts < BUSY_ATTEMPTS {
            let (volumes, id, begun) = (self.clone(), volume.clone(), tasks::now());
            match operations.run("trim", volume, async move { volumes.trim_piece(&id, start).await }).await {
                Ok(Some(next)) => {
                    start = next;
                    // Leaves the lock to kubelet's calls for half of the time.
                    sleep(tasks::now() - begun).await;
                }
                Err(NodeError::Busy { .. }) => {
                    attempts += 1;
                    sleep(BUSY_PAUSE).await;
                }
                Ok(None) | Err(_) => return,
            }
        }
    }

    /// Returns the start of the next piece, if there is one. A block volume has no such mount, and is left alone.
    async fn trim_piece(&self, volume: &VolumeId, start: u64) -> Result<Option<u64>, NodeError> {
        let Observed::Known(device) = self.fabric.find(volume).await? else { return Ok(None) };
        let mut mounts = self.mounts.table().await?.into_iter();
        let Some(entry) =
            mounts.find(|entry| entry.device == device.id && !entry.is_part() && !entry.read_only)
        else {
            return Ok(None);
        };
        let end = start + PIECE_BYTES;
        self.mounts.trim(&entry, start..end).await?;
        Ok((end < device.size_bytes).then_some(end))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_volume_is_due_once_in_an_interval_and_not_all_at_once() {
        let (day, mut hours) = (NonZeroU32::new(86_400).unwrap(), BTreeSet::new());
        for index in 0..20 {
            let volume = VolumeId::parse(&format!("pvc-{index}")).unwrap();
            let due = Vec::from_iter(
                (0..48).filter(|hour| is_due(&volume, day, &(hour * 3_600..(hour + 1) * 3_600))),
            );
            assert_eq!(due, [due[0], due[0] + 24]);
            assert!(!is_due(&volume, day, &Range { start: 200_000, end: 0 }), "the clock was set back");
            hours.insert(due[0]);
        }
        assert!(hours.len() > 5, "{hours:?}");
    }
}
