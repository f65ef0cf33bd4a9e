//! Chaos with real processes: three controllers, node plugins, a simulated appliance, permanently active
//! clients, and a nemesis that mainly kills the leader during migrations.
//!
//! Real: the program under test, its processes, sockets, TLS and ledger on disk, and the namespaces, firewall
//! rules, file systems and signals that cause the faults. Simulated: RouterOS or a Linux server's NVMe target, and the
//! nodes' connections and mounts (the fake fabric, which records each change with the machine's monotonic
//! clock).
//!
//! A run: `lab` starts everything; `clients` and `nemesis` run while `watch` and `ledger` poll the
//! controllers; all faults are healed and the clients stop; `finish` waits for convergence and reads
//! everything; the history is checked.

mod appliance;
mod clients;
mod clock;
mod disk;
mod endpoints;
mod finish;
mod lab;
mod ledger;
mod nemesis;
mod network;
mod phases;
mod recorder;
mod report;
mod sanity;
mod verdict;
mod watch;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ::lab::dev::Appliance;
use anyhow::{Context, Result, bail, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use commands::termination;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use tokio_util::sync::CancellationToken;

use lab::{Capabilities, Lab};
use nemesis::{ALL, Kind, Nemesis, Plan, SERVICE_KILL};
use report::Totals;

pub use sanity::{AccessType, SanityArguments, sanity};
pub use verdict::{JudgeArguments, judge};

/// Interval of the progress lines.
const PROGRESS: Duration = Duration::from_secs(5);
/// How long clients may take to finish after all faults are healed.
const CLIENTS_LIMIT_S: u64 = 130;
/// Duration of the faults in one round of a soak. Each round has a new cluster.
const ROUND: Duration = Duration::from_secs(240);
/// Leaders to kill in one round.
const ROUND_KILLS: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum NetworkMode {
    /// Each controller in its own network namespace; requires root
    Namespaces,
    /// All controllers on the loopback interface; without network faults
    Loopback,
}

/// Arguments of all commands with real processes.
#[derive(Debug, Clone, Args)]
pub struct ProcessArguments {
    /// Program under test [default: rds-csi in the directory of this program]
    #[arg(long, value_name = "PATH")]
    program: Option<PathBuf>,
    /// Network of the controllers [default: namespaces for root, otherwise loopback]
    #[arg(long, value_enum)]
    network: Option<NetworkMode>,
    /// What stores the volumes
    #[arg(long, value_enum, default_value_t)]
    appliance: Appliance,
}

#[derive(Debug, Args)]
pub struct RunArguments {
    #[command(flatten)]
    processes: ProcessArguments,
    /// Duration of the fault injection, in seconds
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Number of leaders that must be killed during migrations. A run that is short of them continues, and fails after
    /// three times its duration
    #[arg(long, default_value_t = 30)]
    min_kills: usize,
    /// The same for the service of a Linux server
    #[arg(long, default_value_t = 0)]
    min_service_kills: usize,
    /// Seed for the choice of faults and client actions [default: random]. Runs with real processes are not
    /// reproducible
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only this fault; can be repeated. Leaders are killed only if that is one of them
    #[arg(long = "fault", value_name = "NAME", value_parser = PossibleValuesParser::new(fault_names()))]
    faults: Vec<String>,
    /// How long clients may take to finish after all faults are healed, in seconds
    #[arg(long, default_value_t = CLIENTS_LIMIT_S)]
    patience: u64,
    /// Write the recorded history to this file, as JSON; a failed run always keeps it in its directory
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct SoakArguments {
    #[command(flatten)]
    processes: ProcessArguments,
    /// Number of leaders to kill during migrations
    #[arg(long, default_value_t = 1_000)]
    kills: usize,
}

impl ProcessArguments {
    fn program(&self) -> Result<PathBuf> {
        let program = match &self.program {
            Some(program) => program.clone(),
            None => std::env::current_exe()
                .context("cannot find this program's own file")?
                .with_file_name("rds-csi"),
        };
        ensure!(program.is_file(), "{} is missing: cargo build --package rds-csi", program.display());
        program.canonicalize().with_context(|| format!("cannot resolve {}", program.display()))
    }

    fn capabilities(&self, program: &Path) -> Result<Capabilities> {
        let is_root = rustix::process::geteuid().is_root();
        let namespaced = match self.network {
            Some(place) => place == NetworkMode::Namespaces,
            None => is_root,
        };
        ensure!(is_root || !namespaced, "--network namespaces requires root");
        let capabilities = Capabilities::of(program, namespaced, self.appliance)?;
        let faults = [
            ("failpoints", capabilities.failpoints),
            ("network", capabilities.network),
            ("disks", capabilities.disks),
            ("wall clocks", capabilities.clocks),
        ];
        for (what, reason) in
            faults.into_iter().filter_map(|(what, is_possible)| Some((what, is_possible.err()?)))
        {
            println!("{what} faults: skipped, {reason}");
        }
        Ok(capabilities)
    }
}

/// Names of all faults, as in the tables.
pub fn fault_names() -> impl Iterator<Item = &'static str> {
    ALL.iter().map(|kind| kind.name())
}

/// The faults with these names, or all. Fails if this machine does not support a named fault.
fn kinds_of(names: &[String], capabilities: &Capabilities) -> Result<Vec<Kind>> {
    if names.is_empty() {
        return Ok(ALL.to_vec());
    }
    let one = |name: &String| {
        let kind = Kind::named(name).with_context(|| format!("there is no fault {name}"))?;
        match kind.check_support(capabilities) {
            Ok(()) => Ok(kind),
            Err(reason) => bail!("--fault {name:?} is not possible: {reason}"),
        }
    };
    names.iter().map(one).collect()
}

/// Runs once. Fails on a violation, a problem, or too few killed leaders.
pub async fn run(arguments: RunArguments) -> Result<()> {
    let program = arguments.processes.program()?;
    let capabilities = arguments.processes.capabilities(&program)?;
    let seed = arguments.seed.unwrap_or_else(|| rand::rng().random());
    let kinds = kinds_of(&arguments.faults, &capabilities)?;
    if let Err(reason) = SERVICE_KILL.check_support(&capabilities) {
        ensure!(arguments.min_service_kills == 0, "--min-service-kills {reason}");
    }
    let plan = Plan {
        duration: Duration::from_secs(arguments.seconds),
        kills: arguments.min_kills,
        service_kills: arguments.min_service_kills,
        kinds,
        patience: Duration::from_secs(arguments.patience),
    };
    let mut totals = Totals::default();
    until_signal(round(&program, capabilities, seed, &plan, &mut totals, arguments.history.as_deref()))
        .await?;
    totals.print();
    verdict_of(&totals, arguments.min_kills)?;
    let (killed, wanted) = (totals.service_kills_in_migration, arguments.min_service_kills);
    ensure!(killed >= wanted, "the service was killed only {killed} of {wanted} times during migrations");
    Ok(())
}

/// Runs round after round, each with a new cluster, until enough leaders were killed.
pub async fn soak(arguments: SoakArguments) -> Result<()> {
    let program = arguments.processes.program()?;
    let capabilities = arguments.processes.capabilities(&program)?;
    let patience = Duration::from_secs(CLIENTS_LIMIT_S);
    let plan = Plan { duration: ROUND, kills: ROUND_KILLS, service_kills: 0, kinds: ALL.to_vec(), patience };
    let mut totals = Totals::default();
    while totals.kills_in_migration < arguments.kills {
        until_signal(round(&program, capabilities.clone(), rand::rng().random(), &plan, &mut totals, None))
            .await?;
        println!(
            "soak: {} of {} leaders killed during migrations, {} s",
            totals.kills_in_migration,
            arguments.kills,
            totals.ran.as_secs()
        );
        if !totals.problems.is_empty() || !totals.violations.is_empty() {
            break;
        }
    }
    totals.print();
    let never = totals.never_exercised();
    ensure!(never.is_empty(), "these faults never hit a migration: {}", never.join(", "));
    verdict_of(&totals, arguments.kills)
}

/// Runs the work until it ends or a signal arrives. Dropping the work removes its processes, mounts and
/// namespaces.
async fn until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let stop = termination::on_signal()?;
    tokio::select! {
        done = work => done,
        () = stop.cancelled() => bail!("interrupted"),
    }
}

