//! The controller's metrics. Those that the Go driver had keep its names and meanings (`docs/metrics.md`).
//!
//! Each replica has its own counters. Gauges of the ledger are computed at each scrape and exported only by
//! the leader, so that a sum over the replicas counts everything once.

mod appliance;
mod hotplug;
mod pair;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::{
    Encoder, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, TextEncoder,
};
use proto::operator::v1::Problem;
use state_machine::{ApplianceName, HostAddress, MigrationOutcome};

pub(crate) use appliance::ApplianceMetrics;
use appliance::Families;
pub(crate) use hotplug::HotplugMetrics;

const DURATION_BUCKETS_SECONDS: [f64; 12] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0];

/// Up to an hour, because migrations of large VMs take that long.
const MIGRATION_BUCKETS_SECONDS: [f64; 10] =
    [15.0, 30.0, 60.0, 90.0, 120.0, 180.0, 300.0, 600.0, 1_800.0, 3_600.0];

/// Clones share the metrics.
#[derive(Debug, Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    /// Held during a scrape, because it resets gauges before it sets them.
    scrape: Arc<Mutex<()>>,
    operations: IntCounterVec,
    operation_seconds: HistogramVec,
    attaches: IntCounterVec,
    detaches: IntCounterVec,
    conflicts: IntCounter,
    duplicate_nodes: IntCounter,
    attachment_seconds: HistogramVec,
    appliances: Arc<Families>,
    storage: IntGauge,
    ledger: IntGaugeVec,
    problems: IntGaugeVec,
    active_migrations: IntGauge,
    overdue_migrations: IntGauge,
    migrations: IntCounterVec,
    migration_seconds: Histogram,
    stale_cleared: IntCounter,
    reconciled: IntCounterVec,
    events: IntCounterVec,
    raft: IntGaugeVec,
    sessions_active: IntGauge,
    session_reports: IntCounter,
    session_cuts: IntCounterVec,
    dead_nodes: IntGaugeVec,
    recovery_blocked: IntGaugeVec,
    pub(crate) hotplug: HotplugMetrics,
    certificates: IntGaugeVec,
}

