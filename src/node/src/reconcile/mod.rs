//! Finds and repairs inconsistencies between this node and the ledger, at start and then regularly. They
//! result from a killed plugin, a reboot, a lost path, or an operation that kubelet did not repeat.
//!
//! There is no state file. [`facts`] reads the kernel's connections and mounts and kubelet's directory, the
//! controllers describe the volumes as in the ledger, and [`plan`] compares them. A few findings are repaired
//! ([`repair`]), under the volume's operation lock and after the facts and the ledger are checked again. The
//! others are only logged ([`reports`]). A failed read or a missing answer is unknown, and changes nothing.
//!
//! | Finding | Action |
//! |---|---|
//! | a connection that the ledger does not know, or whose name is not a volume ID | reported, never changed |
//! | connected, not attached here or being revoked, not in use | disconnected and reported to the controllers |
//! | the same, but mounted, published or held | reported; stays connected while in use |
//! | connected and attached | none: kubelet may be about to stage it, and a block volume has no mount |
//! | the same without a device, for at least [`WITHOUT_DEVICE_MS`] | reported; the kernel keeps reconnecting |
//! | a staging mount whose device is gone, and no other mount of it | unmounted, unless it is busy |
//! | the same with other mounts; a pod's mount whose device is gone | reported: its pods must be restarted |
//! | another device is mounted at one of our paths | reported |
//! | a pod's device node whose device is gone | reported |
//! | a pod's device node that opens another device | removed: writes would go to that device |
//! | links to block targets of a volume that is neither connected nor attached | removed |
//!
//! One task runs this from the registration of the node until the plugin stops. Each repair is an ordinary
//! operation on the volume, so the plugin waits for it when it stops.

mod facts;
mod kubelet;
mod plan;
mod repair;
mod reports;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tasks::timeout;
use tokio::sync::watch;

use crate::mounts::trim::Intervals;
use crate::service::operations::Operations;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;
pub(crate) use facts::VolumeUses;
use facts::{NodeFacts, Observer};
pub use kubelet::KubeletPaths;
pub(crate) use kubelet::read as read_kubelet_paths;
use plan::{Finding, plan};
pub(crate) use repair::DisconnectOutcome;
use repair::Outcome;
use reports::Reports;

/// How long a connection must be without a device to be reported, in ms. A restarted appliance is back by
/// then.
pub(crate) const WITHOUT_DEVICE_MS: u64 = 60_000;
/// Pause after a failed check, in ms.
const RETRY_MS: u64 = 10_000;
/// Timeout for the controllers to describe all volumes, in ms.
const DESCRIBE_LIMIT_MS: u64 = 20_000;

pub(crate) struct Reconciler {
    volumes: NodeVolumes,
    operations: Arc<Operations>,
    kubelet_directory: PathBuf,
    interval: Duration,
    /// They come with the description of the volumes, so trims need no requests of their own.
    trim_intervals: watch::Sender<Intervals>,
}

impl Reconciler {
    pub(crate) fn new(
        volumes: NodeVolumes,
        operations: Arc<Operations>,
        kubelet_directory: PathBuf,
        interval: Duration,
    ) -> Self {
        Self { volumes, operations, kubelet_directory, interval, trim_intervals: watch::Sender::default() }
    }

    /// Never returns.
    pub(crate) async fn run(self) {
        let mut reports = Reports::new(self.volumes.identity.node.clone(), self.volumes.metrics.clone());
        let mut observer = Observer::new(self.volumes.clone(), self.kubelet_directory.clone());
        let work = async {
            self.volumes.gateway.wait_until_registered().await;
            loop {
                let needs_retry = self.check(&mut observer, &mut reports).await.unwrap_or_else(|error| {
                    reports.check_failed(error.to_string());
                    true
                });
                let pause = if needs_retry {
                    self.interval.min(Duration::from_millis(RETRY_MS))
                } else {
                    self.interval
                };
                timeout(pause, self.volumes.limits_outdated.notified()).await.ok();
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            () = self.volumes.trim_regularly(&self.operations, self.trim_intervals.subscribe()) => {}
        }
    }

    /// Reads the node before the ledger: a volume that was connected by then had its permission before, so
    /// the ledger shows it. Returns whether the check should be repeated soon.
    async fn check(&self, observer: &mut Observer, reports: &mut Reports) -> Result<bool, NodeError> {
        let facts: NodeFacts = observer.observe().await?;
        let asked: Vec<_> = facts.volumes().into_iter().collect();
        let until = tasks::now() + Duration::from_millis(DESCRIBE_LIMIT_MS);
        let ledger = self.volumes.gateway.describe(&asked, until).await?;
        self.trim_intervals.send_replace(ledger.trim_intervals.clone());
        self.repair_all(plan(&facts, &ledger), reports).await;
        self.volumes.correct_limits(&self.operations, &ledger.io_limits).await
    }

    async fn repair_all(&self, findings: Vec<Finding>, reports: &mut Reports) {
        reports.found(&findings);
        for finding in &findings {
            match self.repair(finding).await {
                None => {}
                Some(Ok(Outcome::Repaired)) => reports.repaired(finding),
                Some(Ok(Outcome::NotRepaired(reason))) => reports.not_repaired(finding, reason),
                Some(Err(error)) => reports.not_repaired(finding, error.to_string()),
            }
        }
    }
}
