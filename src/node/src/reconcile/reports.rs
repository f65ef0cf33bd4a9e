//! Logs each finding once: when it appears, when a repair fails, and when it is resolved. Also counts them.

use types::NodeId;

use super::plan::Finding;
use crate::monitoring::metrics::Metrics;

pub(super) struct Reports {
    node: NodeId,
    metrics: Metrics,
    open: Vec<Report>,
    /// Why the last check failed.
    check_error: Option<String>,
}

struct Report {
    finding: Finding,
    /// Why the last repair failed.
    repair_error: Option<String>,
}

impl Reports {
    pub(super) fn new(node: NodeId, metrics: Metrics) -> Self {
        let reports = Self { node, metrics, open: Vec::new(), check_error: None };
        reports.count();
        reports
    }

    /// Replaces the list of findings.
    pub(super) fn found(&mut self, findings: &[Finding]) {
        let node = &self.node;
        if self.check_error.take().is_some() {
            tracing::info!(%node, "checking for inconsistencies works again");
        }
        self.open.retain(|report| {
            let remains = findings.iter().any(|finding| finding.is_about_the_same(&report.finding));
            if !remains {
                let finding = &report.finding;
                tracing::info!(%node, kind = finding.kind(), %finding, "inconsistency resolved");
            }
            remains
        });
        for finding in findings {
            let known = self.open.iter_mut().find(|report| report.finding.is_about_the_same(finding));
            if known.as_ref().is_some_and(|report| report.finding == *finding) {
                continue;
            }
            tracing::warn!(%node, kind = finding.kind(), %finding, "inconsistency found");
            let report = Report { finding: finding.clone(), repair_error: None };
            match known {
                Some(known) => *known = report,
                None => {
                    if finding.is_stale_mount() {
                        self.metrics.stale_mount();
                    }
                    self.open.push(report);
                }
            }
        }
        self.count();
    }

    pub(super) fn repaired(&mut self, finding: &Finding) {
        tracing::info!(node = %self.node, kind = finding.kind(), %finding, "inconsistency repaired");
        self.open.retain(|report| report.finding != *finding);
        self.count();
    }

    pub(super) fn not_repaired(&mut self, finding: &Finding, reason: String) {
        let Some(report) = self.open.iter_mut().find(|report| report.finding == *finding) else { return };
        if report.repair_error.as_ref() != Some(&reason) {
            let node = &self.node;
            tracing::warn!(%node, kind = finding.kind(), %finding, reason, "inconsistency not repaired");
            report.repair_error = Some(reason);
        }
    }

    /// The check failed. The known findings stay.
    pub(super) fn check_failed(&mut self, reason: String) {
        if self.check_error.as_ref() != Some(&reason) {
            tracing::warn!(node = %self.node, reason, "cannot check for inconsistencies");
            self.check_error = Some(reason);
        }
        self.count();
    }

    fn count(&self) {
        for kind in Finding::KINDS {
            let count = self.open.iter().filter(|report| report.finding.kind() == kind).count();
            self.metrics.findings(kind, count);
        }
        self.metrics.findings("unseen", usize::from(self.check_error.is_some()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::Registry;

    fn foreign(name: &str) -> Finding {
        Finding::ForeignConnection { name: name.to_owned() }
    }

    #[test]
    fn open_findings_are_counted() {
        let metrics = Metrics::new(&Registry::new()).unwrap();
        let mut reports = Reports::new(NodeId::parse("node-a").unwrap(), metrics.clone());
        let count = |kind: &str| {
            let line = format!("rds_csi_node_findings{{kind=\"{kind}\"}} ");
            let text = metrics.render().unwrap();
            text.lines().find_map(|found| found.strip_prefix(&line)).unwrap().to_owned()
        };
        reports.found(&[foreign("a"), foreign("b")]);
        assert_eq!(count("foreign_connection"), "2");
        reports.check_failed("no answer".to_owned());
        assert_eq!((count("foreign_connection").as_str(), count("unseen").as_str()), ("2", "1"));
        reports.found(&[foreign("b")]);
        assert_eq!((count("foreign_connection").as_str(), count("unseen").as_str()), ("1", "0"));
        reports.not_repaired(&foreign("b"), "held".to_owned());
        reports.repaired(&foreign("b"));
        assert_eq!(count("foreign_connection"), "0");
    }

    #[test]
    fn a_stale_mount_is_counted_once() {
        let metrics = Metrics::new(&Registry::new()).unwrap();
        let mut reports = Reports::new(NodeId::parse("node-a").unwrap(), metrics.clone());
        let volume = types::VolumeId::parse("pvc-1").unwrap();
        for elsewhere in [vec!["/pod".into()], Vec::new(), Vec::new()] {
            let (volume, path) = (volume.clone(), "/staging".into());
            reports.found(&[Finding::StaleStagingMount { volume, path, elsewhere }]);
        }
        let text = metrics.render().unwrap();
        assert!(text.contains("rds_csi_stale_mounts_detected_total 1\n"), "{text}");
    }
}
