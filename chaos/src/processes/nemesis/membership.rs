//! A replica loses its data and joins again with a new ID, which replaces the old one.

use std::time::Duration;

use anyhow::Result;
use csi_client::with_timeout;
use proto::operator::v1::{ReplaceReplicaRequest, StatusReply};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use super::{FaultOutcome, Nemesis, POLL};
use invariants::history::Installed;

/// How long the replica may take to become a voter again.
const VOTER_LIMIT: Duration = Duration::from_secs(30);
/// Timeout of an operator's request to replace a replica.
const REPLACE_LIMIT: Duration = Duration::from_secs(5);

impl Nemesis {
    pub(super) async fn wipe_replica(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_controller() else { return Ok(self.skipped("a controller")) };
        let Some(before) = self.lab.watch.statuses().remove(&target) else {
            return Ok(self.skipped(&target));
        };
        let hit_leader = self.is_leader(&target);
        self.lab.kill(&target)?;
        self.lab.wipe(&target)?;
        let at = self.lab.recorder.now();
        if self.random.random_bool(0.5) {
            self.replace(before.responder_id).await?;
        }
        self.lab.ensure_running(&target)?;
        self.until_back(&target, |after| votes_with_new_id(&before, after)).await?;
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader, healed: true }])
    }

    /// Waits until a replica that lost data is a member again.
    pub(super) async fn until_back(&self, name: &str, is_back: impl Fn(&StatusReply) -> bool) -> Result<()> {
        let until = Instant::now() + VOTER_LIMIT;
        while !self.lab.watch.statuses().get(name).is_some_and(&is_back) {
            // It may exit once more when it detects the loss.
            self.lab.ensure_running(name)?;
            if Instant::now() >= until {
                let limit = VOTER_LIMIT.as_secs();
                self.lab
                    .recorder
                    .problem(format!("{name} lost its data and has not become a voter again in {limit} s"));
                break;
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Does the same as `ctl replicas replace`. A refusal is fine: the cluster may already have replaced the
    /// replica.
    async fn replace(&mut self, dead_replica_id: u64) -> Result<()> {
        let Some(leader) = self.lab.watch.leader_after(0, REPLACE_LIMIT).await else { return Ok(()) };
        let request = with_timeout(REPLACE_LIMIT, ReplaceReplicaRequest { dead_replica_id });
        if let Err(status) = self.lab.endpoints.operator(&leader.name)?.replace_replica(request).await {
            tracing::info!(dead_replica_id, %status, "the replica was not replaced");
        }
        Ok(())
    }
}

/// Whether the replica is a voter under a new ID, and its old ID was removed.
pub(super) fn votes_with_new_id(before: &StatusReply, after: &StatusReply) -> bool {
    let dead = after.replicas.iter().any(|one| one.id == before.responder_id);
    after.responder_id != before.responder_id && is_voter(after) && !dead
}

/// Whether the replica that reported this status is a voter.
pub(super) fn is_voter(status: &StatusReply) -> bool {
    status.replicas.iter().any(|one| one.id == status.responder_id && one.voter)
}
