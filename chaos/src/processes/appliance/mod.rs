//! The appliance of a run, of either kind.

mod linux;
mod routeros;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use invariants::history::{ApplianceChange, History, Micros, Mutation};
use lab::dev::{Appliance as Kind, Cluster, ClusterBuilder};

use super::clock::Epoch;
pub(super) use linux::Linux;
use routeros::RouterOs;

/// A fence is `term << 32 | sequence`.
const TERM_SHIFT: u32 = 32;

#[derive(Debug)]
pub(super) enum Appliance {
    RouterOs(RouterOs),
    Linux(Linux),
}

impl Appliance {
    /// For the cluster that will be created in `directory`, and that reaches this process at `ip`.
    pub(super) async fn start(kind: Kind, directory: &Path, ip: IpAddr, epoch: Epoch) -> Result<Self> {
        Ok(match kind {
            Kind::RouterOs => Self::RouterOs(RouterOs::start(directory, ip, epoch).await?),
            Kind::Linux => Self::Linux(Linux::prepare(directory, epoch)?),
        })
    }

    pub(super) fn cluster(&self) -> ClusterBuilder {
        match self {
            Self::RouterOs(simulated) => Cluster::builder().external_appliance(simulated.addresses()),
            Self::Linux(_) => Cluster::builder().appliance(Kind::Linux).json_server_logs(),
        }
    }

    /// Ends the faults that outlast their injection.
    pub(super) fn heal(&self) {
        if let Self::RouterOs(RouterOs { simulator, .. }) = self {
            simulator.clear_faults();
            simulator.refuse_connections(false);
            simulator.deliver_held();
        }
    }

    /// The size in bytes of each volume, and whether it is exported.
    pub(super) fn volumes(&self, cluster: &Cluster) -> Result<BTreeMap<String, (u64, bool)>> {
        match self {
            Self::RouterOs(simulated) => Ok(simulated.volumes()),
            Self::Linux(_) => linux::volumes(cluster),
        }
    }

    /// Adds the appliance's own log to a history that is otherwise complete.
    pub(super) fn complete(&self, history: &mut History) -> Result<()> {
        match self {
            Self::RouterOs(simulated) => history.appliance = simulated.mutations(),
            Self::Linux(server) => server.complete(history)?,
        }
        Ok(())
    }
}

fn mutation(at: Micros, fence: Option<u64>, volume: String, change: ApplianceChange) -> Mutation {
    let (term, sequence) = fence.map(|fence| (fence >> TERM_SHIFT, fence & ((1 << TERM_SHIFT) - 1))).unzip();
    Mutation { on: 0, at, term, sequence, volume, change }
}