fn verdict_of(totals: &Totals, kills: usize) -> Result<()> {
    ensure!(totals.violations.is_empty(), "{} violations", totals.violations.len());
    ensure!(totals.problems.is_empty(), "{} problems", totals.problems.len());
    ensure!(
        totals.kills_in_migration >= kills,
        "only {} of {kills} leaders were killed during migrations",
        totals.kills_in_migration
    );
    Ok(())
}

/// Runs one cluster, from its start to the check of its history.
async fn round(
    program: &Path,
    capabilities: Capabilities,
    seed: u64,
    plan: &Plan,
    totals: &mut Totals,
    history_file: Option<&Path>,
) -> Result<()> {
    println!("seed {seed}, {} s", plan.duration.as_secs());
    let began = Instant::now();
    let mut random = StdRng::seed_from_u64(seed);
    let lab = phases::within("the start", phases::START_LIMIT, Lab::start(program, capabilities)).await?;
    let lab = Arc::new(lab);
    let mut watchers = watchers(&lab);
    ensure!(lab.watch.leader_after(0, Duration::from_secs(10)).await.is_some(), "no leader after 10 s");
    let stop = CancellationToken::new();
    let mut clients = clients::start(&lab, &mut random, &stop);
    let mut nemesis = Nemesis::new(lab.clone(), random);
    let limit = plan.longest() + phases::FAULT_LIMIT;
    let injected = tokio::select! {
        injected = phases::within("fault injection", limit, nemesis.run(plan)) => injected,
        never = progress(&lab) => match never {},
    };
    if let Err(error) = injected {
        lab.recorder.problem(format!("fault injection failed: {error:#}"));
    }
    lab.heal()?;
    stop.cancel();
    let ended = timeout(plan.patience, async {
        while let Some(ended) = clients.join_next().await {
            if let Err(error) = ended {
                lab.recorder.problem(format!("a client panicked: {error}"));
            }
        }
    });
    if ended.await.is_err() {
        let limit = plan.patience.as_secs();
        lab.recorder.problem(format!("clients have not finished {limit} s after all faults were healed"));
        clients.shutdown().await;
    }
    let convergence = finish::converge(&lab).await;
    println!("converged after {} ms", convergence.as_millis());
    for panic in lab.panics() {
        lab.recorder.problem(panic);
    }
    let history = phases::within("the final read", phases::READING_LIMIT, finish::history(&lab)).await?;
    let history = Arc::new(history);
    totals.ran += began.elapsed();
    totals.add(&history, &nemesis.skipped);
    let violations = phases::judge(&history).await.unwrap_or_else(|error| {
        lab.recorder.problem(format!("cannot check the history: {error:#}"));
        Vec::new()
    });
    let problems = lab.recorder.problems();
    let has_failed = !problems.is_empty() || !violations.is_empty();
    totals.problems.extend(problems);
    totals.violations.extend(violations);
    drop(nemesis);
    let ended = async {
        watchers.shutdown().await;
        Ok(())
    };
    phases::within("the shutdown", phases::END_LIMIT, ended).await?;
    let mut lab = Arc::into_inner(lab).context("a task still uses the run's environment")?;
    if has_failed {
        let directory = lab.keep_directory();
        write_history(&history, &directory.join("history.json"))?;
        println!("seed {seed} failed; logs and history: {}", directory.display());
    }
    if let Some(file) = history_file {
        write_history(&history, file)?;
    }
    Ok(())
}

