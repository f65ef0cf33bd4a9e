//! `chaos sim`: runs seeds on one or more threads, and reports violations.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use rand::RngExt;
use rustix::time::{ClockId, clock_gettime};

use super::appliance::ApplianceKind;
use super::recorder::{self, Violation};
use super::run::{Flaw, Seed, SeedResult, run_focused};
use super::runtime::wall_now_ms;
use crate::exposures;
use crate::focus::Focus;
use crate::recorder::statistics::Statistics;

const DEFAULT_SEEDS: u64 = 100;
/// Interval of the progress line.
const PROGRESS: Duration = Duration::from_secs(5);
/// Number of events that are printed for a failed seed.
const EVENTS_SHOWN: usize = 120;

#[derive(Debug, Clone, Args)]
pub struct SimArguments {
    /// What stores the volumes [default: routeros with --first, otherwise each in turn]
    #[arg(long, value_enum)]
    appliance: Option<ApplianceKind>,
    /// Number of seeds [default: 100, or unlimited with --minutes or --hours]
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed; the others follow it [default: random]
    #[arg(long)]
    first: Option<u64>,
    #[command(flatten)]
    focus: Focus,
    /// Stop after this time, in minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// Stop after this much simulated time, in hours
    #[arg(long)]
    hours: Option<u32>,
    /// Go on after a seed has violated an invariant
    #[arg(long)]
    keep_going: bool,
    /// Print the last events of each seed
    #[arg(long)]
    story: bool,
    /// Print all events immediately
    #[arg(long)]
    follow: bool,
    /// File that accumulates the statistics of all runs
    #[arg(long)]
    totals: Option<PathBuf>,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Plant this bug; requires a program that was built with planted bugs
    #[arg(long)]
    bug: Option<String>,
    /// In place of seeds, play the story that would expose the planted bug with this name
    #[arg(long, value_name = "NAME", conflicts_with_all = ["appliance", "seeds", "first"])]
    story_of: Option<String>,
}

/// The violations of a seed, and the number of volumes for which linearizability is undecided.
#[must_use]
pub fn check(result: &SeedResult) -> (Vec<Violation>, usize) {
    let report = match &result.lost_ledger {
        None => invariants::judge(&result.history),
        Some(lost) => {
            let (mut before, after) =
                (invariants::judge(&lost.before), invariants::judge(&lost.after(&result.history)));
            // The first cluster has no end at which all agree.
            before.violations.retain(|found| found.invariant != "I9");
            before.violations.extend(after.violations);
            before.given_up.extend(after.given_up);
            before
        }
    };
    // A run that has failed has no end to judge.
    let is_unfinished = result.history.end.is_none() && !result.violations.is_empty();
    let violations =
        report.violations.into_iter().filter(|found| !(is_unfinished && found.invariant == "I9"));
    let violations =
        violations.map(|found| Violation { invariant: found.invariant.to_owned(), what: found.what });
    // The checks of the history come first, as they do not depend on the code under test.
    (violations.chain(result.violations.iter().cloned()).collect(), report.given_up.len())
}

struct Run<'a> {
    arguments: &'a SimArguments,
    first: u64,
    count: u64,
    next: AtomicU64,
    running: AtomicUsize,
    is_over: AtomicBool,
    started: Instant,
    totals: Mutex<Statistics>,
}

impl SimArguments {
    /// Fails if an invariant is violated, or if the run covers too little.
    pub fn run(&self) -> Result<()> {
        self.focus.check(self.appliance_at(0))?;
        plant(self.bug.as_deref())?;
        if self.follow {
            recorder::print_events();
        }
        if let Some(name) = &self.story_of {
            return play_story(name);
        }
        let limit = if self.minutes.is_some() || self.hours.is_some() { u64::MAX } else { DEFAULT_SEEDS };
        let count = self.seeds.unwrap_or(limit);
        let first = self.first.unwrap_or_else(|| u64::from(rand::rng().random::<u32>()) << 16);
        println!("first seed {first}");
        let run = Run {
            arguments: self,
            first,
            count,
            next: AtomicU64::new(0),
            running: AtomicUsize::new(self.jobs.max(1)),
            is_over: AtomicBool::new(false),
            started: Instant::now(),
            totals: Mutex::default(),
        };
        thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| run.run_seeds());
            }
            run.show_progress();
        });
        run.conclude()
    }

    /// The appliance of the run with this position. A seed that is named alone has always meant RouterOS.
    fn appliance_at(&self, position: u64) -> ApplianceKind {
        let kinds = ApplianceKind::value_variants();
        let in_turn = kinds[usize::try_from(position % kinds.len() as u64).unwrap_or(0)];
        self.appliance.unwrap_or(if self.first.is_some() { ApplianceKind::RouterOs } else { in_turn })
    }
}

fn play_story(name: &str) -> Result<()> {
    let violations = exposures::play(name).with_context(|| {
        let names = Vec::from_iter(exposures::bugs().map(planted::Bug::name));
        format!("--story-of {name}: only these have a story: {}", names.join(", "))
    })?;
    if violations.is_empty() {
        println!("the story violates no invariant");
        return Ok(());
    }
    println!("failing story {name}: chaos sim --story-of {name}");
    println!("found: by its story");
    violations.iter().for_each(|found| println!("violation: {}: {}", found.invariant, found.what));
    bail!("the story violates an invariant")
}

