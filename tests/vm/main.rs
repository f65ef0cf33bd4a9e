//! Tests the driver with the kernel's NVMe/TCP, in virtual machines with stock kernels ([`tests::vm`]).
//!
//! Each kind of appliance has a lab. Its cases run one after the other, with their own volumes, and continue after a failed one. A
//! case also fails if a machine's console or a program's log has a new alarm, or if a machine or program stopped unexpectedly.
//! The last case of a lab prints the duration of each step of staging and unstaging.
//!
//! `cargo test -p tests --test vm -- grow reboot` runs only the cases whose names contain one of these words;
//! `-- --list` lists all cases, and `-- --skip virtual-machines` runs none. Cases whose names end with `_long` run only
//! with `-- --long`. With `SERVER_KERNEL=newest`, the servers run the kernel of `tests/vm/prepare newest` in place of Linux 6.12.

mod cases;
mod durations;
mod holder;
mod mirrored;
mod pool_disk;
mod qemu;
mod volume;
mod writer;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use lab::dev::Appliance;
use libtest_mimic::{Arguments, Trial};
use node::Step;
use tests::vm::{Artifacts, VmLab};
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use cases::{Case, LABS};
use durations::Durations;

/// Time limit of a case, which only ends one that hangs. The longest takes about 100 s, and 220 s on a busy host.
const CASE_LIMIT_S: u64 = 600;
/// The same for a case with a mirrored pair, which boots servers and copies disks again and again.
const PAIR_LIMIT_S: u64 = 3_600;

/// Time limit of the run, after which the machines end and the remaining cases fail.
const RUN_LIMIT_S: u64 = 3_600;
const LONG_RUN_LIMIT_S: u64 = 3 * RUN_LIMIT_S;

/// Steps whose duration a run of all cases must have measured.
const MEASURED: &[Step] = &[Step::Connected, Step::Probed, Step::Formatted, Step::Mounted];

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    harness: Arguments,
    /// Further filters, each of which selects cases
    more_filters: Vec<String>,
    /// Also run the cases whose names end with _long
    #[arg(long)]
    long: bool,
}

impl Options {
    fn selects(&self, case: &Case) -> bool {
        let trial = Trial::test(case.name, || Ok(()));
        let matches = |filter| !Arguments { filter, ..self.harness.clone() }.is_filtered_out(&trial);
        matches(self.harness.filter.clone()) || self.more_filters.iter().cloned().map(Some).any(matches)
    }
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if options.harness.skip.iter().any(|word| word == "virtual-machines") {
        return Ok(ExitCode::SUCCESS);
    }
    let runtime = Runtime::new()?;
    let limit_s = if options.long { LONG_RUN_LIMIT_S } else { RUN_LIMIT_S };
    let deadline = Instant::now() + Duration::from_secs(limit_s);
    // A long case is left out, not ignored: tests/all runs ignored tests too.
    let with_long = options.long || options.harness.list;
    let mut trials = Vec::new();
    for (appliance, cases) in LABS {
        let available = Vec::from_iter(cases.iter().copied().filter(|case| with_long || !case.is_long()));
        let selected = Vec::from_iter(available.iter().copied().filter(|case| options.selects(case)));
        let series = Arc::new(Series {
            appliance,
            count: selected.len(),
            has_all_cases: selected.len() == available.len(),
            running: Mutex::default(),
        });
        for (index, case) in selected.into_iter().enumerate() {
            let series = series.clone();
            let runtime = runtime.handle().clone();
            trials.push(Trial::test(case.name, move || {
                let result = runtime.block_on(async {
                    let exceeded = || format!("the run exceeded its limit of {limit_s} s");
                    ensure!(Instant::now() < deadline, exceeded());
                    timeout_at(deadline, series.run(index, case)).await.with_context(exceeded)?
                });
                result.map_err(|error| format!("{error:#}").into())
            }));
        }
    }
    ensure!(
        !trials.is_empty(),
        "the arguments select no case; --list shows all names, and --long adds the long cases"
    );
    let in_order = Arguments { filter: None, test_threads: Some(1), ..options.harness };
    Ok(libtest_mimic::run(&in_order, trials).exit_code())
}

/// The selected cases of one lab. The first one starts the lab, and the last one ends it.
struct Series {
    appliance: Appliance,
    count: usize,
    has_all_cases: bool,
    /// Each case takes the lab and puts it back, so a panic or the run's limit ends the machines.
    running: Mutex<Option<Running>>,
}

struct Running {
    lab: VmLab,
    durations: Durations,
    last_has_failed: bool,
    /// The number of alarms that have failed earlier cases.
    alarms: usize,
}

impl Series {
    async fn run(&self, index: usize, case: Case) -> Result<()> {
        let mut running = match index {
            0 => Running::start(self.appliance).await?,
            _ => self.running.lock().await.take().context("the lab has ended with an earlier case")?,
        };
        let result = running.run(case).await;
        if let Err(error) = running.durations.update(&running.lab).await {
            println!("vm: cannot read the durations after {}: {error:#}", case.name);
        }
        if index + 1 < self.count {
            *self.running.lock().await = Some(running);
            return result;
        }
        running.durations.print();
        result?;
        if self.has_all_cases { running.durations.expect(MEASURED) } else { Ok(()) }
    }
}

impl Running {
    async fn start(appliance: Appliance) -> Result<Self> {
        let started = Instant::now();
        let artifacts = Artifacts::find()?;
        println!("vm: {}", artifacts.versions()?);
        let lab = VmLab::start(artifacts, appliance).await.context("cannot start the lab")?;
        println!("vm: the lab is ready after {:.1} s", started.elapsed().as_secs_f64());
        Ok(Self { lab, durations: Durations::default(), last_has_failed: false, alarms: 0 })
    }

    /// Runs one case with all machines and programs running, then checks for alarms.
    async fn run(&mut self, case: Case) -> Result<()> {
        let started = Instant::now();
        let work = async {
            self.lab
                .start_stopped(self.last_has_failed)
                .await
                .context("cannot start stopped machines and programs")?;
            (case.run)(&mut self.lab).await
        };
        let limit_s = if case.name.contains("_pair_") { PAIR_LIMIT_S } else { CASE_LIMIT_S };
        let result = timeout(Duration::from_secs(limit_s), work)
            .await
            .unwrap_or_else(|_| Err(anyhow!("the case exceeded its limit of {limit_s} s")));
        print!("{:6.1} s  ", started.elapsed().as_secs_f64());
        if let Err(error) = &result {
            println!("{} has failed: {error:#}", case.name);
            self.lab.print_logs().await;
        }
        self.last_has_failed = result.is_err();
        self.lab.check_alarms(self.last_has_failed).await;
        let known = std::mem::replace(&mut self.alarms, self.lab.alarms().len());
        for alarm in self.lab.alarms().iter().skip(known) {
            println!("ALARM after {}: {alarm}", case.name);
        }
        result?;
        ensure!(self.alarms == known, "the case has raised {} alarms", self.alarms - known);
        Ok(())
    }
}
