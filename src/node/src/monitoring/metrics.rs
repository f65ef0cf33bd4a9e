//! The node plugin's metrics. Names from the Go driver keep their meaning.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::{
    CounterVec, Encoder, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};
use proto::node::v1::Claim;
use types::{IoLimit, IoLimits, VolumeId};

use crate::monitoring::volume_io::IoByVolume;

/// Buckets of all durations, in seconds: from reading a table to formatting a large volume.
const DURATION_BUCKETS_SECONDS: &[f64] =
    &[0.001, 0.005, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0];
const IO_LABELS: &[&str] = &["volume", "claim_namespace", "claim", "direction"];

#[derive(Debug, Clone)]
pub(crate) struct Metrics {
    registry: Registry,
    volume_operations: IntCounterVec,
    operation_duration: HistogramVec,
    mount_operations: IntCounterVec,
    connects: IntCounterVec,
    connect_duration: Histogram,
    connections: IntGauge,
    incomplete_zeroing: IntGauge,
    unenforced_limits: IntGauge,
    step_duration: HistogramVec,
    stale_mounts: IntCounter,
    stale_recoveries: IntCounterVec,
    findings: IntGaugeVec,
    session_connected: IntGauge,
    certificates: IntGaugeVec,
}

impl Metrics {
    /// Registers all metrics with `registry`.
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let counters =
            |name: &str, help: &str, labels: &[&str]| -> Result<IntCounterVec, prometheus::Error> {
                let metric = IntCounterVec::new(Opts::new(name, help), labels)?;
                registry.register(Box::new(metric.clone()))?;
                Ok(metric)
            };
        let volume_operations = counters(
            "rds_csi_volume_operations_total",
            "CSI operations on volumes, by operation and outcome.",
            &["operation", "status"],
        )?;
        let mount_operations = counters(
            "rds_csi_mount_operations_total",
            "Mounts, bind mounts, formats and unmounts, by operation and outcome.",
            &["operation", "status"],
        )?;
        let connects = counters(
            "rds_csi_nvme_connects_total",
            "New connections to volumes over the configured fabric, by outcome.",
            &["status"],
        )?;
        let buckets = || DURATION_BUCKETS_SECONDS.to_vec();
        let durations =
            |name: &str, help: &str, labels: &[&str]| -> Result<HistogramVec, prometheus::Error> {
                let metric = HistogramVec::new(HistogramOpts::new(name, help).buckets(buckets()), labels)?;
                registry.register(Box::new(metric.clone()))?;
                Ok(metric)
            };
        let operation_duration = durations(
            "rds_csi_operation_duration_seconds",
            "Time taken by CSI operations on volumes.",
            &["operation"],
        )?;
        let step_duration = durations(
            "rds_csi_node_step_duration_seconds",
            "Time taken by each step of staging and unstaging that was needed and succeeded.",
            &["step"],
        )?;
        let connect_duration = Histogram::with_opts(
            HistogramOpts::new(
                "rds_csi_nvme_connect_duration_seconds",
                "Time taken by new connections over the configured fabric.",
            )
            .buckets(buckets()),
        )?;
        registry.register(Box::new(connect_duration.clone()))?;
        let connections = IntGauge::new(
            "rds_csi_nvme_connections_active",
            "Volumes connected to this node over the configured fabric, counted at each scrape.",
        )?;
        registry.register(Box::new(connections.clone()))?;
        let incomplete_zeroing = IntGauge::new(
            "rds_csi_node_incomplete_zeroing_volumes",
            "Connected volumes on which a large request to write zeros succeeds but leaves old data.",
        )?;
        registry.register(Box::new(incomplete_zeroing.clone()))?;
        let unenforced_limits = IntGauge::new(
            "rds_csi_node_unenforced_limit_volumes",
            "Connected volumes whose I/O limits this node could not set at its last check.",
        )?;
        registry.register(Box::new(unenforced_limits.clone()))?;
        let stale_mounts = IntCounter::new(
            "rds_csi_stale_mounts_detected_total",
            "Mounts found whose device is gone, or whose file system has stopped after I/O errors.",
        )?;
        registry.register(Box::new(stale_mounts.clone()))?;
        let stale_recoveries = counters(
            "rds_csi_stale_recoveries_total",
            "Attempts to unmount stale mounts, by outcome.",
            &["status"],
        )?;
        let findings = IntGaugeVec::new(
            Opts::new("rds_csi_node_findings", "Inconsistencies on this node at the last check, by kind."),
            &["kind"],
        )?;
        registry.register(Box::new(findings.clone()))?;
        let session_connected = IntGauge::new(
            "rds_csi_node_session_connected",
            "1 while this node has a session with the leader of the controllers, else 0.",
        )?;
        registry.register(Box::new(session_connected.clone()))?;
        let certificates = IntGaugeVec::new(
            Opts::new(
                "rds_csi_certificate_expiry_timestamp_seconds",
                "When the certificates in use expire, in seconds since 1970.",
            ),
            &["role"],
        )?;
        registry.register(Box::new(certificates.clone()))?;
        let registry = registry.clone();
        Ok(Self {
            registry,
            volume_operations,
            operation_duration,
            mount_operations,
            connects,
            connect_duration,
            connections,
            incomplete_zeroing,
            unenforced_limits,
            step_duration,
            stale_mounts,
            stale_recoveries,
            findings,
            session_connected,
            certificates,
        })
    }

    pub(crate) fn operation(&self, operation: &str, succeeded: bool, took: Duration) {
        self.volume_operations.with_label_values(&[operation, status(succeeded)]).inc();
        self.operation_duration.with_label_values(&[operation]).observe(took.as_secs_f64());
    }

    pub(crate) fn mount_operation(&self, operation: &str, succeeded: bool) {
        self.mount_operations.with_label_values(&[operation, status(succeeded)]).inc();
    }

    pub(crate) fn connect(&self, succeeded: bool, took: Duration) {
        self.connects.with_label_values(&[status(succeeded)]).inc();
        self.connect_duration.observe(took.as_secs_f64());
    }

    pub(crate) fn connections(&self, count: usize) {
        self.connections.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn incomplete_zeroing(&self, volumes: usize) {
        self.incomplete_zeroing.set(i64::try_from(volumes).unwrap_or(i64::MAX));
    }

    pub(crate) fn unenforced_limits(&self, volumes: usize) {
        self.unenforced_limits.set(i64::try_from(volumes).unwrap_or(i64::MAX));
    }

    pub(crate) fn step(&self, step: &str, took: Duration) {
        self.step_duration.with_label_values(&[step]).observe(took.as_secs_f64());
    }

    pub(crate) fn stale_mount(&self) {
        self.stale_mounts.inc();
    }

    pub(crate) fn stale_recovery(&self, succeeded: bool) {
        self.stale_recoveries.with_label_values(&[status(succeeded)]).inc();
    }

    pub(crate) fn findings(&self, kind: &str, count: usize) {
        self.findings.with_label_values(&[kind]).set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn session_connected(&self, connected: bool) {
        self.session_connected.set(i64::from(connected));
    }

    /// When a certificate expires, in seconds since 1970.
    pub(crate) fn certificate_ends(&self, role: &str, ends: i64) {
        self.certificates.with_label_values(&[role]).set(ends);
    }

    /// All metrics in the Prometheus text format.
    pub(crate) fn render(&self) -> Result<String, prometheus::Error> {
        render(&self.registry)
    }
}

/// The kernel's counters, in a registry for one scrape: the series of a volume end when it is disconnected.
pub(crate) fn render_io(
    volumes: &IoByVolume,
    limits: &BTreeMap<VolumeId, IoLimits>,
    claims: &BTreeMap<VolumeId, Claim>,
) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let counters = |name: &str, help: &str| -> Result<CounterVec, prometheus::Error> {
        let metric = CounterVec::new(Opts::new(name, help), IO_LABELS)?;
        registry.register(Box::new(metric.clone()))?;
        Ok(metric)
    };
    let operations = counters("rds_csi_volume_io_operations_total", "Reads and writes of a volume.")?;
    let bytes = counters("rds_csi_volume_io_bytes_total", "Bytes read from and written to a volume.")?;
    let seconds =
        counters("rds_csi_volume_io_seconds_total", "The sum of the durations of reads and writes.")?;
    let gauges = |name: &str, help: &str| -> Result<GaugeVec, prometheus::Error> {
        let metric = GaugeVec::new(Opts::new(name, help), IO_LABELS)?;
        registry.register(Box::new(metric.clone()))?;
        Ok(metric)
    };
    let most_operations =
        gauges("rds_csi_volume_io_operations_limit", "The kernel's limit of operations a second.")?;
    let most_bytes = gauges("rds_csi_volume_io_bytes_limit", "The kernel's limit of bytes a second.")?;
    for (volume, io) in volumes {
        let Claim { namespace, name } = claims.get(volume).cloned().unwrap_or_default();
        for (limit, rate) in limits.get(volume).into_iter().flat_map(|limits| &limits.0) {
            let (gauge, direction) = match limit {
                IoLimit::ReadIops => (&most_operations, "read"),
                IoLimit::WriteIops => (&most_operations, "write"),
                IoLimit::ReadBytes => (&most_bytes, "read"),
                IoLimit::WriteBytes => (&most_bytes, "write"),
            };
            let labels = [volume.as_str(), &namespace, &name, direction];
            gauge.with_label_values(&labels).set(*rate as f64);
        }
        for (direction, counted) in [("read", io.read), ("write", io.written)] {
            let labels = [volume.as_str(), &namespace, &name, direction];
            operations.with_label_values(&labels).inc_by(counted.operations as f64);
            bytes.with_label_values(&labels).inc_by(counted.bytes as f64);
            seconds
                .with_label_values(&labels)
                .inc_by(Duration::from_millis(counted.duration_ms).as_secs_f64());
        }
    }
    render(&registry)
}

fn render(registry: &Registry) -> Result<String, prometheus::Error> {
    let mut text = Vec::new();
    TextEncoder::new().encode(&registry.gather(), &mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn status(succeeded: bool) -> &'static str {
    if succeeded { "success" } else { "failure" }
}
