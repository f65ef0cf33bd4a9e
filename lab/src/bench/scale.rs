//! Measures a cluster with few volumes and one with many.
//!
//! They take turns, so that a machine whose speed varies favours neither. The added volumes are not attached.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use proto::csi::v1::ListVolumesRequest;
use proto::peer::v1::peer_client::PeerClient;
use proto::peer::v1::{ProposeRequest, propose_reply};
use state_machine::{
    ApplianceName, AppliancePath, ByteSize, Command, HostAddress, Volume, VolumeId, VolumeName,
    VolumeParameters,
};
use tokio::task::JoinSet;
use uuid::Uuid;

use super::frame::cluster::{Bench, CALL_LIMIT, LEADER_LIMIT, VOLUME_BYTES};
use super::frame::samples::Samples;
use super::reconnect;
use super::sessions::{cpu_share, memory_mib};
use crate::dev::Cluster;
use crate::dev::requests::{create, with_timeout};
use commands::certificates::{Authority, Owner};
use commands::ctl::{self, Access, AccessFile};
use commands::table::Table;

const FEW: u64 = 100;
/// A million of them fit into the simulated pool.
pub(super) const SMALL_VOLUME_BYTES: i64 = 4 << 20;
const VOLUMES_PER_NODE: u32 = 20;
const PAGE_VOLUMES: i32 = 500;
const LIST_LIMIT: Duration = Duration::from_secs(300);
const CONCURRENT_PROPOSALS: u64 = 64;
/// RouterOS gets one change at a time, so more would only wait.
const CONCURRENT_CREATIONS: u64 = 8;

/// Measure publishes, lists, memory and a restart with 100 volumes in the ledger, and with many
#[derive(Debug, Args)]
pub(super) struct ScaleArguments {
    /// Number of volumes
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(FEW..=controller::MAX_VOLUMES as u64))]
    volumes: u64,
    /// Add the volumes to the ledger only, which is much faster than creating them on the simulated appliance
    #[arg(long)]
    ledger_only: bool,
    /// Number of nodes that reconnect at once at the end [default: one for 20 volumes, at most 5000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    nodes: Option<u32>,

    /// Duration of each measurement of publishes, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

pub(super) async fn measure(arguments: &ScaleArguments) -> anyhow::Result<()> {
    let nodes = arguments.nodes.unwrap_or((u32::try_from(arguments.volumes)? / VOLUMES_PER_NODE).min(5_000));
    reconnect::require_files_for(nodes, 0)?;
    let mut small = start_with(FEW, arguments.ledger_only).await?;
    let mut bench = start_with(arguments.volumes, arguments.ledger_only).await?;
    let [few, many] = publishes_in_turns([&mut small, &mut bench], arguments.seconds).await?;
    let few = measure_rest(&mut small, FEW, few).await?;
    drop(small);
    let many = measure_rest(&mut bench, arguments.volumes, many).await?;
    let mut table = Table::new(["WHAT", "FEW", "MANY", "RATIO"]);
    table.row(["volumes".to_owned(), FEW.to_string(), arguments.volumes.to_string(), String::new()]);
    for ((what, few), (_, many)) in few.into_iter().zip(many) {
        table.row([what.to_owned(), format!("{few:.2}"), format!("{many:.2}"), format!("{:.2}", many / few)]);
    }
    println!("{}", table.render());
    reconnect::measure_on(&mut bench.cluster, nodes, VOLUMES_PER_NODE, 0).await
}

async fn start_with(volumes: u64, ledger_only: bool) -> anyhow::Result<Bench> {
    let bench = Bench::start(Cluster::builder()).await?;
    eprintln!("filling a ledger with {volumes} volumes");
    let begun = Instant::now();
    if ledger_only {
        while !fill(&bench, volumes, &[ApplianceName::default()]).await? {}
    } else {
        create_missing(&bench, volumes).await?;
    }
    eprintln!("filled in {:.1} s", begun.elapsed().as_secs_f64());
    Ok(bench)
}

async fn measure_rest(
    bench: &mut Bench,
    volumes: u64,
    publishes: Publishes,
) -> anyhow::Result<Vec<(&'static str, f64)>> {
    let millis = |duration: Duration| duration.as_secs_f64() * 1000.0;
    let leader = bench.cluster.leader(LEADER_LIMIT).await?.name;
    let pid = bench.cluster.pid(&leader).context("the leader is not running")?;
    let mut client = bench.cluster.csi_controller(&leader)?;

    let mut rows = vec![
        ("publish p50, ms", publishes.samples.quantile_ms(0.5).unwrap_or_default()),
        ("publish p99, ms", publishes.samples.quantile_ms(0.99).unwrap_or_default()),
        ("leader's CPU for a publish and an unpublish, ms", publishes.cpu_ms()),
        ("leader's memory, MiB", memory_mib(pid, "VmRSS:")?),
        ("leader's peak memory, MiB", memory_mib(pid, "VmHWM:")?),
    ];

    let begun = Instant::now();
    client.list_volumes(ListVolumesRequest { max_entries: PAGE_VOLUMES, ..Default::default() }).await?;
    rows.push(("ListVolumes, a page of up to 500, ms", millis(begun.elapsed())));

    let begun = Instant::now();
    let listed = ctl::list_volumes(&load(&bench.cluster.access_file()?)?, LIST_LIMIT).await;
    let listed = listed.map_err(|failure| anyhow!("cannot list the volumes: {failure:?}"))?.volumes;
    rows.push(("the list of ctl volumes, ms", millis(begun.elapsed())));
    let is_complete = listed.len() as u64 >= volumes && listed.is_sorted_by(|one, next| one.id < next.id);
    ensure!(is_complete, "the list has {} entries, but not each of the {volumes} volumes once", listed.len());

    bench.cluster.kill(&leader)?;
    rows.push(("restart to the first request, ms", millis(bench.restart(&leader).await?)));
    Ok(rows)
}

