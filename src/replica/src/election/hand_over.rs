//! Transfer of leadership to a chosen follower, which takes milliseconds. After a crash the followers need an election.
//!
//! From the moment of the request on the leader accepts no more commands and sends no heartbeats. If the successor does not
//! take over, there is an election, as after a crash. So a transfer always ends while there is a quorum, and it is not begun
//! if no other voter answers.

use std::time::Duration;

use openraft::ServerState;
use proto::peer::v1::HandOverRequest;
use proto::peer::v1::peer_client::PeerClient;
use tasks::Instant;
use tls::Tls;

use crate::consensus::Metrics;
use crate::host::ReplicaTypes;
use crate::host::production::connect;
use crate::local::LocalReplica;
use crate::status;
use crate::transport::tls::TlsFiles;

/// How long another process waits for the transfer. The replica gives up a little earlier, to report the reason.
const ASK_TIMEOUT: Duration = Duration::from_millis(10_000);
const ANSWER_MARGIN: Duration = Duration::from_millis(500);
/// Pause between two searches for a voter that answers.
const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// Transfers leadership if this replica has it. An error, after `limit`, if it still has it.
pub(crate) async fn hand_over<C: ReplicaTypes>(
    local: &LocalReplica<C>,
    limit: Duration,
) -> Result<(), String> {
    let end = tasks::now() + limit;
    loop {
        let metrics = local.metrics();
        if !leads(&metrics) {
            return Ok(());
        }
        if metrics.membership_config.voter_ids().eq([local.id]) {
            return Err("this replica is the only voter: there is no successor".to_owned());
        }
        let members = status::members(&metrics, &local.settings.timing);
        if let Some(successor) = status::successor(local.id, &members) {
            tracing::info!(replica = local.id, successor, "transferring leadership");
            let transfer = local
                .consensus
                .call(move |raft| async move { raft.trigger().transfer_leader(successor).await });
            transfer.await.map_err(|_| "this replica has stopped".to_owned())?;
            return until_another_leads(local, end).await;
        }
        if tasks::now() + SEARCH_PAUSE >= end {
            return Err(format!(
                "this replica is the leader, and no other voter answered it within {} ms",
                limit.as_millis()
            ));
        }
        tasks::sleep(SEARCH_PAUSE).await;
    }
}

async fn until_another_leads<C: ReplicaTypes>(local: &LocalReplica<C>, end: Instant) -> Result<(), String> {
    let elsewhere = |metrics: &Metrics<C>| metrics.current_leader.is_some_and(|leader| leader != local.id);
    match tasks::timeout_at(end, local.wait_for_metrics(elsewhere)).await {
        Ok(_) => Ok(()),
        // It is not the leader any more: the election does not concern it.
        Err(_) if !leads(&local.metrics()) => Ok(()),
        Err(_) => Err("no other replica became leader in time".to_owned()),
    }
}

fn leads<C: ReplicaTypes>(metrics: &Metrics<C>) -> bool {
    metrics.state == ServerState::Leader
}

/// Asks the replica at `address` to transfer its leadership, with a replica's certificate. Succeeds if another replica leads
/// afterwards; otherwise returns the reason within 10 s.
pub async fn ask_to_hand_over(files: TlsFiles, address: &str) -> Result<(), String> {
    let tls = Tls::read(files.into()).map_err(|error| error.to_string())?;
    let channel = connect(&tls, address).map_err(|error| error.to_string())?;
    let timeout_ms = u64::try_from((ASK_TIMEOUT - ANSWER_MARGIN).as_millis()).unwrap_or(u64::MAX);
    let mut client = PeerClient::new(channel);
    match tasks::timeout(ASK_TIMEOUT, client.hand_over(HandOverRequest { timeout_ms })).await {
        Ok(Ok(reply)) => {
            let refused = reply.into_inner().refused;
            if refused.is_empty() { Ok(()) } else { Err(refused) }
        }
        Ok(Err(status)) => {
            let cause = std::error::Error::source(&status).map(ToString::to_string);
            Err(format!(
                "{address} does not answer: {}",
                cause.unwrap_or_else(|| status.message().to_owned())
            ))
        }
        Err(_) => Err(format!("{address} does not answer within {} ms", ASK_TIMEOUT.as_millis())),
    }
}