/// CPU time of this thread.
fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn plant(name: Option<&str>) -> Result<()> {
    let Some(name) = name else { return Ok(()) };
    let bug = planted::BUGS.iter().copied().find(|bug| bug.name() == name);
    let bug = bug.with_context(|| format!("unknown bug {name}"))?;
    planted::set_wall_clock(|| Duration::from_millis(wall_now_ms()));
    #[cfg(planted)]
    {
        planted::plant(Some(bug));
        println!("planted bug: {}", bug.name());
        Ok(())
    }
    #[cfg(not(planted))]
    bail!(
        "cannot plant {}: this program was built without planted bugs; build it with \
         RUSTC_WORKSPACE_WRAPPER=$PWD/chaos/planted-build cargo build -p chaos",
        bug.name()
    )
}

impl Run<'_> {
    fn seed(&self, number: u64) -> Option<Seed> {
        let is_late = self
            .arguments
            .minutes
            .is_some_and(|minutes| self.started.elapsed() >= Duration::from_secs(minutes.saturating_mul(60)));
        if number >= self.count || is_late || self.is_over.load(Ordering::Relaxed) {
            return None;
        }
        Some(Seed { appliance: self.arguments.appliance_at(number), number: self.first.wrapping_add(number) })
    }

    fn run_seeds(&self) {
        while let Some(seed) = self.seed(self.next.fetch_add(1, Ordering::Relaxed)) {
            let (started, cpu_before) = (Instant::now(), thread_cpu());
            let result = catch_unwind(AssertUnwindSafe(|| {
                let result = run_focused(seed, Flaw::None, &self.arguments.focus);
                let checked = check(&result);
                (result, checked)
            }));
            let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
            totals.real_micros += micros(started.elapsed());
            totals.cpu_micros += micros(thread_cpu().saturating_sub(cpu_before));
            match result {
                Ok((result, checked)) => self.add(&mut totals, &result, checked),
                Err(panic) => {
                    let text = panic.downcast_ref::<String>().map(String::as_str);
                    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
                    let what = text.unwrap_or("panic without a message").replace('\n', " ");
                    totals.seeds += 1;
                    self.fail(&mut totals, seed, &[Violation { invariant: "panic".to_owned(), what }]);
                }
            }
        }
        self.running.fetch_sub(1, Ordering::Relaxed);
    }

    fn add(
        &self,
        totals: &mut Statistics,
        result: &SeedResult,
        (violations, undecided): (Vec<Violation>, usize),
    ) {
        totals.add(result);
        totals.undecided += undecided as u64;
        if self.arguments.hours.is_some_and(|hours| totals.cluster_hours() >= f64::from(hours)) {
            self.is_over.store(true, Ordering::Relaxed);
        }
        if self.arguments.story || !violations.is_empty() {
            let skipped = result.events.len().saturating_sub(EVENTS_SHOWN);
            println!("last events of seed {}:", result.seed.number);
            result.events.iter().skip(skipped).for_each(|line| println!("  {line}"));
            println!("seed {}: digest {:016x}", result.seed.number, result.digest);
        }
        if !violations.is_empty() {
            self.fail(totals, result.seed, &violations);
        }
    }

    fn fail(&self, totals: &mut Statistics, Seed { appliance, number }: Seed, violations: &[Violation]) {
        totals.violations += 1;
        let focus = &self.arguments.focus;
        println!(
            "failing seed {number}: chaos sim --appliance {appliance}{focus} --first {number} --seeds 1 --story"
        );
        println!("found: after {} seeds, with {appliance} {number}", totals.seeds);
        violations.iter().for_each(|found| println!("violation: {}: {}", found.invariant, found.what));
        self.is_over.fetch_or(!self.arguments.keep_going, Ordering::Relaxed);
    }

    fn show_progress(&self) {
        let mut shown = Instant::now();
        while self.running.load(Ordering::Relaxed) > 0 {
            thread::sleep(Duration::from_millis(50));
            if shown.elapsed() >= PROGRESS {
                shown = Instant::now();
                println!("{}", self.progress());
            }
        }
    }

    fn progress(&self) -> String {
        let totals = &self.totals.lock().unwrap_or_else(PoisonError::into_inner);
        let seconds = self.started.elapsed().as_secs_f64();
        format!(
            "{} seeds, {:.2} cluster-hours simulated, {:.0} times faster than real time ({:.0} for each busy core), \
             {:.0} faults an hour, {} migrations, {} reaped, {} leaders hit in migration, {} violations, \
             {} volumes undecided",
            totals.seeds,
            totals.cluster_hours(),
            totals.cluster_hours() * 3600.0 / seconds,
            totals.speed_of_a_core(),
            totals.faults_an_hour(),
            totals.migrations,
            totals.reaped,
            totals.leaders_hit_in_migration,
            totals.violations,
            totals.undecided,
        )
    }

    fn conclude(self) -> Result<()> {
        println!("{}", self.progress());
        let totals = self.totals.into_inner().unwrap_or_else(PoisonError::into_inner);
        println!("{}", totals.table());
        if let Some(path) = &self.arguments.totals {
            let mut all = Statistics::load(path)?;
            all.merge(&totals);
            all.save(path)?;
            let hours = all.real_micros as f64 / 3.6e9;
            println!(
                "all runs: {} seeds, {:.1} cluster-hours in {hours:.2} thread-hours, {:.0} times faster than real time \
                 for each busy core, {:.0} faults an hour, {} migrations, {} violations",
                all.seeds,
                all.cluster_hours(),
                all.speed_of_a_core(),
                all.faults_an_hour(),
                all.migrations,
                all.violations
            );
        }
        if totals.violations > 0 {
            bail!("invariants are violated in {} seeds, which are named above the tables", totals.violations);
        }
        if totals.seeds == 0 {
            bail!("no seed was run");
        }
        let never = totals.uncovered();
        if !never.is_empty() && self.arguments.focus.is_empty() {
            bail!("never occurred, or never during a migration: {}", never.join(", "));
        }
        Ok(())
    }
}
