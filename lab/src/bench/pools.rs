//! `bench pools`: what other servers cost the volumes of one, when they hang and when they are many.
//!
//! The Linux servers are the real program, without SSH and with a simulated NVMe target.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use commands::table::Table;
use proto::csi::v1::CreateVolumeRequest;
use routeros_simulator::Simulator;
use state_machine::ApplianceName;
use tokio::task::JoinSet;
use uuid::Uuid;

use super::frame::cluster::{Bench, CALL_LIMIT, LEADER_LIMIT, NODE};
use super::frame::samples::Samples;
use super::scale::{SMALL_VOLUME_BYTES, fill, publishes_in_turns};
use super::sessions::memory_mib;
use crate::dev::requests::{Context, create, publish, unpublish, with_timeout};
use crate::dev::{Appliance, Cluster, Server, poll_until};
use crate::simulator::SimulatorSettings;

/// Publishes that wait for the server that hangs.
const WAITING: u64 = 64;

const CONCURRENT_CREATIONS: u64 = 32;

/// Creations of one client that are measured in each turn.
const TIMED_CREATIONS: u64 = 20;

/// Measure publishes while another server hangs, and requests with many servers beside those with one
#[derive(Debug, Args)]
pub(super) struct PoolsArguments {
    /// Number of servers in the larger cluster
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u64).range(2..=state_machine::MAX_APPLIANCES as u64))]
    servers: u64,

    /// Number of volumes in each of the two clusters
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(0..=controller::MAX_VOLUMES as u64))]
    volumes: u64,

    /// Simulate RouterOS for the many servers, and add the volumes to the ledger only, which is much faster
    #[arg(long)]
    ledger_only: bool,

    /// Duration of each measurement of publishes, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

pub(super) async fn measure(arguments: &PoolsArguments) -> anyhow::Result<()> {
    let hang = beside_a_hang(arguments.seconds).await?;
    commands::output::print(&format!("{}\n", compare(["ALL ANSWER", "ONE HANGS"], hang)))?;
    let many = many_servers(arguments).await?;
    commands::output::print(&compare(["ONE SERVER", "MANY SERVERS"], many))
}

