//! The controller's part of `ctl drill leader`.

use std::time::{Duration, Instant};

use csi::status;
use proto::operator::v1;
use replica::{Replica, ReplicaStatus, Role};
use state_machine::Command;
use tonic::Status;

/// How long the voters may take to store a new entry, which proves that they run.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// What a shell reports for SIGKILL, which the first process of a container cannot send to itself.
const KILLED: i32 = 137;

pub(super) async fn probe(replica: &Replica, deadline: Instant) -> Result<v1::ProbeReply, Status> {
    replica.propose(Command::Tick, deadline).await.map_err(|error| status::no_quorum(&error.to_string()))?;
    Ok(v1::ProbeReply { term: replica.term() })
}

pub(super) async fn end_leadership(
    replica: &Replica,
    by: &Role,
    request: &v1::EndLeadershipRequest,
) -> Result<(), Status> {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let entry = replica.decide(Command::Tick, deadline).await;
    let entry =
        entry.map_err(|error| Status::failed_precondition(format!("a drill needs a quorum: {error}")))?;
    while let Err(reason) = check(&replica.status(), request.term, entry.index) {
        if Instant::now() >= deadline {
            return Err(Status::failed_precondition(reason));
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if request.kill {
        tracing::warn!(%by, term = request.term, "drill: exiting without a transfer of leadership");
        std::process::exit(KILLED);
    }
    tracing::warn!(%by, term = request.term, "drill: transferring leadership");
    replica.hand_over(HAND_OVER_TIMEOUT).await.map_err(Status::aborted)
}

/// A drill must leave a quorum, and a repeated request must not end the next leader too.
fn check(status: &ReplicaStatus, term: u64, index: u64) -> Result<(), String> {
    if super::present_leader(status) != Some(status.id) || status.term != term {
        return Err(format!("this replica is not the leader of term {term}; run the drill again"));
    }
    let mut voters = status.members.iter().filter(|member| member.voter);
    if voters.clone().count() < 3 {
        return Err("a drill needs at least three voters".to_owned());
    }
    match voters.find(|voter| voter.matched_index < Some(index)) {
        Some(voter) => {
            Err(format!("a drill needs all voters, and {} does not answer the leader", voter.name))
        }
        None => Ok(()),
    }
}
