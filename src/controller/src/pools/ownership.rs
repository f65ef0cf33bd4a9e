//! Whether this cluster may change the appliance's pool (`docs/design.md`, Identity).

use std::collections::BTreeSet;

use backend::{AFTER_A_LOSS, Backend, BackendError, Claim, Claimant, PoolIdentity};
use replica::Replica;
use state_machine::{ApplianceName, ClusterId, POOL_VERSION, PoolId, State, VolumeId, VolumePhase};

/// This cluster, as it presents itself to a pool.
#[derive(Debug, Clone)]
pub struct Member {
    pub cluster: ClusterId,
    /// The ledger's name for the pool.
    pub appliance: ApplianceName,
    /// For a pool that has no ID yet.
    pub new_pool: PoolId,
    /// The leader's term, with the ledger's epoch.
    pub term: u64,
}

/// How the cluster stands to a pool that it may change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// The ledger has to know this ID before the first change.
    Owner(PoolId),
    /// Only the fence protects the pool, for this reason.
    Unclaimed(String),
}

impl Member {
    pub(crate) fn of(replica: &Replica, appliance: &ApplianceName, term: u64) -> Result<Self, BackendError> {
        let unknown = || BackendError::Unavailable { reason: "this replica has no cluster yet".to_owned() };
        let cluster = replica.status().cluster_id.and_then(|id| ClusterId::parse(&id.to_string()).ok());
        Ok(Self {
            cluster: cluster.ok_or_else(unknown)?,
            appliance: appliance.clone(),
            new_pool: PoolId::parse(&tasks::random_id().to_string()).map_err(|_| unknown())?,
            term: replica.read_local(State::epoch).saturating_add(term),
        })
    }

    /// Checks the pool against the ledger, and claims it if it has no owner. From then on, the backend's changes name this
    /// cluster and its pool.
    pub async fn establish(&self, backend: &Backend, ledger: &State) -> Result<Standing, BackendError> {
        match self.find_standing(backend, ledger).await? {
            // Only its ID shows that a further pool is not one that the ledger has under another name.
            Standing::Unclaimed(why) if !self.appliance.is_default() && backend.ownership.is_some() => {
                Err(BackendError::foreign(format!(
                    "its pool cannot be claimed, so nothing is changed there: {why}"
                )))
            }
            standing @ (Standing::Owner(_) | Standing::Unclaimed(_)) => Ok(standing),
        }
    }

    async fn find_standing(&self, backend: &Backend, ledger: &State) -> Result<Standing, BackendError> {
        let claimant =
            |pool: Option<&PoolId>| Claimant { cluster: self.cluster.clone(), pool: pool.cloned() };
        let known = claimant(ledger.appliance(&self.appliance).pool.as_ref());
        if let Some(ownership) = &backend.ownership {
            ownership.act_for(known.clone());
        }
        let found = backend.identity().await?;
        if let Some(pool) = found.as_ref().and_then(|found| found.pool.as_ref()) {
            ledger
                .check_one_name(&self.appliance, pool)
                .map_err(|twice| BackendError::foreign(twice.to_string()))?;
        }
        found.clone().unwrap_or_default().admit(Some(&known))?;
        let Some(mut found) = found else {
            let reason = "rds-csi on the server is older than the controllers; upgrade it";
            return Ok(Standing::Unclaimed(reason.to_owned()));
        };
        if found.owner.is_none() {
            self.check_is_ours(backend, ledger).await?;
            // The pool would refuse the replicas that are not upgraded yet.
            if ledger.cluster_version() < POOL_VERSION {
                return Ok(Standing::Unclaimed("some replicas are not upgraded yet".to_owned()));
            }
            found = match backend.require_ownership()?.claim(&self.claim(found)).await {
                // A full pool still has to detach and delete.
                Err(error @ BackendError::Full { .. }) => return Ok(Standing::Unclaimed(error.to_string())),
                claimed => claimed?,
            };
        }
        let pool = self.owned_pool(found)?;
        backend.require_ownership()?.act_for(claimant(Some(&pool)));
        Ok(Standing::Owner(pool))
    }

    /// Makes this cluster the owner, whoever it was.
    pub(crate) async fn take_over(
        &self,
        backend: &Backend,
        found: PoolIdentity,
    ) -> Result<PoolId, BackendError> {
        if found.owner.as_ref() == Some(&self.cluster) {
            return self.owned_pool(found);
        }
        self.owned_pool(backend.require_ownership()?.claim(&self.claim(found)).await?)
    }

    fn claim(&self, found: PoolIdentity) -> Claim {
        Claim { found, cluster: self.cluster.clone(), new_pool: self.new_pool.clone() }
    }

    fn owned_pool(&self, found: PoolIdentity) -> Result<PoolId, BackendError> {
        found.admit(Some(&Claimant { cluster: self.cluster.clone(), pool: None }))?;
        let replaced =
            || BackendError::Unavailable { reason: "its pool changed during the claim".to_owned() };
        found.owner.and(found.pool).ok_or_else(replaced)
    }

    /// A pool without an owner may be in use by a cluster of an earlier release, or stand in for this ledger's own.
    async fn check_is_ours(&self, backend: &Backend, ledger: &State) -> Result<(), BackendError> {
        // Other appliances may have the volumes of several installations.
        if ledger.appliance(&self.appliance).has_cuts {
            let volumes = backend.volumes.list().await?.into_iter().map(|disk| disk.volume).collect();
            check_volumes(self, ledger, &volumes)?;
        }
        match backend.fencing.highest_term().await? {
            highest if highest > self.term => Err(BackendError::StaleTerm { highest }),
            _ => Ok(()),
        }
    }
}

/// Without IDs, a common volume shows that a ledger and a pool belong together.
fn check_volumes(
    Member { cluster, appliance, .. }: &Member,
    ledger: &State,
    in_pool: &BTreeSet<VolumeId>,
) -> Result<(), BackendError> {
    let made = ledger.volumes().on(appliance).filter(|volume| !volume.is_unstarted());
    let mut expected = None;
    for volume in made {
        if in_pool.contains(&volume.id) {
            return Ok(());
        }
        if matches!(
            volume.phase,
            VolumePhase::Ready | VolumePhase::Expanding { .. } | VolumePhase::Replacing { .. }
        ) {
            expected = Some(&volume.id);
        }
    }
    match (expected, in_pool.first()) {
        (Some(volume), _) => Err(BackendError::foreign(format!(
            "the pool has no owner and none of the volumes of this cluster, {cluster}, such as {volume}, so nothing \
             is changed there; keep the claims, and mount the right disk. To continue with this pool, run `rds-csi ctl rebuild`"
        ))),
        (None, Some(volume)) if ledger.last_record() == 0 => Err(BackendError::foreign(format!(
            "the pool has volumes of another cluster, such as {volume}, and this cluster, {cluster}, never had one, \
             so nothing is changed there; check the server's address. {AFTER_A_LOSS}"
        ))),
        (None, Some(volume)) if ledger.appliances().nth(1).is_some() => Err(BackendError::foreign(format!(
            "the pool has no owner, and volumes of another cluster, such as {volume}, so nothing is changed \
             there; check the server's address, or, if that cluster is gone, run `rds-csi ctl rebuild --pool {appliance}`"
        ))),
        (None, _) => Ok(()),
    }
}
