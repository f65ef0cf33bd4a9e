//! Measures what short timers cost: CPU time while idle, and needless elections on an overloaded machine.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use clap::Args;
use commands::output::print;
use commands::table::Table;

use super::frame::{Bench, LOAD, SETTLING, builder};

const OVERLOAD_SECONDS: u64 = 5;
const BUSY_THREADS_PER_CORE: usize = 4;
const SYNCED_BYTES: usize = 64 << 20;

/// Count needless elections with different timers while the processors and the disk are overloaded
///
/// This slows down everything else on the machine.
#[derive(Debug, Args)]
pub(super) struct TimersArguments {
    /// Values of election_min_ms; heartbeat_ms is a third of it, and election_max_ms twice as much
    #[arg(long, value_name = "MS,...", value_delimiter = ',', default_value = "30,75,150", value_parser = clap::value_parser!(u32).range(15..=3_000))]
    election_min_ms: Vec<u32>,
    /// Number of overloads for each value; each lasts 5 s, and follows an idle time
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    overloads: u32,
}

pub(super) async fn measure(arguments: &TimersArguments) -> anyhow::Result<()> {
    let mut table = Table::new(["ELECTION_MIN_MS", "IDLE CPU, %", "ELECTIONS", "SLOWEST PUBLISH, MS"]);
    for &ms in &arguments.election_min_ms {
        eprintln!("election_min_ms = {ms}");
        let mut bench = Bench::with_volumes(builder().election_min_ms(ms)).await?;
        let replica = bench.leader().await?;
        let first_term = bench.status(&replica).await?.term;
        let mut idle_cpu = 0.0;
        let mut slowest_ms = 0.0_f64;
        for _ in 0..arguments.overloads {
            bench.forget_silent_leaders().await?;
            idle_cpu += bench.idle_cpu_percent(SETTLING).await? / f64::from(arguments.overloads);
            let directory = bench.cluster.directory().to_owned();
            let overloading = tokio::task::spawn_blocking(move || overload(&directory));
            let [publishes, _] = bench.publishes(&replica, LOAD, OVERLOAD_SECONDS).await?;
            slowest_ms = slowest_ms.max(publishes.ms(1.0));
            overloading.await??;
        }
        let elections = bench.status(&replica).await?.term - first_term;
        table.row([
            ms.to_string(),
            format!("{idle_cpu:.1}"),
            elections.to_string(),
            format!("{slowest_ms:.0}"),
        ]);
    }
    print(&table.render())
}

fn overload(directory: &Path) -> io::Result<()> {
    let until = Instant::now() + Duration::from_secs(OVERLOAD_SECONDS);
    thread::scope(|scope| {
        for _ in 0..BUSY_THREADS_PER_CORE * thread::available_parallelism()?.get() {
            scope.spawn(|| while Instant::now() < until {});
        }
        let data = vec![1; SYNCED_BYTES];
        while Instant::now() < until {
            let mut file = tempfile::tempfile_in(directory)?;
            file.write_all(&data)?;
            file.sync_data()?;
        }
        Ok(())
    })
}