/// The publishes of one client.
#[derive(Default)]
pub(super) struct Publishes {
    pub(super) samples: Samples,
    leader_cpu_seconds: f64,
}

impl Publishes {
    /// The leader's CPU time for a publish and an unpublish.
    pub(super) fn cpu_ms(&self) -> f64 {
        self.leader_cpu_seconds * 1000.0 / self.samples.len() as f64
    }
}

pub(super) async fn publishes_in_turns(
    mut benches: [&mut Bench; 2],
    seconds: u64,
) -> anyhow::Result<[Publishes; 2]> {
    eprintln!("publish and unpublish, {seconds} turns of 1 s on each cluster");
    let mut totals: [Publishes; 2] = Default::default();
    for _ in 0..seconds {
        for (bench, total) in benches.iter_mut().zip(&mut totals) {
            let leader = bench.cluster.leader(LEADER_LIMIT).await?.name;
            let pid = bench.cluster.pid(&leader).context("the leader is not running")?;
            let cpu = cpu_share(pid, Duration::from_secs(1));
            let ([samples, _], cpu) = tokio::try_join!(bench.publishes(&leader, 1, 1), cpu)?;
            total.samples.extend(samples);
            total.leader_cpu_seconds += cpu;
        }
    }
    Ok(totals)
}

/// The leader's CPU time for a publish and an unpublish, in ms, for two sizes of the ledger.
pub(super) async fn cpu_ms_with([few, many]: [u64; 2], seconds: u64) -> anyhow::Result<[f64; 2]> {
    let (mut small, mut large) = (start_with(few, true).await?, start_with(many, true).await?);
    Ok(publishes_in_turns([&mut small, &mut large], seconds).await?.map(|publishes| publishes.cpu_ms()))
}

async fn create_missing(bench: &Bench, volumes: u64) -> anyhow::Result<()> {
    let leader = bench.cluster.leader(LEADER_LIMIT).await?.name;
    let (present, mut tasks) = (bench.cluster.status_without_hash(&leader).await?.volumes, JoinSet::new());
    for first in present..present + CONCURRENT_CREATIONS {
        let mut client = bench.cluster.csi_controller(&leader)?;
        tasks.spawn(async move {
            for _ in (first..volumes).step_by(CONCURRENT_CREATIONS as usize) {
                let request = create(&format!("pvc-{}", Uuid::new_v4()), SMALL_VOLUME_BYTES);
                client
                    .create_volume(with_timeout(CALL_LIMIT, request))
                    .await
                    .context("cannot create a volume")?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Proposes the volumes that are missing, as a peer would, for each appliance in turn. True if none were.
pub(super) async fn fill(bench: &Bench, volumes: u64, appliances: &[ApplianceName]) -> anyhow::Result<bool> {
    let cluster = &bench.cluster;
    let leader = cluster.leader(LEADER_LIMIT).await?.name;
    let status = cluster.status_without_hash(&leader).await?;
    let authority = Authority::open_or_create(&cluster.directory().join("certificates"))?;
    let files = authority.files(&Owner::Replica(leader.clone()), &leader)?;
    let endpoints = vec![cluster.layout().controller(&leader)?.address().to_string()];
    let access =
        load(&AccessFile { endpoints, ca: authority.certificate(), cert: files.cert, key: files.key })?;
    let (_, channel) = access.channels().next().context("there is no endpoint")?;
    let request = ProposeRequest {
        cluster_id: Uuid::parse_str(&status.cluster_id)?.as_bytes().to_vec(),
        term: status.term,
        timeout_ms: CALL_LIMIT.as_secs() * 1000,
        since_index: status.applied_index,
        ..Default::default()
    };
    let mut tasks = JoinSet::new();
    for first in status.volumes..status.volumes + CONCURRENT_PROPOSALS {
        let (mut client, mut request) = (PeerClient::new(channel.clone()), request.clone());
        let appliances = appliances.to_vec();
        tasks.spawn(async move {
            for number in (first..volumes).step_by(CONCURRENT_PROPOSALS as usize) {
                let appliance = appliances[usize::try_from(number)? % appliances.len()].clone();
                request.command = bincode::serialize(&adopt(appliance)?)?;
                let reply = client.propose(request.clone()).await?.into_inner();
                let Some(propose_reply::Outcome::Response(response)) = reply.outcome else { break };
                let response: state_machine::Response = bincode::deserialize(&response)?;
                ensure!(!matches!(response, state_machine::Response::Refused(_)), "{response:?}");
                request.since_index = Some(reply.log_index);
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
    Ok(status.volumes >= volumes)
}

fn load(file: &AccessFile) -> anyhow::Result<Access> {
    Access::load(file).map_err(|mistakes| anyhow!(mistakes.join("; ")))
}

fn adopt(appliance: ApplianceName) -> anyhow::Result<Command> {
    let name = format!("pvc-{}", Uuid::new_v4());
    let (path, address) = (AppliancePath::parse("/storage-pool/volumes")?, HostAddress::parse("127.0.0.1")?);
    let size = ByteSize::at_least(VOLUME_BYTES.unsigned_abs()).context("invalid size")?;
    let parameters = VolumeParameters::with_defaults(path, address, 4420);
    let volume = Volume::new(VolumeId::parse(&name)?, VolumeName::parse(&name)?, size, parameters);
    Ok(Command::AdoptVolume { volume: Box::new(Volume { appliance, ..volume }), from: "bench".to_owned() })
}