fn write_history(history: &invariants::history::History, file: &Path) -> Result<()> {
    let text = serde_json::to_string(history).context("cannot serialize the history")?;
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// Starts the tasks that poll the controllers. They end when the set is dropped.
fn watchers(lab: &Arc<Lab>) -> JoinSet<()> {
    let mut watchers = JoinSet::new();
    let mut watch = |ended: std::pin::Pin<Box<dyn Future<Output = Result<()>> + Send>>, lab: Arc<Lab>| {
        watchers.spawn(async move {
            if let Err(error) = ended.await {
                lab.recorder.problem(format!("a polling task failed: {error:#}"));
            }
        });
    };
    for name in lab.endpoints.controllers() {
        let (one, other) = (lab.clone(), name.clone());
        watch(Box::pin(async move { watch::statuses(&one, &other).await }), lab.clone());
        let one = lab.clone();
        watch(Box::pin(async move { watch::votes(&one, &name).await }), lab.clone());
    }
    let one = lab.clone();
    watch(Box::pin(async move { ledger::poll(&one).await }), lab.clone());
    watchers
}

async fn progress(lab: &Lab) -> std::convert::Infallible {
    let mut ticks = interval(PROGRESS);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let (operations, faults) = lab.recorder.counts();
        let kills = lab.recorder.hit_in_migration(nemesis::is_kill_of_leader);
        let leader = lab.watch.leader();
        let leading = leader
            .as_ref()
            .map_or("no leader".to_owned(), |one| format!("leader {} in term {}", one.name, one.term));
        let migrations = leader.map_or(0, |one| one.migrations);
        println!(
            "{:>4} s: {operations} operations, {faults} faults, {kills} leaders killed during migrations, {} \
             problems; {leading}, {migrations} migrations; {}",
            lab.recorder.now() / 1_000_000,
            lab.recorder.problems().len(),
            lab.recorder.current_fault(),
        );
    }
}
