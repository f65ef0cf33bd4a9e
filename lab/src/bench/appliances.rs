//! `bench appliances`: a Linux server beside RouterOS, through the CSI socket of the leader.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use commands::output::print;
use csi_client::Csi;
use storage_server::Pool;

use super::frame::{
    Bench, CLIENTS, FDATASYNC, NODE, Samples, VOLUME_BYTES, at_most, builder, fdatasync, latencies, new_id,
    timed_call,
};
use crate::dev::{Appliance, Cluster};

/// Volumes that one client takes through each call.
const SERIAL_VOLUMES: u16 = 20;

/// Compare a Linux server with RouterOS, and fill the server with many volumes
///
/// The server is the real program on the disk of the temporary directory, without SSH and with a simulated NVMe target. RouterOS
/// is simulated with the latencies that were measured on hardware, and without the pause between changes.
#[derive(Debug, Args)]
pub(super) struct AppliancesArguments {
    /// Number of volumes that 64 clients create and publish on the server, and whose exports are restored
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u16).range(1..=8_000))]
    volumes: u16,
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Create,
    Publish,
    Unpublish,
    Delete,
}

pub(super) async fn measure(arguments: &AppliancesArguments) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for (name, appliance) in [("RouterOS", Appliance::RouterOs), ("Linux", Appliance::Linux)] {
        eprintln!("{name}");
        let bench = Bench::start(builder().appliance(appliance).max_volumes(u16::MAX.into())).await?;
        let csi = bench.csi(&bench.leader().await?)?;
        let volumes = Vec::from_iter((0..SERIAL_VOLUMES).map(|_| new_id()));
        for call in [Call::Create, Call::Publish, Call::Unpublish, Call::Delete] {
            rows.push((format!("{name}: {call:?}, 1 client"), call.for_all(&csi, &volumes, 1).await?));
        }
        if appliance == Appliance::Linux {
            let volumes = Vec::from_iter((0..arguments.volumes).map(|_| new_id()));
            for call in [Call::Create, Call::Publish] {
                let samples = call.for_all(&csi, &volumes, CLIENTS).await?;
                rows.push((format!("{name}: {call:?}, {CLIENTS} clients"), samples));
            }
            let exports = volumes.len();
            rows.push((format!("{name}: restore {exports} exports"), restore(&bench.cluster, exports)?));
            rows.push((FDATASYNC.to_owned(), fdatasync(bench.cluster.directory())?));
        }
    }
    print(&latencies(&rows))
}

fn restore(cluster: &Cluster, exports: usize) -> anyhow::Result<Samples> {
    let pool = Pool::open(cluster.server_config())?;
    pool.stop()?;
    let begun = Instant::now();
    let restored = pool.restore()?;
    ensure!(restored.exports == exports, "{exports} exports were stopped, but the restore gave {restored:?}");
    Ok(Samples::new(vec![begun.elapsed()]))
}

impl Call {
    async fn for_all(self, csi: &Csi, volumes: &[String], clients: usize) -> anyhow::Result<Samples> {
        let begun = Instant::now();
        let calls = volumes.iter().map(|volume| self.once(csi.clone(), volume.clone()));
        Ok(Samples::within(at_most(clients, calls).await?, begun.elapsed()))
    }

    async fn once(self, csi: Csi, volume: String) -> anyhow::Result<Duration> {
        let took = match self {
            Self::Create => timed_call(csi.create(csi_client::create(&volume, VOLUME_BYTES))).await,
            Self::Publish => timed_call(csi.publish(&volume, NODE)).await,
            Self::Unpublish => timed_call(csi.unpublish(&volume, NODE)).await,
            Self::Delete => timed_call(csi.delete(&volume)).await,
        };
        took.with_context(|| format!("{self:?} of {volume} failed"))
    }
}
