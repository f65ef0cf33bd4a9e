//! Serves `/metrics`, `/healthz` and `/readyz`.
//!
//! Liveness does not depend on the quorum, the appliance or the API server, because a restart would not
//! repair them. Readiness requires a leader with a quorum, because the replica cannot serve requests without
//! one. It also requires each appliance that has volumes, which stops the rollout of settings that lack one.

use std::path::{Path, PathBuf};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use observer::Webhook;
use replica::Replica;
use state_machine::{MigrationOutcome, MigrationPhase, Severity, State as Ledger};
use tls::Tls;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::health;
use crate::metrics::{Gauges, Metrics};
use crate::operator::messages::IMPORT;
use crate::operator::not_ready_reason;
use crate::operator::view::View;
use crate::pools::{Appliances, forecast, roster};

#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) replica: Replica,
    pub(crate) tls: Tls,
    pub(crate) metrics: Metrics,
    pub(crate) data_dir: PathBuf,
    pub(crate) appliances: Appliances,
    pub(crate) view: View,
    /// `None`: the hotplug webhook is off.
    pub(crate) webhook: Option<Webhook>,
}

impl Http {
    /// Serves at most `connections` at once, until `stop`.
    pub(crate) async fn serve(self, listener: TcpListener, connections: usize, stop: CancellationToken) {
        let router = Router::new()
            .route("/healthz", get(|| async { "ok\n" }))
            .route("/readyz", get(ready))
            .route("/metrics", get(metrics))
            .with_state(self);
        bounded_http::serve(listener, router, connections, stop).await;
    }
}

async fn ready(State(http): State<Http>) -> (StatusCode, String) {
    let status = http.replica.status();
    if let Some(name) =
        http.replica.read_local(|ledger| roster::missing(&http.appliances, ledger).next().cloned())
    {
        return (StatusCode::SERVICE_UNAVAILABLE, roster::describe_missing(&name) + "\n");
    }
    match status.present_leader() {
        Some(leader) => (StatusCode::OK, format!("ready; replica {leader} leads in term {}\n", status.term)),
        None => {
            let reason = not_ready_reason(&status).unwrap_or_else(|| "no leader is known yet".to_owned());
            (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
        }
    }
}

async fn metrics(State(http): State<Http>) -> Response {
    let status = http.replica.status();
    let expiry = http.tls.expiry();
    // If the holds are unknown, the webhook denies nothing, so there are none.
    let holds = http.webhook.and_then(|webhook| webhook.holds().ok()).unwrap_or_default();
    // A copy, so that writes do not wait for the scan.
    let snapshots = http.replica.read_local(|ledger| ledger.snapshots().clone());
    for one in http.appliances.iter() {
        let is_shown = one.backend().is_thin && one.leading.term().is_some();
        one.metrics.pool(one.monitor.capacity().filter(|_| is_shown));
    }
    let gauges = Gauges {
        snapshots: snapshots.values().map(|snapshot| snapshot.content.sizes.len()).sum(),
        // A leader without a quorum may already be replaced. Then both would export the ledger's gauges.
        is_leader: status.leads(),
        problems: health::problems(&http.view, &[]),
        term: status.term,
        last_log_index: status.last_log_index.unwrap_or(0),
        applied_index: status.applied_index.unwrap_or(0),
        certificates: expiry
            .own
            .map(|ends| ("replica", ends))
            .into_iter()
            .chain([("ca", expiry.ca)])
            .collect(),
        storage_bytes: bytes_under(&http.data_dir),
        hotplug_held: holds.len(),
        hotplug_longest_hold: holds
            .iter()
            .filter_map(|hold| hold.since.elapsed().ok())
            .max()
            .unwrap_or_default(),
        findings: http.replica.read_local(|ledger| {
            let of_settings = roster::mistakes(&http.appliances, &status, ledger).into_iter();
            let of_pools = ledger.appliances().flat_map(|(name, one)| {
                one.findings
                    .iter()
                    .map(|(topic, found)| (name.clone(), [topic.kind(), found.severity.name()]))
            });
            of_settings
                .map(|(name, found)| (name, [roster::SETTINGS, found.severity.name()]))
                .chain(of_pools)
                .chain(
                    http.appliances
                        .refused_snapshots()
                        .into_iter()
                        .map(|(name, _, found)| (name, [forecast::VM, found.severity.name()])),
                )
                .chain(ledger.is_importing().then(|| (Default::default(), [IMPORT, Severity::Error.name()])))
                .collect()
        }),
        ..http.replica.read_local(ledger_gauges)
    };
    match http.metrics.text(&gauges) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// The total size of the files under `directory`. Files that are deleted during the scan are skipped.
fn bytes_under(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { bytes_under(&entry.path()) } else { metadata.len() })
    });
    sizes.sum()
}

fn ledger_gauges(ledger: &Ledger) -> Gauges {
    let migrations = ledger.volumes().unsettled().filter_map(|volume| volume.migration.as_deref());
    Gauges {
        volumes: ledger.volumes().len(),
        attachments: ledger.volumes().attachment_count(),

        migrations: migrations.clone().count(),
        overdue_migrations: migrations.filter(|migration| migration.phase != MigrationPhase::Active).count(),
        migrations_ended: [MigrationOutcome::Success, MigrationOutcome::Failed, MigrationOutcome::Timeout]
            .map(|outcome| (outcome, ledger.migrations_ended(outcome)))
            .to_vec(),
        ..Gauges::default()
    }
}
