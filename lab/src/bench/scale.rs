//! `bench scale`: a cluster with few volumes beside one with many.

use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clap::Args;
use commands::output::print;
use commands::table::Table;
use ctl::Access;
use proto::csi::v1::ListVolumesRequest;

use super::frame::{Bench, Figures, compare, millis, publishes_in_turns, timed_call};
use super::reconnect;

const FEW: u64 = 100;
const VOLUMES_PER_NODE: u32 = 20;
const PAGE_VOLUMES: i32 = 500;
const LIST_LIMIT: Duration = Duration::from_secs(300);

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
    let ScaleArguments { volumes, ledger_only, nodes, seconds } = *arguments;
    let nodes = nodes.unwrap_or((u32::try_from(volumes)? / VOLUMES_PER_NODE).min(5_000));
    reconnect::require_files_for(nodes, 0)?;
    let mut small = Bench::filled(FEW, ledger_only).await?;
    let mut large = Bench::filled(volumes, ledger_only).await?;
    let [mut few, mut many] =
        publishes_in_turns([&mut small, &mut large], seconds).await?.map(|one| one.figures());
    few.extend(measure_rest(&mut small, FEW).await?);
    drop(small);
    many.extend(measure_rest(&mut large, volumes).await?);
    let mut table = Table::new(["WHAT", "FEW", "MANY", "RATIO"]);
    table.row(["volumes".to_owned(), FEW.to_string(), volumes.to_string(), String::new()]);
    print(&format!("{}\n", compare(table, [few, many])))?;
    reconnect::measure_on(&mut large, nodes, VOLUMES_PER_NODE, 0).await
}

async fn measure_rest(bench: &mut Bench, volumes: u64) -> anyhow::Result<Figures> {
    let leader = bench.leader().await?;
    let mut figures = bench.process(&leader)?.memory_as_leader()?;

    let request = ListVolumesRequest { max_entries: PAGE_VOLUMES, ..Default::default() };
    let page = timed_call(bench.csi(&leader)?.controller().list_volumes(request)).await?;
    figures.push(("ListVolumes, a page of up to 500, ms", millis(page)));

    let begun = Instant::now();
    let access =
        Access::load(&bench.cluster.access_file()?).map_err(|mistakes| anyhow!(mistakes.join("; ")))?;
    let listed = ctl::list_volumes(&access, LIST_LIMIT).await;
    let listed = listed.map_err(|failure| anyhow!("cannot list the volumes: {failure:?}"))?.volumes;
    figures.push(("the list of ctl volumes, ms", millis(begun.elapsed())));
    let is_complete = listed.len() as u64 >= volumes && listed.is_sorted_by(|one, next| one.id < next.id);
    ensure!(is_complete, "the list has {} entries, but not each of the {volumes} volumes once", listed.len());

    bench.cluster.kill(&leader)?;
    figures.push(("restart to the first request, ms", millis(timed_call(bench.restart(&leader)).await?)));
    Ok(figures)
}