pub(super) type Rows = Vec<(&'static str, f64)>;

pub(super) fn compare([first, second]: [&'static str; 2], [base, other]: [Rows; 2]) -> String {
    let mut table = Table::new(["WHAT", first, second, "RATIO"]);
    for ((what, base), (_, other)) in base.into_iter().zip(other) {
        table.row([
            what.to_owned(),
            format!("{base:.2}"),
            format!("{other:.2}"),
            format!("{:.2}", other / base),
        ]);
    }
    table.render()
}

fn quantiles(samples: &Samples) -> Rows {
    let ms = |share| samples.quantile_ms(share).unwrap_or_default();
    vec![("publish p50, ms", ms(0.5)), ("publish p99, ms", ms(0.99))]
}

/// A cluster with the default server and these.
async fn start(names: &[String]) -> anyhow::Result<Bench> {
    let builder = Cluster::builder().appliance(Appliance::Linux).max_volumes(u16::MAX.into());
    let bench =
        Bench::start(names.iter().fold(builder, |builder, name| builder.server(Server::named(name)))).await?;
    use_each(&bench, names).await?;
    Ok(bench)
}

/// The same with RouterOS. All but the default one are simulated in this process, for as long as the caller keeps them.
async fn start_simulated(names: &[String]) -> anyhow::Result<(Bench, Vec<Simulator>)> {
    let mut bench = Bench::start(Cluster::builder()).await?;
    let usual: toml::Table = fs::read_to_string(bench.cluster.config_path("controller-0"))?.parse()?;
    let settings: SimulatorSettings =
        toml::from_str(&fs::read_to_string(bench.cluster.config_path(bench.cluster.simulator()))?)?;
    let (mut simulators, mut appliances) = (Vec::new(), toml::Table::new());
    for name in names {
        let own = SimulatorSettings {
            listen: (settings.listen.ip(), 0).into(),
            state_file: None,
            ..settings.clone()
        };
        let simulator = Simulator::start(own.into_config()).await?;
        let (mut login, volumes) = (usual["appliance"].clone(), usual["volumes"].clone());
        login["port"] = i64::from(simulator.address().port()).into();
        appliances.insert(
            name.clone(),
            toml::Table::from_iter([("login".to_owned(), login), ("volumes".to_owned(), volumes)]).into(),
        );
        simulators.push(simulator);
    }
    for name in bench.cluster.controllers() {
        bench.cluster.terminate(&name).await?;
        bench.cluster.change_appliances(&name, |present| present.clone_from(&appliances))?;
        bench.cluster.start(&name)?;
        bench.cluster.wait_until_ready(&name).await?;
    }
    use_each(&bench, names).await?;
    Ok((bench, simulators))
}

async fn use_each(bench: &Bench, names: &[String]) -> anyhow::Result<()> {
    for name in names {
        poll_until(CALL_LIMIT, name, async || create_in(bench, name, 1, 1).await).await?;
    }
    Ok(())
}

/// Returns the ID of each new volume, and how long its creation took.
async fn create_in(
    bench: &Bench,
    pools: &str,
    count: u64,
    clients: u64,
) -> anyhow::Result<Vec<(String, Duration)>> {
    let (leader, mut tasks) = (bench.cluster.leader(LEADER_LIMIT).await?.name, JoinSet::new());
    for first in 0..clients {
        let (mut client, parameters) =
            (bench.cluster.csi_controller(&leader)?, Context::from([("pools".to_owned(), pools.to_owned())]));
        tasks.spawn(async move {
            let mut created = Vec::new();
            for _ in (first..count).step_by(usize::try_from(clients)?) {
                let (id, begun) = (format!("pvc-{}", Uuid::new_v4()), Instant::now());
                let request =
                    CreateVolumeRequest { parameters: parameters.clone(), ..create(&id, SMALL_VOLUME_BYTES) };
                client
                    .create_volume(with_timeout(CALL_LIMIT, request))
                    .await
                    .context("cannot create a volume")?;
                created.push((id, begun.elapsed()));
            }
            Ok(created)
        });
    }
    Ok(tasks.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat())
}

/// A second without the hang and one with it take turns.
async fn beside_a_hang(seconds: u64) -> anyhow::Result<[Rows; 2]> {
    let other = "other".to_owned();
    let mut bench = start(std::slice::from_ref(&other)).await?;
    let service = format!("server-{other}");
    let volumes = create_in(&bench, &other, WAITING, CONCURRENT_CREATIONS).await?;
    let leader = bench.cluster.leader(LEADER_LIMIT).await?.name;
    let (mut usual, mut beside) = (Samples::default(), Samples::default());
    eprintln!("publishes without and with a server that hangs, {seconds} turns of 1 s each");
    for _ in 0..seconds {
        let [samples, _] = bench.publishes(&leader, 1, 1).await?;
        usual.extend(samples);

        bench.cluster.suspend(&service)?;
        let mut waiting = JoinSet::new();
        for (id, _) in volumes.clone() {
            let mut client = bench.cluster.csi_controller(&leader)?;
            waiting.spawn(async move {
                client
                    .controller_publish_volume(with_timeout(CALL_LIMIT, publish(&id, NODE, &Context::new())))
                    .await?;
                client.controller_unpublish_volume(with_timeout(CALL_LIMIT, unpublish(&id, NODE))).await
            });
        }
        poll_until(CALL_LIMIT, "the ledger has the publishes that wait", async || {
            let attachments = bench.cluster.status_without_hash(&leader).await?.attachments;
            ensure!(attachments == WAITING, "it has {attachments}");
            Ok(())
        })
        .await?;
        let [samples, _] = bench.publishes(&leader, 1, 1).await?;
        beside.extend(samples);
        ensure!(waiting.try_join_next().is_none(), "a request to the server that hangs has ended");
        bench.cluster.resume(&service)?;
        waiting.join_all().await.into_iter().try_for_each(|answer| answer.map(drop))?;
    }
    Ok([usual, beside].map(|samples| quantiles(&samples)))
}

async fn many_servers(arguments: &PoolsArguments) -> anyhow::Result<[Rows; 2]> {
    let names = Vec::from_iter((1..arguments.servers).map(|number| format!("pool-{number}")));
    let classes = ["default".to_owned(), format!("default,{}", names.join(","))];
    let [(one, _), (many, _simulators)] = if arguments.ledger_only {
        [start_simulated(&[]).await?, start_simulated(&names).await?]
    } else {
        [(start(&[]).await?, Vec::new()), (start(&names).await?, Vec::new())]
    };
    let mut benches = [one, many];
    for (bench, pools) in benches.iter().zip(&classes) {
        let begun = Instant::now();
        if arguments.ledger_only {
            let appliances: Vec<_> = pools.split(',').map(ApplianceName::parse).collect::<Result<_, _>>()?;
            while !fill(bench, arguments.volumes, &appliances).await? {}
        } else {
            create_in(bench, pools, arguments.volumes, CONCURRENT_CREATIONS).await?;
        }
        eprintln!("created {} volumes in {:.1} s", arguments.volumes, begun.elapsed().as_secs_f64());
    }
    let publishes = publishes_in_turns(benches.each_mut(), arguments.seconds).await?;
    let mut creations: [Samples; 2] = Default::default();
    for _ in 0..arguments.seconds {
        for ((bench, pools), samples) in benches.iter().zip(&classes).zip(&mut creations) {
            let created = create_in(bench, pools, TIMED_CREATIONS, 1).await?;
            samples.extend(Samples::new(created.into_iter().map(|(_, took)| took).collect()));
        }
    }
    let mut columns = publishes.each_ref().map(|publishes| quantiles(&publishes.samples));
    for (((rows, bench), publishes), creations) in
        columns.iter_mut().zip(&mut benches).zip(publishes).zip(creations)
    {
        let leader = bench.cluster.leader(LEADER_LIMIT).await?.name;
        let pid = bench.cluster.pid(&leader).context("the leader is not running")?;
        rows.extend([
            ("leader's CPU for a publish and an unpublish, ms", publishes.cpu_ms()),
            ("creation in a class of all pools p50, ms", creations.quantile_ms(0.5).unwrap_or_default()),
            ("leader's memory, MiB", memory_mib(pid, "VmRSS:")?),
            ("leader's peak memory, MiB", memory_mib(pid, "VmHWM:")?),
        ]);
    }
    Ok(columns)
}
