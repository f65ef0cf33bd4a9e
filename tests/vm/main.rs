//! Tests the driver with the kernel's NVMe/TCP, in virtual machines with stock kernels ([`tests::vm`]).
//!
//! Each kind of appliance has a lab. Its cases run one after the other, with their own volumes, and continue after a failed one. The
//! run fails if a case fails, if a machine's console or a program's log has an alarm, or if a machine or
//! program stopped unexpectedly. At the end it prints the duration of each step of staging and unstaging.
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
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use lab::dev::Appliance;
use node::Step;
use tests::vm::{Artifacts, VmLab};
use tokio::time::timeout;

use cases::{Case, LABS};
use durations::Durations;

/// Time limit of a case, which only ends one that hangs. The longest takes about 100 s, and 220 s on a busy host.
const CASE_LIMIT_S: u64 = 600;
/// The same for a case with a mirrored pair, which boots servers and copies disks again and again.
const PAIR_LIMIT_S: u64 = 3_600;

/// Time limit of the run, after which it ends with all machines.
const RUN_LIMIT_S: u64 = 3_600;
const LONG_RUN_LIMIT_S: u64 = 3 * RUN_LIMIT_S;

/// Steps whose duration a run of all cases must have measured.
const MEASURED: &[Step] = &[Step::Connected, Step::Probed, Step::Formatted, Step::Mounted];

#[tokio::main]
async fn main() -> ExitCode {
    let (flags, words): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|word| word.starts_with('-'));
    if flags.iter().any(|flag| flag == "--skip") && words.iter().any(|word| word == "virtual-machines") {
        return ExitCode::SUCCESS;
    }
    // Other flags of cargo's test harness are ignored.
    if flags.iter().any(|flag| flag == "--list") {
        LABS.iter().flat_map(|(_, cases)| *cases).for_each(|case| println!("{}: test", case.name));
        return ExitCode::SUCCESS;
    }
    let with_long = flags.iter().any(|flag| flag == "--long");
    let limit_s = if with_long { LONG_RUN_LIMIT_S } else { RUN_LIMIT_S };
    let run = timeout(Duration::from_secs(limit_s), run(&words, with_long)).await;
    // tests/all counts the results in the format of cargo's test harness.
    match run.unwrap_or_else(|_| Err(anyhow!("the run exceeded its limit of {limit_s} s"))) {
        Ok(passed) => {
            println!("test result: ok. {passed} passed; 0 failed; 0 ignored");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("test result: FAILED. {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the cases whose names contain one of `words`. Returns their number if all passed and there was no
/// alarm.
async fn run(words: &[String], with_long: bool) -> Result<usize> {
    let mut results = Vec::new();
    for (appliance, cases) in LABS {
        let cases: Vec<Case> = cases.iter().copied().filter(|case| with_long || !case.is_long()).collect();
        results.push(run_lab(appliance, &cases, words).await);
    }
    let passed: usize = results.into_iter().sum::<Result<_>>()?;
    ensure!(passed > 0, "no case name contains one of {words:?}; --list shows all names");
    Ok(passed)
}

async fn run_lab(appliance: Appliance, cases: &[Case], words: &[String]) -> Result<usize> {
    let is_selected =
        |case: &Case| words.is_empty() || words.iter().any(|word| case.name.contains(word.as_str()));
    let selected: Vec<Case> = cases.iter().copied().filter(is_selected).collect();
    if selected.is_empty() {
        return Ok(0);
    }
    let started = Instant::now();
    let artifacts = Artifacts::find()?;
    println!("vm: {}", artifacts.versions()?);
    let mut lab = VmLab::start(artifacts, appliance).await.context("cannot start the lab")?;
    println!("vm: the lab is ready after {:.1} s; {} cases", started.elapsed().as_secs_f64(), selected.len());
    let mut durations = Durations::default();
    let (mut failures, mut has_failed) = (0, false);
    for case in &selected {
        has_failed = !passes(*case, &mut lab, has_failed).await;
        failures += usize::from(has_failed);
        if let Err(error) = durations.update(&lab).await {
            println!("vm: cannot read the durations after {}: {error:#}", case.name);
        }
    }
    durations.print();
    println!("vm: {} cases in {:.1} s", selected.len(), started.elapsed().as_secs_f64());
    let alarms = lab.alarms().len();
    ensure!(
        failures == 0 && alarms == 0,
        "{} passed; {failures} failed; 0 ignored; {alarms} alarms",
        selected.len() - failures
    );
    if selected.len() == cases.len() {
        durations.expect(MEASURED)?;
    }
    Ok(selected.len())
}

/// Runs one case with all machines and programs running, then checks for alarms. Returns whether the case
/// passed.
async fn passes(case: Case, lab: &mut VmLab, last_has_failed: bool) -> bool {
    let (started, alarms) = (Instant::now(), lab.alarms().len());
    let work = async {
        lab.start_stopped(last_has_failed).await.context("cannot start stopped machines and programs")?;
        (case.run)(lab).await
    };
    let limit_s = if case.name.contains("_pair_") { PAIR_LIMIT_S } else { CASE_LIMIT_S };
    let result = timeout(Duration::from_secs(limit_s), work)
        .await
        .unwrap_or_else(|_| Err(anyhow!("the case exceeded its limit of {limit_s} s")));
    let took = started.elapsed().as_secs_f64();
    match &result {
        Ok(()) => println!("PASS {took:6.1} s  {}", case.name),
        Err(error) => {
            println!("FAIL {took:6.1} s  {}: {error:#}", case.name);
            lab.print_logs().await;
        }
    }
    lab.check_alarms(result.is_err()).await;
    for alarm in lab.alarms().iter().skip(alarms) {
        println!("ALARM after {}: {alarm}", case.name);
    }
    result.is_ok()
}
