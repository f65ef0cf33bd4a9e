//! The metrics of one appliance. They have the label `appliance` unless the default one is the only one.

use std::sync::Arc;
use std::time::Duration;

use backend::{Capacity, PairConfig, TrashTotals};
use parking_lot::Mutex;
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry,
};
use proto::operator::v1;
use state_machine::{ApplianceName, HostAddress};

use super::pair::{self, PairFamilies};
use super::{DURATION_BUCKETS_SECONDS, counters, status};

const POOL_KINDS: [&str; 4] = ["total", "free", "writable", "snapshots"];
const VERDICTS: [&str; 2] = ["kept", "removable"];

/// The series of all appliances.
#[derive(Debug)]
pub(super) struct Families {
    has_names: bool,
    reached: GaugeVec,
    connects: IntCounterVec,
    connect_seconds: Histogram,
    pool: IntGaugeVec,
    trash_volumes: IntGaugeVec,
    trash_bytes: IntGaugeVec,
    trash_held_bytes: IntGaugeVec,
    early_removals: IntCounterVec,
    pub(super) findings: IntGaugeVec,
    ledger_backups: IntCounterVec,
    orphans: IntGaugeVec,
    orphans_cleaned: IntCounter,
    pair: PairFamilies,
}

impl Families {
    pub(super) fn new(has_names: bool) -> Result<Self, prometheus::Error> {
        let labels = |own: &[&'static str]| with_first(has_names.then_some("appliance"), own);
        let gauges = |name, help, own| IntGaugeVec::new(Opts::new(name, help), &labels(own));
        Ok(Self {
            has_names,
            pair: PairFamilies::new(labels)?,
            reached: GaugeVec::new(
                Opts::new(
                    "rds_csi_rds_connection_state",
                    "1 if the server responded to the last command and its pool works, else 0.",
                ),
                &labels(&["address"]),
            )?,
            connects: counters(
                "rds_csi_rds_reconnect_total",
                "Attempts to connect to the server over SSH, including the first one.",
                &labels(&["status"]),
            )?,
            connect_seconds: Histogram::with_opts(
                HistogramOpts::new("rds_csi_rds_reconnect_duration_seconds", "Duration of these attempts.")
                    .buckets(DURATION_BUCKETS_SECONDS.to_vec()),
            )?,
            pool: gauges(
                "rds_csi_pool_bytes",
                "Space of a pool with thin volumes; on the leader only.",
                &["kind"],
            )?,
            trash_volumes: gauges(
                "rds_csi_trash_volumes",
                "Deleted volumes, snapshots and replaced data that a pool keeps; on the leader only.",
                &[],
            )?,
            trash_bytes: gauges(
                "rds_csi_trash_bytes",
                "Their data, each block once; on the leader only.",
                &[],
            )?,
            trash_held_bytes: gauges(
                "rds_csi_trash_held_bytes",
                "The part of that data which does not give way to requests; on the leader only.",
                &[],
            )?,
            early_removals: counters(
                "rds_csi_trash_early_removals_total",
                "Deleted volumes that had to make room, as the server counts them; on the leader only.",
                &labels(&[]),
            )?,
            findings: gauges(
                "rds_csi_appliance_findings",
                "Problems in the pool that the leader cannot repair; on the leader only.",
                &["kind", "severity"],
            )?,
            ledger_backups: counters(
                "rds_csi_ledger_backups_total",
                "Attempts of this leader to store a backup of the ledger in the pool.",
                &labels(&["status"]),
            )?,
            orphans: gauges(
                "rds_csi_orphans",
                "Orphaned volumes, files and snapshots in the pool at the last check; on the leader only.",
                &["verdict"],
            )?,
            orphans_cleaned: IntCounter::new(
                "rds_csi_orphans_cleaned_total",
                "Orphaned volumes and files in the pool that this leader removed.",
            )?,
        })
    }

    pub(super) fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        self.pair.register(registry)?;
        registry.register(Box::new(self.reached.clone()))?;
        registry.register(Box::new(self.connects.clone()))?;
        registry.register(Box::new(self.connect_seconds.clone()))?;
        registry.register(Box::new(self.pool.clone()))?;
        registry.register(Box::new(self.trash_volumes.clone()))?;
        registry.register(Box::new(self.trash_bytes.clone()))?;
        registry.register(Box::new(self.trash_held_bytes.clone()))?;
        registry.register(Box::new(self.early_removals.clone()))?;
        registry.register(Box::new(self.findings.clone()))?;
        registry.register(Box::new(self.ledger_backups.clone()))?;
        registry.register(Box::new(self.orphans.clone()))?;
        registry.register(Box::new(self.orphans_cleaned.clone()))
    }

