//! Which pool this is, and which cluster may change it. The fence orders the leaders of one cluster; it cannot tell two
//! clusters or two pools apart.

use serde::{Deserialize, Serialize};
use types::{ClusterId, PoolId};

use crate::error::BackendError;

/// What to do about a pool of another cluster, if that cluster is gone.
pub const AFTER_A_LOSS: &str = "After the loss of the ledger, run `kubectl rds recover-ledger`, and in a new cluster `kubectl rds \
    recover-cluster`. `rds-csi ctl rebuild` takes a pool without volumes over";

/// What a pool stores about itself. A pool of 0.2.0 has neither ID until a cluster claims it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolIdentity {
    pub pool: Option<PoolId>,
    pub owner: Option<ClusterId>,
}

/// Who asks for a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claimant {
    pub cluster: ClusterId,
    /// The pool that its ledger knows.
    pub pool: Option<PoolId>,
}

/// Makes a cluster the owner of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// Nothing changes unless the pool still has this identity.
    pub found: PoolIdentity,
    pub cluster: ClusterId,
    /// For a pool that has no ID yet.
    pub new_pool: PoolId,
}

impl Claim {
    /// The pool's identity after the claim.
    pub fn result(&self) -> PoolIdentity {
        let pool = self.found.pool.as_ref().unwrap_or(&self.new_pool);
        PoolIdentity { pool: Some(pool.clone()), owner: Some(self.cluster.clone()) }
    }
}

impl PoolIdentity {
    /// Refuses a claimant of another cluster or another pool. A controller of 0.2.0 names no claimant.
    pub fn admit(&self, claimant: Option<&Claimant>) -> Result<(), BackendError> {
        let found = self.pool.as_ref().map_or("a pool without an ID".to_owned(), |id| format!("pool {id}"));
        if let Some(known) = claimant.and_then(|claimant| claimant.pool.as_ref())
            && self.pool.as_ref() != Some(known)
        {
            return Err(BackendError::foreign(format!(
                "the ledger's volumes are in pool {known}, but the server has {found}, so nothing is changed there; keep \
                 the claims, mount the right disk, and check the server's address. To continue with this pool, run \
                 `rds-csi ctl rebuild`"
            )));
        }
        match (&self.owner, claimant.map(|claimant| &claimant.cluster)) {
            (Some(owner), cluster) if Some(owner) != cluster && !planted::is(planted::Bug::OwnerIgnored) => {
                let asker = cluster.map_or("this cluster".to_owned(), |id| format!("this cluster, {id}"));
                Err(BackendError::foreign(format!(
                    "{found} belongs to cluster {owner}, not to {asker}, so nothing is changed there; check the server's \
                     address. {AFTER_A_LOSS}"
                )))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_is_admitted_and_only_to_its_own_pool() {
        let pool = |id: Option<&str>| id.map(|id| PoolId::parse(id).unwrap());
        let cluster = |id: &str| ClusterId::parse(id).unwrap();
        // The pool's ID and owner, the claimant's cluster and pool, and what the refusal names.
        for (id, owner, claimant, named) in [
            (None, None, None, &[][..]),
            (Some("p1"), None, Some(("c1", None)), &[]),
            (Some("p1"), Some("c1"), Some(("c1", None)), &[]),
            (Some("p1"), Some("c1"), Some(("c1", Some("p1"))), &[]),
            (Some("p1"), Some("c1"), Some(("c2", None)), &["p1", "c1", "c2"]),
            (Some("p1"), Some("c1"), Some(("c2", Some("p1"))), &["p1", "c1", "c2"]),
            (Some("p1"), Some("c1"), None, &["p1", "c1"]),
            (Some("p2"), None, Some(("c1", Some("p1"))), &["p1", "p2"]),
            (Some("p2"), Some("c1"), Some(("c1", Some("p1"))), &["p1", "p2"]),
            (None, None, Some(("c1", Some("p1"))), &["p1", "without an ID"]),
        ] {
            let identity = PoolIdentity { pool: pool(id), owner: owner.map(cluster) };
            let claimant = claimant.map(|(id, known)| Claimant { cluster: cluster(id), pool: pool(known) });
            let refusal = identity.admit(claimant.as_ref()).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), !named.is_empty(), "{identity:?}, {claimant:?}");
            assert!(named.iter().all(|name| refusal.as_ref().unwrap().contains(name)), "{refusal:?}");
        }
    }
}
