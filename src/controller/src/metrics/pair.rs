//! The metrics of mirrored pairs. Only the leader has them.

use prometheus::{IntGaugeVec, Opts, Registry};
use proto::operator::v1;

/// Each is 1 or 0 for a server.
pub(super) const STATES: [&str; 4] = ["answering", "primary", "serving", "current"];

#[derive(Debug)]
pub(super) struct PairFamilies {
    pub(super) current_copies: IntGaugeVec,
    pub(super) servers: IntGaugeVec,
    pub(super) differing_bytes: IntGaugeVec,
}

impl PairFamilies {
    /// `labels` adds those that all series of an appliance have.
    pub(super) fn new(
        labels: impl Fn(&[&'static str]) -> Vec<&'static str>,
    ) -> Result<Self, prometheus::Error> {
        let gauges = |name, help, own| IntGaugeVec::new(Opts::new(name, help), &labels(own));
        Ok(Self {
            current_copies: gauges(
                "rds_csi_pair_current_copies",
                "Servers of a mirrored pair that answer and have every acknowledged write; on the leader only.",
                &[],
            )?,
            servers: gauges(
                "rds_csi_pair_server",
                "1 if a server of a mirrored pair is in this state, else 0; on the leader only.",
                &["server", "state"],
            )?,
            differing_bytes: gauges(
                "rds_csi_pair_differing_bytes",
                "What a resynchronization has left to copy, as this server counts it; on the leader only.",
                &["server"],
            )?,
        })
    }

    pub(super) fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let all = [&self.current_copies, &self.servers, &self.differing_bytes];
        all.into_iter().try_for_each(|family| registry.register(Box::new(family.clone())))
    }
}

/// In the order of [`STATES`].
pub(super) fn states(server: &v1::PairServer) -> [bool; 4] {
    [!server.link.is_empty(), server.role == "primary", server.is_serving, server.copy == "current"]
}
