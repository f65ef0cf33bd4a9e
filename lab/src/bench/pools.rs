//! `bench pools`: what other servers cost the volumes of one, when they hang and when they are many.
//!
//! The Linux servers are the real program, without SSH and with a simulated NVMe target.

use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Args;
use commands::output::print;
use commands::table::Table;
use csi_client::{CreateOptions, retry};
use routeros_simulator::Simulator;
use state_machine::ApplianceName;
use tokio::task::JoinSet;

use super::frame::{
    Bench, CALL_LIMIT, Figures, NODE, SMALL_VOLUME_BYTES, Samples, builder, compare, create, new_id,
    publishes_in_turns, timed_call,
};
use crate::dev::{Appliance, Server, poll_until};
use crate::simulator::SimulatorSettings;

/// Publishes that wait for the server that hangs.
const WAITING: u64 = 64;

const CONCURRENT_CREATIONS: usize = 32;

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
    print(&format!("{}\n", compare(Table::new(["WHAT", "ALL ANSWER", "ONE HANGS", "RATIO"]), hang)))?;
    let many = many_servers(arguments).await?;
    print(&compare(Table::new(["WHAT", "ONE SERVER", "MANY SERVERS", "RATIO"]), many))
}

/// A cluster with the default server and these.
async fn start(names: &[String]) -> anyhow::Result<Bench> {
    let default = builder().appliance(Appliance::Linux).max_volumes(u16::MAX.into());
    let all = names.iter().fold(default, |builder, name| builder.server(Server::named(name)));
    let bench = Bench::with_volumes(all).await?;
    use_each(&bench, names).await?;
    Ok(bench)
}

/// The same with RouterOS. All but the default one are simulated in this process, for as long as the caller keeps them.
async fn start_simulated(names: &[String]) -> anyhow::Result<(Bench, Vec<Simulator>)> {
    let mut bench = Bench::with_volumes(builder()).await?;
    let usual: toml::Table = bench.settings("controller-0")?;
    let mut settings: SimulatorSettings = bench.settings(bench.cluster.simulator())?;
    settings.listen.set_port(0);
    settings.state_file = None;
    let mut simulators = Vec::new();
    let mut appliances = toml::Table::new();
    for name in names {
        let simulator = Simulator::start(settings.clone().into_config()).await?;
        let mut login = usual["appliance"].clone();
        login["port"] = i64::from(simulator.address().port()).into();
        let entry = [("login".to_owned(), login), ("volumes".to_owned(), usual["volumes"].clone())];
        appliances.insert(name.clone(), toml::Table::from_iter(entry).into());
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
    clients: usize,
) -> anyhow::Result<Vec<(String, Duration)>> {
    let pools = pools.to_owned();
    let work = move |csi| {
        let id = new_id();
        let request = csi_client::create(&id, SMALL_VOLUME_BYTES).with_parameters(&[("pools", &pools)]);
        async move { Ok((id, timed_call(create(&csi, request)).await?)) }
    };
    bench.repeat(&bench.leader().await?, count, clients, work).await
}

/// A second without the hang and one with it take turns.
async fn beside_a_hang(seconds: u64) -> anyhow::Result<[Figures; 2]> {
    let mut bench = start(&["other".to_owned()]).await?;
    let volumes = create_in(&bench, "other", WAITING, CONCURRENT_CREATIONS).await?;
    let leader = bench.leader().await?;
    let mut usual = Samples::default();
    let mut beside = Samples::default();
    eprintln!("publishes without and with a server that hangs, {seconds} turns of 1 s each");
    for _ in 0..seconds {
        let [samples, _] = bench.publishes(&leader, 1, 1).await?;
        usual.extend(samples);

        bench.cluster.suspend("server-other")?;
        let mut waiting = JoinSet::new();
        for (id, _) in volumes.clone() {
            let csi = bench.csi(&leader)?;
            waiting.spawn(async move {
                csi.publish(&id, NODE).await?;
                // A slow server needs longer for so many cuts than one unpublish waits.
                retry(CALL_LIMIT, || csi.unpublish(&id, NODE)).await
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
        bench.cluster.resume("server-other")?;
        waiting.join_all().await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok([usual, beside]
        .map(|samples| vec![("publish p50, ms", samples.ms(0.5)), ("publish p99, ms", samples.ms(0.99))]))
}

async fn many_servers(arguments: &PoolsArguments) -> anyhow::Result<[Figures; 2]> {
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
            bench.fill_ledger(arguments.volumes, &appliances).await?;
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
    let mut columns = publishes.map(|publishes| publishes.figures());
    for ((figures, bench), creations) in columns.iter_mut().zip(&mut benches).zip(creations) {
        figures.push(("creation in a class of all pools p50, ms", creations.ms(0.5)));
        let leader = bench.leader().await?;
        figures.extend(bench.process(&leader)?.memory_as_leader()?);
    }
    Ok(columns)
}
