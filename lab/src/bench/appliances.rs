//! `bench appliances`: a Linux server beside RouterOS, through the CSI socket of the leader.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use proto::csi::v1::controller_client::ControllerClient;
use storage_server::Pool;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::frame::cluster::{CALL_LIMIT, LEADER_LIMIT, NODE, VOLUME_BYTES};
use super::frame::samples::Samples;
use crate::dev::requests::{self, Context, with_timeout};
use crate::dev::{Appliance, Cluster};

/// Volumes that one client takes through each call.
const SERIAL_VOLUMES: usize = 20;
const CLIENTS: usize = 64;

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
        let cluster = Cluster::builder()
            .appliance(appliance)
            .nodes(1)
            .max_volumes(u16::MAX.into())
            .log_filter("warn")
            .start()
            .await?;
        let client = cluster.csi_controller(&cluster.leader(LEADER_LIMIT).await?.name)?;
        let volumes = new_ids(SERIAL_VOLUMES);
        for call in [Call::Create, Call::Publish, Call::Unpublish, Call::Delete] {
            rows.push((format!("{name}: {call:?}, 1 client"), call.for_all(&client, &volumes, 1).await?));
        }
        if appliance == Appliance::Linux {
            let volumes = new_ids(arguments.volumes.into());
            for call in [Call::Create, Call::Publish] {
                rows.push((
                    format!("{name}: {call:?}, {CLIENTS} clients"),
                    call.for_all(&client, &volumes, CLIENTS).await?,
                ));
            }
            rows.push((
                format!("{name}: restore {} exports", volumes.len()),
                restore(&cluster, volumes.len())?,
            ));
            rows.push((
                "disk: append 4 KiB and fdatasync".to_owned(),
                super::frame::machine::fdatasync(cluster.directory())?,
            ));
        }
    }
    commands::output::print(&super::table(&rows))
}

fn new_ids(count: usize) -> Vec<String> {
    (0..count).map(|_| format!("pvc-{}", uuid::Uuid::new_v4())).collect()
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
    async fn for_all(
        self,
        client: &ControllerClient<Channel>,
        volumes: &[String],
        clients: usize,
    ) -> anyhow::Result<Samples> {
        let (begun, mut running, mut durations) = (Instant::now(), JoinSet::new(), Vec::new());
        for volume in volumes {
            if running.len() == clients
                && let Some(ended) = running.join_next().await
            {
                durations.push(ended?);
            }
            running.spawn(self.once(client.clone(), volume.clone()));
        }
        durations.extend(running.join_all().await);
        Ok(Samples::within(durations.into_iter().collect::<anyhow::Result<_>>()?, begun.elapsed()))
    }

    async fn once(self, mut client: ControllerClient<Channel>, volume: String) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        let answer = match self {
            Self::Create => client
                .create_volume(with_timeout(CALL_LIMIT, requests::create(&volume, VOLUME_BYTES)))
                .await
                .map(drop),
            Self::Publish => {
                let request = requests::publish(&volume, NODE, &Context::new());
                client.controller_publish_volume(with_timeout(CALL_LIMIT, request)).await.map(drop)
            }
            Self::Unpublish => client
                .controller_unpublish_volume(with_timeout(CALL_LIMIT, requests::unpublish(&volume, NODE)))
                .await
                .map(drop),
            Self::Delete => {
                client.delete_volume(with_timeout(CALL_LIMIT, requests::delete(&volume))).await.map(drop)
            }
        };
        answer.map(|()| begun.elapsed()).with_context(|| format!("{self:?} of {volume} failed"))
    }
}
