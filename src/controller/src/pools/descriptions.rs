//! Keeps each volume's description in its pool current, so that a new cluster can give the volume its claim again.

use std::collections::BTreeMap;
use std::time::Duration;

use backend::{BackendError, Succession};
use observer::{Answer, Observer};
use replica::Replica;
use state_machine::{ApplianceName, State, VolumeDescription, VolumeId, VolumePhase};

use crate::leading::{Duty, Led};
use crate::restore::order::Hold;

/// Each round also shows the pool that its owner is alive.
const PAUSE: Duration = Duration::from_secs(5);
/// A round reads at most this many volumes, so that its cost does not grow with the pool. New volumes come first.
const READ_PER_ROUND: usize = 2_000;
const WRITTEN_PER_ROUND: usize = 100;
/// After this many rounds, the pool is read again: a file may be damaged, or the pool an older copy.
const ROUNDS_PER_READING: u32 = 720;

type Descriptions = BTreeMap<VolumeId, String>;

pub(crate) struct Describer {
    pub(crate) replica: Replica,
    pub(crate) observer: Observer,
    pub(crate) hold: Hold,
}

#[tonic::async_trait]
impl Duty<Led> for Describer {
    async fn run(&self, led: Led) {
        let Some(server) = led.runner.backend.succession.clone() else { return };
        let (pool, mut last_problem) = (&led.appliance.name, None);
        loop {
            let problem = self.keep_current(pool, &*server).await.err().map(|error| error.to_string());
            if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(%pool, problem, "cannot describe the volumes in their pool; a new cluster would not know their claims");
            }
            last_problem = problem;
            tasks::sleep(PAUSE).await;
        }
    }
}

impl Describer {
    async fn keep_current(&self, pool: &ApplianceName, server: &dyn Succession) -> Result<(), BackendError> {
        // First, as it fails at no cost while the pool refuses this cluster, or is full.
        server.describe(Descriptions::new()).await?;
        let (mut stored, mut position) = (server.descriptions().await?.0, 0);
        for _ in 0..ROUNDS_PER_READING {
            let ledger = self.replica.read_local(State::clone);
            // Kubernetes may still lack objects.
            let is_recovering = ledger.is_importing() || self.hold.order().is_some();
            let changed = if is_recovering {
                Descriptions::new()
            } else {
                stored.retain(|id, _| ledger.volume(id).is_some());
                self.changed(&ledger, pool, &stored, &mut position)
            };
            drop(ledger);
            server.describe(changed.clone()).await?;
            stored.extend(changed);
            tasks::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// `position` is where the last round has stopped among the described volumes.
    fn changed(
        &self,
        ledger: &State,
        pool: &ApplianceName,
        stored: &Descriptions,
        position: &mut usize,
    ) -> Descriptions {
        // The server would not keep the description of a volume that it does not have yet.
        let made =
            ledger.volumes().on(pool).filter(|volume| !matches!(volume.phase, VolumePhase::Creating { .. }));
        let (old, new): (Vec<_>, Vec<_>) = made.partition(|volume| stored.contains_key(&volume.id));
        let start = *position % old.len().max(1);
        let turn = old.iter().cycle().skip(start).take(old.len().min(READ_PER_ROUND));
        let (index, mut changed) = (self.observer.index(), Descriptions::new());
        for volume in new.iter().chain(turn) {
            if changed.len() == WRITTEN_PER_ROUND {
                break;
            }
            let before = stored.get(&volume.id);
            *position += usize::from(before.is_some());
            let text = next(index.description(&volume.id, &volume.parameters), before);
            changed.extend(text.map(|text| (volume.id.clone(), text)));
        }
        changed
    }
}

/// What has to be written, if anything.
fn next(seen: Answer<VolumeDescription>, stored: Option<&String>) -> Option<String> {
    let description = match seen {
        Answer::Known(description) => description,
        // The claim's name is worth most when somebody has deleted the PersistentVolume.
        Answer::Absent => VolumeDescription { is_bound: false, ..serde_json::from_str(stored?).ok()? },
        Answer::Unknown(_) => return None,
    };
    serde_json::to_string(&description).ok().filter(|text| Some(text) != stored)
}

#[cfg(test)]
mod tests {
    use observer::{Kind, UnknownReason};
    use state_machine::{AppliancePath, FormerClaim, HostAddress, TrashDetails, VolumeParameters};

    use super::*;

    #[test]
    fn a_description_keeps_its_claim_without_a_persistent_volume_and_stays_while_that_is_unknown() {
        let (path, address) =
            (AppliancePath::parse("/csi").unwrap(), HostAddress::parse("192.0.2.1").unwrap());
        let bound = VolumeDescription {
            parameters: VolumeParameters::with_defaults(path, address, 4420),
            claim: FormerClaim { name: "disk".to_owned(), ..FormerClaim::default() },
            is_bound: true,
            is_retained: false,
            details: TrashDetails::default(),
        };
        let stored = next(Answer::Known(bound.clone()), None).unwrap();
        assert_eq!(next(Answer::Known(bound.clone()), Some(&stored)), None);
        assert_eq!(next(Answer::Unknown(UnknownReason::NotListed(Kind::Claim)), Some(&stored)), None);
        let released: VolumeDescription =
            serde_json::from_str(&next(Answer::Absent, Some(&stored)).unwrap()).unwrap();
        assert_eq!(released, VolumeDescription { is_bound: false, ..bound });
        assert_eq!(next(Answer::Absent, None), None);
    }
}
