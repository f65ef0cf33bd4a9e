//! Restore and rebuild take the pool from its owner. Nothing else does.

use backend::{Claimant, PoolIdentity};
use state_machine::{Command, PoolId, State};
use tasks::Instant;
use tonic::Status;

use super::{Restorer, unreached};
use crate::pools::Appliance;
use crate::pools::ownership::Member;

impl Restorer {
    fn member(&self, on: &Appliance) -> Result<Member, Status> {
        Member::of(&self.leader.replica, &on.name, self.leader.replica.term())
            .map_err(|error| on.status_of(error))
    }

    pub(super) fn claimant(&self, on: &Appliance, state: &State) -> Result<Claimant, Status> {
        Ok(Claimant { cluster: self.member(on)?.cluster, pool: state.appliance(&on.name).pool })
    }

    async fn identity(&self, on: &Appliance) -> Result<Option<PoolIdentity>, Status> {
        on.backend().identity().await.map_err(|error| unreached(on, &error))
    }

    /// Why this cluster may not change the pool; `None` if the IDs allow it.
    pub(super) async fn other_identity(
        &self,
        on: &Appliance,
        state: &State,
    ) -> Result<Option<String>, Status> {
        let claimant = self.claimant(on, state)?;
        let found = self.identity(on).await?.unwrap_or_default();
        Ok(found.admit(Some(&claimant)).err().map(|error| error.to_string()))
    }

    /// Refuses a backup whose volumes are in another pool.
    pub(super) async fn check_pool_of(&self, on: &Appliance, backup: Option<&PoolId>) -> Result<(), Status> {
        let found = self.identity(on).await?.and_then(|identity| identity.pool);
        match backup.zip(found) {
            Some((of_backup, found)) if *of_backup != found => Err(Status::failed_precondition(on.about(format!(
                "the backup's volumes are in pool {of_backup}, but the server has pool {found}; mount the right disk, and \
                 check the server's address. To continue with this pool, use `rds-csi ctl rebuild`"
)))),
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses a pool that the ledger has under another name, while the ledger is not suspended yet.
    pub(super) async fn check_name_of(&self, on: &Appliance, state: &State) -> Result<(), Status> {
        let Some(pool) = self.identity(on).await?.and_then(|identity| identity.pool) else { return Ok(()) };
        state
            .check_one_name(&on.name, &pool)
            .map_err(|refusal| crate::csi_service::status::of_refusal(&refusal))
    }

    /// The ledger has to be suspended, and its epoch raised: the leader may change the pool as soon as this returns.
    pub(super) async fn take_pool(
        &self,
        on: &Appliance,
        state: &State,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(found) = self.identity(on).await? else { return Ok(()) };
        let (member, before) = (self.member(on)?, found.owner.clone());
        let pool = member.take_over(on.backend(), found).await.map_err(|error| on.status_of(error))?;
        if let Some(before) = before.filter(|before| *before != member.cluster) {
            tracing::warn!(appliance = %on.name, %pool, from = %before, "took the pool over from another cluster");
        }
        let (replaces, appliance) = (state.appliance(&on.name).pool, on.name.clone());
        self.propose(Command::RecordPool { pool, replaces, appliance }, deadline).await
    }
}
