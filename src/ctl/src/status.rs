//! `ctl status`: asks all replicas at once, and combines the leader's reply with the state hash of each.

use std::time::Duration;

use commands::Failure;
use proto::operator::v1::{
    GetHealthRequest, Health, ListAppliancesRequest, Problem, StatusReply, StatusRequest,
};
use proto::status::{Answer, Report, Verdict};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::access::Access;
use super::{call, versions};

/// How long to wait for the others after the first reply.
const STRAGGLERS_TIMEOUT: Duration = Duration::from_millis(1_000);

fn verdict_of(health: &Health) -> Verdict {
    match &health.problems[..] {
        problems if problems.iter().any(Problem::is_error) => Verdict::Error,
        _ if !health.by_leader => Verdict::Unknown,
        [] => Verdict::Ok,
        _ => Verdict::Warning,
    }
}

/// For `--check`.
pub(super) fn check(verdict: Verdict) -> Result<(), Failure> {
    match verdict {
        Verdict::Ok | Verdict::Warning => Ok(()),
        Verdict::Error => Err(anyhow::anyhow!("the cluster has errors").into()),
        Verdict::Unknown => Err(Failure::Unavailable("the cluster's health is unknown".to_owned())),
    }
}

/// The appliances are a request of their own, so that a slow one does not make a replica look unreachable.
pub(super) async fn fetch_with_appliance(access: &Access, deadline: Duration) -> Result<Report, Failure> {
    let end = Instant::now() + deadline;
    let mut report = fetch(access, deadline).await?;
    let responder =
        report.answers.iter().position(|answer| answer.replica_id == Some(report.reply.responder_id));
    if let Some((_, channel)) = responder.and_then(|index| access.channels().nth(index)) {
        let mut client = call::client(channel, deadline);
        if let Ok(Ok(health)) = timeout_at(end, health(&mut client)).await {
            report.verdict = verdict_of(&health);
            report.problems = health.problems;
            report.appliances = health.appliances;
            report.recovery = health.recovery;
        }
    }
    report.incomplete_upgrade = versions::incomplete_upgrade(&report);
    Ok(report)
}

/// From a replica before 0.5.0, it has only the appliances.
async fn health(client: &mut call::Client) -> Result<Health, Status> {
    match client.get_health(GetHealthRequest {}).await {
        Err(status) if status.code() == Code::Unimplemented => {
            let reply = client.list_appliances(ListAppliancesRequest::default()).await?;
            Ok(Health { appliances: reply.into_inner().appliances, ..Health::default() })
        }
        answer => answer.map(tonic::Response::into_inner),
    }
}

pub(super) async fn fetch(access: &Access, deadline: Duration) -> Result<Report, Failure> {
    let mut requests = JoinSet::new();
    let mut addresses = Vec::new();
    for (index, (address, channel)) in access.channels().enumerate() {
        addresses.push(address.to_owned());
        let mut client = call::client(channel, deadline);
        requests.spawn(async move { (index, client.status(StatusRequest::default()).await) });
    }
    let timed_out = || Err(Status::deadline_exceeded("no reply before the deadline"));
    let mut results: Vec<Result<StatusReply, Status>> = addresses.iter().map(|_| timed_out()).collect();
    let mut end = Instant::now() + deadline;
    while let Ok(Some(Ok((index, reply)))) = timeout_at(end, requests.join_next()).await {
        if reply.is_ok() {
            end = end.min(Instant::now() + STRAGGLERS_TIMEOUT);
        }
        if let Some(result) = results.get_mut(index) {
            *result = reply.map(tonic::Response::into_inner);
        }
    }
    report(addresses.into_iter().zip(results).collect())
}

/// The leader's reply is preferred, because only the leader knows the state of all members.
fn report(results: Vec<(String, Result<StatusReply, Status>)>) -> Result<Report, Failure> {
    let replies = || results.iter().filter_map(|(_, result)| result.as_ref().ok());
    let by_leader = replies().find(|reply| reply.leader_id == Some(reply.responder_id));
    let Some(preferred) = by_leader.or_else(|| replies().next()) else {
        return Err(call::no_reply(results.iter().filter_map(|(address, result)| {
            result.as_ref().err().map(|status| (address.as_str(), status))
        })));
    };
    let answer = |(endpoint, result): &(String, Result<StatusReply, Status>)| {
        let reply = result.as_ref().ok();
        Answer {
            endpoint: endpoint.clone(),
            replica_id: reply.map(|reply| reply.responder_id),
            applied_index: reply.and_then(|reply| reply.applied_index),
            state_hash: reply.map(|reply| reply.state_hash.clone()),
            version: reply.map(|reply| reply.version.clone()),
            cluster_id: reply.map(|reply| reply.cluster_id.clone()).unwrap_or_default(),
            is_voter: reply.is_some_and(|reply| {
                reply.replicas.iter().any(|one| one.voter && one.id == reply.responder_id)
            }),
            recovery_order: reply.map(|reply| reply.recovery_order.clone()).unwrap_or_default(),
            started_with_order: reply.map(|reply| reply.started_with_order.clone()).unwrap_or_default(),
            error: result.as_ref().err().map(call::describe),
        }
    };
    Ok(Report {
        reply: preferred.clone(),
        answers: results.iter().map(answer).collect(),
        ..Report::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(responder_id: u64, leader_id: Option<u64>) -> Result<StatusReply, Status> {
        Ok(StatusReply {
            responder_id,
            leader_id,
            state_hash: format!("{responder_id:04x}"),
            ..Default::default()
        })
    }

    fn report_of(results: Vec<Result<StatusReply, Status>>) -> Result<Report, Failure> {
        report(
            results.into_iter().enumerate().map(|(n, result)| (format!("10.0.0.{n}:9810"), result)).collect(),
        )
    }

    #[test]
    fn the_leaders_reply_is_shown_with_each_replicas_state_hash() {
        let report =
            report_of(vec![reply(1, Some(2)), reply(2, Some(2)), Err(Status::unavailable("refused"))])
                .unwrap();
        assert_eq!(report.reply.responder_id, 2);
        let hashes: Vec<_> = report.answers.iter().map(|answer| answer.state_hash.as_deref()).collect();
        assert_eq!(hashes, [Some("0001"), Some("0002"), None]);
        assert_eq!(report.answers[2].error.as_deref(), Some("UNAVAILABLE: refused"));
        let json = serde_json::to_value(&report).unwrap();
        assert_eq!(
            (json["leader_id"].as_u64(), json["answers"][1]["replica_id"].as_u64()),
            (Some(2), Some(2))
        );
    }

    #[test]
    fn without_a_leader_any_reply_is_shown_and_none_is_an_error() {
        let unavailable = || Err(Status::unavailable("x"));
        assert_eq!(report_of(vec![unavailable(), reply(3, None)]).unwrap().reply.responder_id, 3);
        let no_reply = report_of(vec![unavailable(), Err(Status::cancelled("y"))]);
        assert_eq!(no_reply.unwrap_err().exit_status(), 3);
        assert_eq!(report_of(vec![Err(Status::permission_denied("x"))]).unwrap_err().exit_status(), 1);
    }
}
