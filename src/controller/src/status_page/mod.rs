//! The read-only status page, from this replica's own state, so that it works without a quorum.
//!
//! It has no login. It listens on a loopback address, which `kubectl port-forward` reaches with the user's permissions.

use std::net::IpAddr;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use replica::{Replica, ReplicaStatus};
use serde_json::{Value, json};
use state_machine::{AttachmentPhase, MigrationPhase, Refusal, State as Ledger, Volume};

use crate::metrics::Metrics;
use crate::operator::{members, not_ready_reason};
use crate::operator_messages::{all_migrations, findings, volume_message};

/// The most entries of each list.
const MAX_ROWS: usize = 200;
const POLICY: &str =
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; frame-ancestors 'none'";

pub(crate) fn router(replica: Replica, metrics: Metrics) -> Router {
    let file =
        |kind: &'static str, text: &'static str| get(async move || ([(header::CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("page.html")))
        .route("/page.css", file("text/css", include_str!("page.css")))
        .route("/page.js", file("text/javascript", include_str!("page.js")))
        .route("/status.json", get(status))
        .layer(middleware::from_fn(guard))
        .with_state((replica, metrics))
}

async fn guard(request: Request, next: Next) -> Response {
    if !request.headers().get(header::HOST).is_some_and(|host| is_address_or_localhost(host.as_bytes())) {
        return (StatusCode::FORBIDDEN, "open this page as localhost, or by an IP address\n").into_response();
    }
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, next.run(request).await).into_response()
}

/// A web site could point its own name at the forwarded port, and read the page in the operator's browser (DNS rebinding).
fn is_address_or_localhost(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok_and(|host| {
        host.host() == "localhost" || host.host().trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

async fn status(State((replica, metrics)): State<(Replica, Metrics)>) -> impl IntoResponse {
    let document =
        document(&replica.status(), &replica.read_local(Ledger::clone), metrics.is_appliance_unreached());
    ([(header::CONTENT_TYPE, "application/json")], document.to_string())
}

fn document(status: &ReplicaStatus, ledger: &Ledger, is_appliance_unreached: bool) -> Value {
    let leads = status.leader == Some(status.id);
    let mut shown: Vec<&Volume> = ledger.volumes().unsettled().take(MAX_ROWS).collect();
    let mut problems = Vec::from_iter(not_ready_reason(status));
    problems.extend(ledger.is_restoring().then(|| Refusal::Restoring.to_string()));
    let silent = status.members.iter().filter(|member| member.answering == Some(false));
    problems.extend(silent.map(|member| format!("{} does not answer the leader", member.name)));
    problems.extend(
        (leads && is_appliance_unreached).then(|| "the appliance does not answer the leader".to_owned()),
    );
    let found = findings(ledger).into_iter().take(MAX_ROWS);
    problems.extend(found.map(|found| format!("{} ({}): {}", found.subject, found.severity, found.message)));
    let doubled = ledger.nodes().keys().filter(|node| ledger.conflict(node).is_some());
    problems.extend(doubled.map(|node| format!("two machines have the name {node}")));
    problems.extend(shown.iter().flat_map(|volume| problems_of(volume)));
    let others = ledger.volumes().values().filter(|volume| !shown.iter().any(|first| first.id == volume.id));
    shown.extend(Vec::from_iter(others.take(MAX_ROWS - shown.len())));
    json!({
        "name": status.name,
        "term": status.term,
        "leads": leads,
        "problems": problems,
        "replicas": members(status),
        "volume_count": ledger.volumes().len(),
        "volumes": Vec::from_iter(shown.iter().map(|volume| volume_message(ledger, volume))),
        "migrations": Vec::from_iter(all_migrations(ledger).into_iter().take(MAX_ROWS)),
    })
}

fn problems_of(volume: &Volume) -> impl Iterator<Item = String> {
    let own = volume.problem.iter().map(|problem| problem.message.clone());
    let of_nodes = volume.attachments.iter().filter_map(|(node, attachment)| match &attachment.problem {
        Some(problem) => Some(format!("on {node}: {}", problem.message)),
        None => (attachment.phase == AttachmentPhase::Revoking)
            .then(|| format!("waits for proof that {node} is disconnected")),
    });
    let overdue = volume.migration.iter().filter(|migration| migration.phase != MigrationPhase::Active);
    let all = own.chain(of_nodes).chain(overdue.map(|_| "its migration is overdue".to_owned()));
    all.map(|problem| format!("{}: {problem}", volume.id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_dns_resolves_are_refused() {
        for host in ["localhost:9811", "127.0.0.1", "[::1]:80", "192.0.2.1:9811"] {
            assert!(is_address_or_localhost(host.as_bytes()), "{host}");
        }
        for host in ["", "example.org", "localhost.example.org:9811", "127.0.0.1.example.org"] {
            assert!(!is_address_or_localhost(host.as_bytes()), "{host}");
        }
    }
}