/// The values that are read at each scrape.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    pub(crate) is_leader: bool,
    pub(crate) term: u64,
    pub(crate) last_log_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) storage_bytes: u64,
    pub(crate) volumes: usize,
    pub(crate) snapshots: usize,
    pub(crate) attachments: usize,
    pub(crate) migrations: usize,
    pub(crate) overdue_migrations: usize,
    /// The appliance, the kind and the severity of each finding.
    pub(crate) findings: Vec<(ApplianceName, [&'static str; 2])>,
    pub(crate) problems: Vec<Problem>,
    /// Attachment pods whose deletion is denied.
    pub(crate) hotplug_held: usize,
    /// The age of the oldest of these holds.
    pub(crate) hotplug_longest_hold: Duration,
    /// When the certificates expire, in seconds since 1970, by role.
    pub(crate) certificates: Vec<(&'static str, i64)>,
    pub(crate) migrations_ended: Vec<(MigrationOutcome, u64)>,
}

impl Metrics {
    /// Registers all metrics. `has_names` gives those of an appliance its name as a label.
    pub(crate) fn new(has_names: bool) -> Result<Self, prometheus::Error> {
        let metrics = Self {
            registry: Registry::new(),
            scrape: Arc::default(),
            operations: counters("rds_csi_volume_operations_total", "CSI calls.", &["operation", "status"])?,
            operation_seconds: seconds("rds_csi_operation_duration_seconds", "Duration of CSI calls.")?,
            attaches: counters("rds_csi_attachment_attach_total", "Publishes.", &["status"])?,
            detaches: counters("rds_csi_attachment_detach_total", "Unpublishes.", &["status"])?,
            conflicts: IntCounter::new(
                "rds_csi_attachment_conflicts_total",
                "Publishes refused because other nodes have the volume.",
            )?,
            duplicate_nodes: IntCounter::new(
                "rds_csi_node_duplicates_total",
                "Registrations of a node whose name or host NQN is also used by another machine.",
            )?,
            attachment_seconds: seconds(
                "rds_csi_attachment_operation_duration_seconds",
                "Duration of publishes and unpublishes.",
            )?,
            appliances: Arc::new(Families::new(has_names)?),
            storage: IntGauge::new(
                "rds_csi_storage_bytes",
                "Disk space used by Raft's log, vote and snapshots on this replica.",
            )?,
            ledger: gauges("rds_csi_ledger_entries", "Entries in the ledger; on the leader only.", "kind")?,
            problems: IntGaugeVec::new(
                Opts::new("rds_csi_problems", "The problems that `ctl status` shows; on the leader only."),
                &["code", "severity", "subject"],
            )?,
            active_migrations: IntGauge::new(
                "rds_csi_migration_active_migrations",
                "Migrations that have not ended; on the leader only.",
            )?,
            overdue_migrations: IntGauge::new(
                "rds_csi_migration_overdue_migrations",
                "Migrations past their timeout that have not ended; on the leader only.",
            )?,
            migrations: counters(
                "rds_csi_migration_migrations_total",
                "Migrations that have ended since the ledger was created; on the leader only.",
                &["result"],
            )?,
            migration_seconds: Histogram::with_opts(
                HistogramOpts::new(
                    "rds_csi_migration_duration_seconds",
                    "Duration of migrations that ended under this leader.",
                )
                .buckets(MIGRATION_BUCKETS_SECONDS.to_vec()),
            )?,
            stale_cleared: IntCounter::new(
                "rds_csi_attachment_stale_cleared_total",
                "Attachments removed by this leader because their node is off.",
            )?,
            reconciled: counters(
                "rds_csi_attachment_reconcile_total",
                "Attachments that this leader removed without an unpublish, by reason.",
                &["action"],
            )?,
            events: counters("rds_csi_events_posted_total", "Events posted to Kubernetes.", &["reason"])?,
            raft: gauges(
                "rds_csi_raft",
                "State of this replica: leader (0 or 1), term, last log index and applied index.",
                "fact",
            )?,
            sessions_active: IntGauge::new(
                "rds_csi_sessions_active",
                "Node plugins with a session to this replica; on the leader only.",
            )?,
            session_reports: IntCounter::new(
                "rds_csi_session_reports_total",
                "Reports received from node plugins.",
            )?,
            session_cuts: counters(
                "rds_csi_session_cuts_total",
                "Disconnects: ordered from a node, held as the volume is in use, proven by a report, or unanswered.",
                &["status"],
            )?,
            dead_nodes: gauges(
                "rds_csi_dead_nodes",
                "Silent nodes, by the state of their recovery; on the leader only.",
                "state",
            )?,
            recovery_blocked: gauges(
                "rds_csi_recovery_blocked",
                "1 while no dead node could be recovered, for a reason that does not pass by itself; on the leader only.",
                "reason",
            )?,
            hotplug: HotplugMetrics::new()?,
            certificates: gauges(
                "rds_csi_certificate_expiry_timestamp_seconds",
                "When the certificates in use expire, in seconds since 1970.",
                "role",
            )?,
        };
        metrics.register()?;
        Ok(metrics)
    }

    fn register(&self) -> Result<(), prometheus::Error> {
        self.registry.register(Box::new(self.operations.clone()))?;
        self.registry.register(Box::new(self.operation_seconds.clone()))?;
        self.registry.register(Box::new(self.attaches.clone()))?;
        self.registry.register(Box::new(self.detaches.clone()))?;
        self.registry.register(Box::new(self.conflicts.clone()))?;
        self.registry.register(Box::new(self.duplicate_nodes.clone()))?;
        self.registry.register(Box::new(self.attachment_seconds.clone()))?;

        self.registry.register(Box::new(self.storage.clone()))?;
        self.registry.register(Box::new(self.problems.clone()))?;
        self.registry.register(Box::new(self.ledger.clone()))?;
        self.registry.register(Box::new(self.active_migrations.clone()))?;
        self.registry.register(Box::new(self.overdue_migrations.clone()))?;
        self.registry.register(Box::new(self.migrations.clone()))?;
        self.registry.register(Box::new(self.migration_seconds.clone()))?;
        self.registry.register(Box::new(self.stale_cleared.clone()))?;
        self.registry.register(Box::new(self.reconciled.clone()))?;
        self.registry.register(Box::new(self.events.clone()))?;
        self.registry.register(Box::new(self.raft.clone()))?;
        self.registry.register(Box::new(self.sessions_active.clone()))?;
        self.registry.register(Box::new(self.session_reports.clone()))?;
        self.registry.register(Box::new(self.session_cuts.clone()))?;

        self.registry.register(Box::new(self.certificates.clone()))?;

        self.registry.register(Box::new(self.dead_nodes.clone()))?;
        self.registry.register(Box::new(self.recovery_blocked.clone()))?;
        self.appliances.register(&self.registry)?;
        self.hotplug.register(&self.registry)
    }

    pub(crate) fn of_appliance(&self, name: &ApplianceName, address: &HostAddress) -> ApplianceMetrics {
        ApplianceMetrics::new(self.appliances.clone(), name.clone(), address.clone())
    }

    pub(crate) fn operation(&self, operation: &str, took: Duration, ok: bool) {
        self.operations.with_label_values(&[operation, status(ok)]).inc();
        self.operation_seconds.with_label_values(&[operation]).observe(took.as_secs_f64());
    }

    pub(crate) fn attach(&self, took: Duration, ok: bool, conflict: bool) {
        self.attaches.with_label_values(&[status(ok)]).inc();
        self.attachment_seconds.with_label_values(&["attach"]).observe(took.as_secs_f64());
        if conflict {
            self.conflicts.inc();
        }
    }

    pub(crate) fn duplicate_node(&self) {
        self.duplicate_nodes.inc();
    }

    pub(crate) fn detach(&self, took: Duration, ok: bool) {
        self.detaches.with_label_values(&[status(ok)]).inc();
        self.attachment_seconds.with_label_values(&["detach"]).observe(took.as_secs_f64());
    }

    pub(crate) fn migration_took(&self, took: Duration) {
        self.migration_seconds.observe(took.as_secs_f64());
    }

    /// It was decided which side of an overdue migration loses the volume.
    pub(crate) fn reaped(&self) {
        self.reconciled.with_label_values(&["reaped"]).inc();
    }

    /// An attachment was removed because its node is off.
    pub(crate) fn stale_cleared(&self) {
        self.stale_cleared.inc();
        self.reconciled.with_label_values(&["stale_cleared"]).inc();
    }

    pub(crate) fn event_posted(&self, reason: &str) {
        self.events.with_label_values(&[reason]).inc();
    }

    /// The numbers of nodes whose recovery is held back, is in progress, and waits for their return.
    pub(crate) fn dead_nodes(&self, counts: [usize; 3]) {
        for (state, count) in ["held_back", "recovering", "recovered"].into_iter().zip(counts) {
            self.dead_nodes.with_label_values(&[state]).set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    /// Returns the former value.
    pub(crate) fn set_recovery_blocked(&self, is_blocked: bool) -> bool {
        let gauge = self.recovery_blocked.with_label_values(&["unknown_host"]);
        let was_blocked = gauge.get() != 0;
        gauge.set(is_blocked.into());
        was_blocked
    }

    pub(crate) fn sessions_active(&self, count: usize) {
        self.sessions_active.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn session_report(&self) {
        self.session_reports.inc();
    }

    /// `status` is `ordered`, `held`, `proven` or `unanswered`.
    pub(crate) fn session_cut(&self, status: &str) {
        self.session_cuts.with_label_values(&[status]).inc();
    }

    /// All metrics in Prometheus' text format.
    pub(crate) fn text(&self, now: &Gauges) -> Result<Vec<u8>, prometheus::Error> {
        let _guard = self.scrape.lock();
        let facts = [
            ("leader", u64::from(now.is_leader)),
            ("term", now.term),
            ("last_log_index", now.last_log_index),
            ("applied_index", now.applied_index),
        ];
        for (fact, value) in facts {
            self.raft.with_label_values(&[fact]).set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        for (role, ends) in &now.certificates {
            self.certificates.with_label_values(&[role]).set(*ends);
        }
        self.storage.set(i64::try_from(now.storage_bytes).unwrap_or(i64::MAX));
        self.ledger.reset();
        self.problems.reset();
        self.appliances.findings.reset();
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        if now.is_leader {
            self.ledger.with_label_values(&["volumes"]).set(gauge(now.volumes));
            self.ledger.with_label_values(&["snapshots"]).set(gauge(now.snapshots));
            self.ledger.with_label_values(&["attachments"]).set(gauge(now.attachments));
            for Problem { code, severity, subject, .. } in &now.problems {
                self.problems.with_label_values(&[code, severity, subject]).inc();
            }
            for (name, labels) in &now.findings {
                self.appliances.findings.with_label_values(&self.appliances.labels(name, labels)).inc();
            }
        }
        self.active_migrations.set(if now.is_leader { gauge(now.migrations) } else { 0 });
        self.overdue_migrations.set(if now.is_leader { gauge(now.overdue_migrations) } else { 0 });
        let (held, longest) =
            if now.is_leader { (now.hotplug_held, now.hotplug_longest_hold) } else { Default::default() };
        self.hotplug.held(held, longest);
        self.migrations.reset();
        for (outcome, ended) in now.migrations_ended.iter().filter(|_| now.is_leader) {
            self.migrations.with_label_values(&[outcome.name()]).inc_by(*ended);
        }
        let mut text = Vec::new();
        TextEncoder::new().encode(&self.registry.gather(), &mut text)?;
        Ok(text)
    }
}

fn status(ok: bool) -> &'static str {
    if ok { "success" } else { "failure" }
}

fn counters(name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec, prometheus::Error> {
    IntCounterVec::new(Opts::new(name, help), labels)
}

fn gauges(name: &str, help: &str, label: &str) -> Result<IntGaugeVec, prometheus::Error> {
    IntGaugeVec::new(Opts::new(name, help), &[label])
}

fn seconds(name: &str, help: &str) -> Result<HistogramVec, prometheus::Error> {
    let buckets = DURATION_BUCKETS_SECONDS.to_vec();
    HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets), &["operation"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_exports_the_ledgers_gauges() {
        let metrics = Metrics::new(false).unwrap();
        let text = |is_leader| {
            let gauges = Gauges { is_leader, volumes: 3, migrations: 1, ..Gauges::default() };
            String::from_utf8(metrics.text(&gauges).unwrap()).unwrap()
        };
        assert!(text(true).contains("rds_csi_ledger_entries{kind=\"volumes\"} 3"));
        assert!(text(true).contains("rds_csi_migration_active_migrations 1"));
        assert!(!text(false).contains("rds_csi_ledger_entries{"));
        assert!(text(false).contains("rds_csi_migration_active_migrations 0"));
    }

    #[test]
    fn metrics_keep_the_go_drivers_names() {
        let metrics = Metrics::new(false).unwrap();
        metrics.operation("create_volume", Duration::from_millis(3), true);
        metrics.attach(Duration::from_millis(3), false, true);
        metrics
            .of_appliance(&ApplianceName::default(), &HostAddress::parse("127.0.0.1").unwrap())
            .reached(true);
        let ended = [MigrationOutcome::Success, MigrationOutcome::Failed, MigrationOutcome::Timeout];
        let gauges = Gauges {
            is_leader: true,
            migrations_ended: ended.map(|outcome| (outcome, 4)).to_vec(),
            overdue_migrations: 2,
            certificates: vec![("replica", 7), ("ca", 8)],
            ..Gauges::default()
        };
        metrics.migration_took(Duration::from_secs(20));
        metrics.reaped();
        metrics.stale_cleared();
        metrics.event_posted("VolumeAttached");
        let text = String::from_utf8(metrics.text(&gauges).unwrap()).unwrap();
        for line in [
            "rds_csi_migration_migrations_total{result=\"success\"} 4",
            "rds_csi_migration_migrations_total{result=\"failed\"} 4",
            "rds_csi_migration_migrations_total{result=\"timeout\"} 4",
            "rds_csi_migration_duration_seconds_bucket{le=\"15\"} 0",
            "rds_csi_migration_duration_seconds_bucket{le=\"30\"} 1",
            "rds_csi_migration_duration_seconds_bucket{le=\"600\"} 1",
            "rds_csi_migration_overdue_migrations 2",
            "rds_csi_attachment_reconcile_total{action=\"reaped\"} 1",
            "rds_csi_attachment_reconcile_total{action=\"stale_cleared\"} 1",
            "rds_csi_attachment_stale_cleared_total 1",
            "rds_csi_events_posted_total{reason=\"VolumeAttached\"} 1",
            "rds_csi_volume_operations_total{operation=\"create_volume\",status=\"success\"} 1",
            "rds_csi_attachment_attach_total{status=\"failure\"} 1",
            "rds_csi_attachment_conflicts_total 1",
            "rds_csi_certificate_expiry_timestamp_seconds{role=\"ca\"} 8",
            "rds_csi_rds_connection_state{address=\"127.0.0.1\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }
}
