//! Empties the trash of an appliance that runs no program of this driver, and so cannot do that itself.
//!
//! Each leader counts an entry's time down on its own steady clock, from what it finds at first. So a jump of the time of day
//! ends no entry, and one that became due while there was no leader can still be undeleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backend::{Claimant, TrashEntry};
use observer::{Answer, UnknownReason};
use replica::Replica;
use state_machine::{ClusterId, State, VolumeId};
use tasks::Instant;

use crate::kubernetes::observe::Observe;
use crate::leading::{Duty, Led};

/// Between two looks, while a class has asked for the trash or it has entries. More urgent work follows a failover.
const INTERVAL: Duration = Duration::from_secs(60);
/// A deletion may come between two looks at the ledger.
const IDLE_INTERVAL: Duration = Duration::from_secs(3_600);
/// The least time for which a leader keeps an entry that is overdue when it first sees it.
const OVERDUE_TIME: Duration = Duration::from_secs(3_600);

pub(crate) struct Expiry {
    pub(crate) replica: Replica,
    pub(crate) observer: Arc<dyn Observe>,
}

/// When each entry is due, by its ID and the time of its deletion.
#[derive(Default)]
struct Countdown(BTreeMap<(VolumeId, u64), Instant>);

impl Countdown {
    /// The entries that are over by both clocks.
    fn due(&mut self, entries: &[TrashEntry], now: Instant) -> Vec<VolumeId> {
        let (known, mut due) = (std::mem::take(&mut self.0), Vec::new());
        for entry in entries {
            let Some(left) = entry.left else { continue };
            let key = (entry.id.clone(), entry.deleted_at_ms);
            let at =
                known.get(&key).copied().unwrap_or(now + if left.is_zero() { OVERDUE_TIME } else { left });
            due.extend((left.is_zero() && at <= now).then(|| entry.id.clone()));
            self.0.insert(key, at);
        }
        due
    }
}

#[tonic::async_trait]
impl Duty<Led> for Expiry {
    async fn run(&self, led: Led) {
        let Some(trash) = led.runner.backend.trash.clone() else { return };
        let pool = &led.appliance.name;
        let is_asked_for = |ledger: &State| {
            ledger
                .volumes()
                .values()
                .any(|one| one.appliance == *pool && one.parameters.trash_seconds > Some(0))
        };
        let (mut countdown, mut next_look, mut was_asked_for) = (Countdown::default(), tasks::now(), false);
        loop {
            tasks::sleep(INTERVAL).await;
            let had_volumes = std::mem::replace(&mut was_asked_for, self.replica.read_local(is_asked_for));
            if !had_volumes && countdown.0.is_empty() && tasks::now() < next_look {
                continue;
            }
            next_look = tasks::now() + IDLE_INTERVAL;
            let Ok(entries) = trash.entries(None).await else { continue };
            for id in countdown.due(&entries, tasks::now()) {
                let Some(claimant) = self.claimant(&led, &id) else { continue };
                match trash.purge(claimant, &id, false).await {
                    Ok(()) => tracing::info!(%pool, entry = %id, "an entry of the trash has expired"),
                    Err(error) => {
                        tracing::warn!(%pool, entry = %id, %error, "cannot remove an expired entry of the trash")
                    }
                }
            }
        }
    }
}

impl Expiry {
    /// `None` while the entry has to stay: a restored ledger or a restored Kubernetes may still have its volume.
    fn claimant(&self, led: &Led, id: &VolumeId) -> Option<Claimant> {
        let in_kubernetes = self.observer.index_of(id).persistent_volume(id);
        if !matches!(in_kubernetes, Answer::Absent | Answer::Unknown(UnknownReason::NoKubernetes)) {
            return None;
        }
        let pool = self.replica.read_local(|ledger| {
            let is_unneeded = ledger.volume(id).is_none() && ledger.unfinished_import().is_none();
            ledger.appliance(&led.appliance.name).pool.filter(|_| is_unneeded)
        })?;
        let cluster = ClusterId::parse(&self.replica.status().cluster_id?.to_string()).ok()?;
        Some(Claimant { cluster, pool: Some(pool) })
    }
}

#[cfg(test)]
mod tests {
    use backend::EntryKind;

    use super::*;

    fn entry(deleted_at_ms: u64, left_minutes: Option<u64>) -> TrashEntry {
        TrashEntry {
            id: VolumeId::parse("pvc-1").unwrap(),
            kind: EntryKind::Volume,
            former: None,
            size_bytes: 1,
            data_bytes: 1,
            frees_bytes: None,
            deleted_at_ms,
            left: left_minutes.map(|minutes| Duration::from_secs(60 * minutes)),
            held_for: Duration::ZERO,
            early_removal: None,
            label: String::new(),
            details: String::new(),
        }
    }

    #[tokio::test]
    async fn an_entry_is_due_only_when_both_clocks_agree() {
        // Each look has its minute, the time of the deletion, what is left by the time of day, and whether the entry is due.
        type Look = (u64, u64, Option<u64>, bool);
        let cases: [(&str, &[Look]); 5] = [
            ("on time", &[(0, 1, Some(100), false), (99, 1, Some(1), false), (100, 1, Some(0), true)]),
            (
                "the clock jumps ahead",
                &[(0, 1, Some(100), false), (1, 1, Some(0), false), (100, 1, Some(0), true)],
            ),
            (
                "there was no leader",
                &[(0, 1, Some(0), false), (59, 1, Some(0), false), (60, 1, Some(0), true)],
            ),
            ("it is undeleted", &[(0, 1, Some(1), false), (500, 1, None, false)]),
            ("it is deleted again", &[(0, 1, Some(1), false), (500, 2, Some(0), false)]),
        ];
        for (case, looks) in cases {
            let (mut countdown, start) = (Countdown::default(), tasks::now());
            for &(minute, deleted_at_ms, left, is_due) in looks {
                let due =
                    countdown.due(&[entry(deleted_at_ms, left)], start + Duration::from_secs(60 * minute));
                assert_eq!(!due.is_empty(), is_due, "{case}, minute {minute}");
            }
        }
    }
}