    /// The values of a series' labels.
    pub(super) fn labels<'a>(&self, appliance: &'a ApplianceName, own: &[&'a str]) -> Vec<&'a str> {
        with_first(self.has_names.then_some(appliance.as_str()), own)
    }
}

fn with_first<'a>(first: Option<&'a str>, rest: &[&'a str]) -> Vec<&'a str> {
    first.into_iter().chain(rest.iter().copied()).collect()
}

/// Two facts, because a server whose disk hangs still answers some requests.
#[derive(Debug, Default)]
struct Contact {
    is_unreached: bool,
    is_failing: bool,
}

/// Clones share the metrics.
#[derive(Debug, Clone)]
pub(crate) struct ApplianceMetrics {
    all: Arc<Families>,
    name: ApplianceName,
    address: HostAddress,
    contact: Arc<Mutex<Contact>>,
}

impl ApplianceMetrics {
    pub(super) fn new(all: Arc<Families>, name: ApplianceName, address: HostAddress) -> Self {
        Self { all, name, address, contact: Arc::default() }
    }

    fn labels<'a>(&'a self, own: &'a str) -> Vec<&'a str> {
        self.all.labels(&self.name, &[own])
    }

    pub(crate) fn connect(&self, ok: bool, took: Duration) {
        self.all.connects.with_label_values(&self.labels(status(ok))).inc();
        self.all.connect_seconds.observe(took.as_secs_f64());
    }

    pub(crate) fn reached(&self, reached: bool) {
        self.update(|contact| contact.is_unreached = !reached);
    }

    /// Whether the pool was available at its last measurement.
    pub(crate) fn measured(&self, is_available: bool) {
        self.update(|contact| *contact = Contact { is_unreached: !is_available, is_failing: !is_available });
    }

    fn update(&self, change: impl FnOnce(&mut Contact)) {
        let mut contact = self.contact.lock();
        change(&mut contact);
        let gauge = self.all.reached.with_label_values(&self.labels(self.address.as_str()));
        gauge.set(f64::from(u8::from(!contact.is_unreached && !contact.is_failing)));
    }

    /// Whether the last attempt to reach the appliance failed.
    pub(crate) fn is_unreached(&self) -> bool {
        self.contact.lock().is_unreached
    }

    /// `None`: this replica does not know the pool's space.
    pub(crate) fn pool(&self, capacity: Option<Capacity>) {
        let bytes = capacity.map(|it| [it.total_bytes, it.free_bytes, it.writable_bytes, it.snapshot_bytes]);
        self.set(&self.all.pool, POOL_KINDS, bytes);
        self.trash(capacity.and_then(|it| it.trash));
    }

    fn trash(&self, totals: Option<TrashTotals>) {
        self.set_one(&self.all.trash_volumes, &[], totals.map(|it| it.volumes));
        self.set_one(&self.all.trash_bytes, &[], totals.map(|it| it.bytes));
        self.set_one(&self.all.trash_held_bytes, &[], totals.map(|it| it.held_bytes));
        let (family, labels) = (&self.all.early_removals, self.all.labels(&self.name, &[]));
        let Some(totals) = totals else { return drop(family.remove_label_values(&labels)) };
        let counter = family.with_label_values(&labels);
        // The server's service has restarted.
        if counter.get() > totals.early_removals {
            counter.reset();
        }
        counter.inc_by(totals.early_removals.saturating_sub(counter.get()));
    }

    pub(crate) fn ledger_backup(&self, ok: bool) {
        self.all.ledger_backups.with_label_values(&self.labels(status(ok))).inc();
    }

    /// `None`: this replica does not look for orphans.
    pub(crate) fn orphans(&self, kept_and_removable: Option<(usize, usize)>) {
        let counts = kept_and_removable.map(|(kept, removable)| [kept as u64, removable as u64]);
        self.set(&self.all.orphans, VERDICTS, counts);
    }

    pub(crate) fn orphan_cleaned(&self) {
        self.all.orphans_cleaned.inc();
    }

    /// `None`: this replica does not lead.
    pub(crate) fn pair(&self, config: &PairConfig, shown: Option<&v1::Pair>) {
        let families = &self.all.pair;
        self.set_one(&families.current_copies, &[], shown.map(|pair| pair.current_copies.into()));
        for (index, address) in config.servers.iter().map(HostAddress::as_str).enumerate() {
            let server = shown.and_then(|pair| pair.servers.get(index));
            self.set_one(&families.differing_bytes, &[address], server.map(|server| server.differing_bytes));
            for (index, state) in pair::STATES.into_iter().enumerate() {
                self.set_one(
                    &families.servers,
                    &[address, state],
                    server.map(|server| pair::states(server)[index].into()),
                );
            }
        }
    }

    /// Sets this appliance's series, or removes them.
    fn set<const N: usize>(&self, family: &IntGaugeVec, kinds: [&str; N], values: Option<[u64; N]>) {
        for (index, kind) in kinds.into_iter().enumerate() {
            self.set_one(family, &[kind], values.map(|values| values[index]));
        }
    }

    fn set_one(&self, family: &IntGaugeVec, own: &[&str], value: Option<u64>) {
        let labels = self.all.labels(&self.name, own);
        match value {
            Some(value) => family.with_label_values(&labels).set(i64::try_from(value).unwrap_or(i64::MAX)),
            // It fails only for a series that does not exist.
            None => drop(family.remove_label_values(&labels)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_answer_does_not_hide_a_failing_pool() {
        let (all, address) =
            (Arc::new(Families::new(false).unwrap()), HostAddress::parse("192.0.2.1").unwrap());
        let metrics = ApplianceMetrics::new(all.clone(), ApplianceName::default(), address);
        let is_up = || all.reached.with_label_values(&["192.0.2.1"]).get() > 0.0;
        metrics.measured(false);
        metrics.reached(true);
        assert!(!is_up());
        metrics.measured(true);
        assert!(is_up());
        metrics.reached(false);
        assert!(!is_up());
    }
}
