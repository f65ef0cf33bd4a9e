//! The detachment or deletion of something unknown succeeds, as CSI requires. A ledger that never had a volume may stand in
//! the place of a lost one, though, and Kubernetes would take its answer for a proof.

use backend::{Backend, BackendError};
use state_machine::{State, Subject};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;

impl ControllerService {
    /// Fails if the ledger never had a complete volume, unless it has the subject, or each appliance answers that it does not have the subject either.
    pub(super) async fn refuse_for_lost_ledger(
        &self,
        subject: Subject,
        deadline: Instant,
    ) -> Result<(), Status> {
        // A pending claim adds a volume to such a ledger, but no record.
        let may_be_lost = |ledger: &State| ledger.last_record() == 0 && !is_known(ledger, &subject);
        if !self.replica.read_local(may_be_lost) || !self.read(deadline, may_be_lost).await? {
            return Ok(());
        }
        for appliance in self.appliances.iter() {
            let late = |_| Err(BackendError::unavailable("no answer in time"));
            let found =
                tasks::timeout_at(deadline, has(appliance.backend(), &subject)).await.unwrap_or_else(late);
            if found.map_err(|error| appliance.status_of(error))? {
                return Err(Status::unavailable(appliance.about(format!(
                    "the pool has {subject}, but the ledger is empty; run `kubectl rds recover-ledger`, or for the Go driver's \
                     volumes `kubectl rds adopt` (docs/recover.md)"
                ))));
            }
        }
        Ok(())
    }
}

fn is_known(ledger: &State, subject: &Subject) -> bool {
    match subject {
        Subject::Volume(id) => ledger.volumes().contains_key(id),
        Subject::Snapshot(id) => ledger.snapshots().contains_key(id),
    }
}

async fn has(backend: &Backend, subject: &Subject) -> Result<bool, BackendError> {
    Ok(match subject {
        Subject::Volume(id) => backend.volumes.list().await?.iter().any(|disk| disk.volume == *id),
        Subject::Snapshot(id) => backend.snapshots().await?.iter().any(|stored| stored.id == *id),
    })
}
