//! `chaos bugs`: shows that the suite finds bugs. It plants each known bug, one at a time, and searches until
//! an invariant is violated: in the simulator, and with real processes.
//!
//! Both run as child processes of this program. The simulator gets the bug with `--bug`, the driver's
//! processes through their environment.
//!
//! A child reports `violation: <invariant>: <text>`; the first such line counts as the finding. A line
//! `found: <text>` reports the effort, such as the number of seeds. Runs with real processes inject the faults
//! that expose the bug, all of which occur in ordinary runs, too. For a bug that few seeds expose, the simulator
//! first plays a story, or seeds with only some features and faults. The command fails if a bug is not found.

use std::fmt;
use std::process::{ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use planted::{BUGS, Bug};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

/// Extra time for the simulator: it finishes its current seed and checks it.
const SIM_GRACE: Duration = Duration::from_secs(60);
/// Time limit for each seed of the last search, which only ends a simulator that hangs.
const SEED_LIMIT_S: u64 = 10;
/// Seeds of the search with only some features and faults.
const FOCUSED_SEEDS: u64 = 100;
/// Extra time for a run with real processes. Each phase of a run has its own limit, and few runs need them
/// all.
const PROCESSES_GRACE: Duration = Duration::from_secs(420);
/// How long the clients of a run may take to finish. A planted bug can leave them without answers, so this is
/// short.
const PATIENCE_SECONDS: &str = "30";
/// How long a child may take to clean up after SIGTERM.
const END_LIMIT: Duration = Duration::from_secs(20);
const LINES_QUEUED: usize = 64;
/// Names the bug to plant in a process.
const BUG_VARIABLE: &str = "RDS_CSI_PLANTED_BUG";
/// Where a child keeps the files of a failed run.
const DIRECTORY_VARIABLE: &str = "TMPDIR";
/// Prefix of a line that reports a violation; case is ignored.
const VIOLATION: &str = "violation: ";
/// No finding: each run that breaks off reports this, whatever the cause.
const UNFINISHED: &str = "I9: the run has no final read";
/// Prefix of a line that reports the effort.
const FOUND: &str = "found: ";
/// Prefix of a line that has the command to repeat a seed or a story.
const FAILING: &str = "failing ";

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Search for this bug only; can be repeated
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Number of seeds that the simulator tries before a bug counts as not found
    #[arg(long, default_value_t = 2_000)]
    seeds: u64,
    /// How long the simulator searches before real processes do, in seconds; 0 leaves the simulator out
    #[arg(long, default_value_t = 60)]
    sim_seconds: u64,
    /// Duration of each run with real processes if the simulator did not find the bug, in seconds; 0 skips
    /// them
    #[arg(long, default_value_t = 60)]
    run_seconds: u64,
    /// Maximum number of runs with real processes for each bug
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// The faults that expose the bug in a run with real processes. None if the bug needs what only the simulator
/// exercises: Kubernetes, snapshots, a rollback of the pool, a second cluster, a pair, or an exact record of exports.
fn faults(bug: Bug) -> &'static [&'static str] {
    match bug {
        Bug::NoFsync => &["power cut on two", "power cut on three"],
        Bug::VoteNotPersisted => &["all controllers killed", "killed after vote"],
        Bug::NoLeaseCheck => &["partition both ways"],
        Bug::WallClockReaper => &["wall clock jumps"],
        Bug::NoNodeLimit | Bug::RevokingNotCounted => &["leader killed", "node plugin stopped"],
        Bug::SnapshotWithoutTombstones => &["replica wiped", "rolling restart"],
        Bug::AnswerBeforeCommit => &["fsync slow", "partition both ways"],
        Bug::RetryDuplicates => &["leader killed"],
        Bug::NoFence => &["appliance commands late and twice"],
        Bug::NoPermission => &["leader killed", "node plugin killed"],
        Bug::LostSessionIsProof => &["node plugin stopped", "node plugin killed"],
        Bug::ReapsInUse | Bug::ClockRestarts => &["leader killed", "follower killed"],
        Bug::CreateUndoneByRetry => &["appliance answers lost"],
        Bug::LateAttempts => &["partition both ways", "leader stopped past its lease"],
        Bug::CloneIsReboot => &["node cloned"],
        Bug::ForeignDirectory => &["replica directory copied", "replica directories swapped"],
        Bug::RollbackUnnoticed => &["replica rolled back"],
        Bug::UnknownAdmits
        | Bug::PendingIsMigrating
        | Bug::SourceNotHeld
        | Bug::RetryForgetsSource
        | Bug::UnansweredCutIsProof
        | Bug::CutExportReturns
        | Bug::PodDeletedBeforeCut
        | Bug::StalePromotion
        | Bug::LatePermission
        | Bug::ResyncTrusted
        | Bug::CacheTrusted
        | Bug::StuckFlushIgnored
        | Bug::TakeoverDuringVerification
        | Bug::UndoAfterRestore
        | Bug::ComparisonDuringRestore
        | Bug::GuardTakesOldest
        | Bug::CutWaitsForDeletions
        | Bug::TrashEndsEarly
        | Bug::TrashIsNotFree
        | Bug::TrashMakesNoRoom
        | Bug::HeldEntryEvicted
        | Bug::SharedBlocksForgotten
        | Bug::RollbackIgnoresAttachment
        | Bug::PublishDuringRollback
        | Bug::OwnerIgnored => &[],
    }
}

/// The features and faults of the first seeds, for a bug that few ordinary seeds expose.
const FOCUS: [(Bug, &str); 1] = [(
    // The server has to list its connections, and then be slow to confirm the cut.
    Bug::PodDeletedBeforeCut,
    "--feature dead-nodes --fault node-frozen --fault appliance-hangs --fault appliance-hangs \
     --fault appliance-hangs --fault watch-stuck --fault message-twice",
)];

/// The bugs in code for which the simulator has a model: sled's log, and the scripts for RouterOS.
const OF_PROCESSES: [Bug; 3] = [Bug::NoFsync, Bug::VoteNotPersisted, Bug::NoFence];

/// The bugs that show only with a Linux server.
const OF_LINUX: [Bug; 15] = [
    Bug::UnansweredCutIsProof,
    Bug::CutExportReturns,
    Bug::OwnerIgnored,
    Bug::PodDeletedBeforeCut,
    Bug::UndoAfterRestore,
    Bug::ComparisonDuringRestore,
    Bug::GuardTakesOldest,
    Bug::CutWaitsForDeletions,
    Bug::TrashEndsEarly,
    Bug::TrashIsNotFree,
    Bug::TrashMakesNoRoom,
    Bug::HeldEntryEvicted,
    Bug::SharedBlocksForgotten,
    Bug::RollbackIgnoresAttachment,
    Bug::PublishDuringRollback,
];

/// The bugs of a mirrored pair.
const OF_PAIR: [Bug; 6] = [
    Bug::StalePromotion,
    Bug::LatePermission,
    Bug::ResyncTrusted,
    Bug::CacheTrusted,
    Bug::StuckFlushIgnored,
    Bug::TakeoverDuringVerification,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finder {
    Simulator,
    Processes,
}

impl fmt::Display for Finder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Simulator => "simulator",
            Self::Processes => "processes",
        })
    }
}

/// What a child printed, and how it ended.
#[derive(Debug, Default, PartialEq, Eq)]
struct ChildOutput {
    /// The first violation: the invariant and the description.
    violation: Option<(String, String)>,
    /// How much it took to find the violation.
    after: Option<String>,
    /// The arguments that repeat the simulator's seed without the bug.
    repetition: Option<String>,
    last: String,
    /// The child exited with status 0 within its time limit.
    succeeded: bool,
}

impl ChildOutput {
    fn add_line(&mut self, line: &str) {
        let is_violation = |head: &str| head.eq_ignore_ascii_case(VIOLATION);
        if let Some((_, violation)) =
            line.split_at_checked(VIOLATION.len()).filter(|(head, _)| is_violation(head))
            && violation != UNFINISHED
        {
            let (invariant, what) = violation.split_once(": ").unwrap_or((violation, ""));
            self.violation.get_or_insert_with(|| (invariant.to_owned(), what.to_owned()));
        } else if let Some(after) = line.strip_prefix(FOUND) {
            self.after.get_or_insert_with(|| after.to_owned());
        } else if let Some((_, arguments)) =
            line.strip_prefix(FAILING).and_then(|rest| rest.split_once(": chaos "))
        {
            self.repetition.get_or_insert_with(|| arguments.to_owned());
        }
        if !line.trim().is_empty() {
            line.clone_into(&mut self.last);
        }
    }
}

#[derive(Debug)]
struct Finding {
    by: Finder,
    output: ChildOutput,
    after: String,
    seconds: f64,
}

/// Searches for the bugs and prints a table. The exit code is a failure if a bug was not found.
pub async fn run(arguments: Arguments) -> Result<ExitCode> {
    if !cfg!(planted) {
        bail!(
            "this program was built without planted bugs: build it with \
             RUSTC_WORKSPACE_WRAPPER=$PWD/chaos/planted-build cargo build -p chaos -p rds-csi"
        );
    }
    let bugs = chosen(&arguments.only)?;
    println!("{:<28} {:<10} {:<9} {:>8}  AFTER", "BUG", "FOUND BY", "INVARIANT", "SECONDS");
    let (mut missed, mut messages) = (Vec::new(), Vec::new());
    for bug in bugs {
        let Some(finding) = find(bug, &arguments, &mut messages).await? else {
            println!("{:<28} not found", bug.name());
            missed.push(bug.name());
            continue;
        };
        let Finding { by, output, after, seconds } = finding;
        let (invariant, what) = output.violation.unwrap_or_default();
        println!("{:<28} {by:<10} {invariant:<9} {seconds:>8.1}  {after}", bug.name());
        messages.push(format!("{}: {invariant}: {what}", bug.name()));
    }
    println!("\n{}", messages.join("\n"));
    if missed.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!("\nnot found: {}", missed.join(", "));
    Ok(ExitCode::FAILURE)
}

fn chosen(names: &[String]) -> Result<Vec<Bug>> {
    if names.is_empty() {
        return Ok(BUGS.to_vec());
    }
    let named = |name: &String| {
        let bug = BUGS.iter().copied().find(|bug| bug.name() == name);
        bug.with_context(|| {
            let all: Vec<_> = BUGS.iter().map(|bug| bug.name()).collect();
            format!("unknown bug {name}; known bugs: {}", all.join(", "))
        })
    };
    names.iter().map(named).collect()
}

/// One child's search for a bug.
#[derive(Debug)]
struct Search {
    by: Finder,
    round: u32,
    arguments: Vec<String>,
    limit: Duration,
}

fn appliance(bug: Bug) -> &'static str {
    if OF_PAIR.contains(&bug) {
        "pair"
    } else if OF_LINUX.contains(&bug) {
        "linux"
    } else {
        "routeros"
    }
}

/// The searches in their order. The last one counts seeds and not time, so that a slow machine misses no bug.
fn searches(bug: Bug, arguments: &Arguments) -> Vec<Search> {
    let &Arguments { seeds, sim_seconds, run_seconds, rounds, .. } = arguments;
    let words = |line: &str| Vec::from_iter(line.split(' ').map(str::to_owned));
    let with_seeds =
        |seeds| format!("sim --appliance {} --bug {} --seeds {seeds}", appliance(bug), bug.name());
    let sim = with_seeds(seeds);
    let simulation = |line: &str, seconds: u64| {
        let limit = Duration::from_secs(seconds).saturating_add(SIM_GRACE);
        let is_possible = sim_seconds > 0 && !OF_PROCESSES.contains(&bug);
        is_possible.then(|| Search { by: Finder::Simulator, round: 1, arguments: words(line), limit })
    };
    let mut searches = Vec::new();
    if simulator::exposures::bugs().any(|exposed| exposed == bug) {
        searches.extend(simulation(&format!("sim --bug {0} --story-of {0}", bug.name()), SEED_LIMIT_S));
    }
    if let Some((_, focus)) = FOCUS.iter().find(|(rare, _)| *rare == bug) {
        let seeds = seeds.min(FOCUSED_SEEDS);
        searches.extend(simulation(&format!("{} {focus}", with_seeds(seeds)), seeds * SEED_LIMIT_S));
    }
    if run_seconds > 0 && !faults(bug).is_empty() {
        searches.extend(simulation(&format!("{sim} --minutes {}", sim_seconds.div_ceil(60)), sim_seconds));
        // The bug may prevent the number of leader kills that a run normally requires.
        let mut run =
            words(&format!("run --seconds {run_seconds} --min-kills 0 --patience {PATIENCE_SECONDS}"));
        run.extend(faults(bug).iter().flat_map(|name| ["--fault", *name]).map(str::to_owned));
        let limit = Duration::from_secs(run_seconds) + PROCESSES_GRACE;
        let by_processes = |round| Search { by: Finder::Processes, round, arguments: run.clone(), limit };
        searches.extend((1..=rounds).map(by_processes));
    }
    searches.extend(simulation(&sim, seeds.saturating_mul(SEED_LIMIT_S)));
    searches
}

/// Runs the searches until one finds the bug. A search that fails without a violation adds a message.
async fn find(bug: Bug, arguments: &Arguments, messages: &mut Vec<String>) -> Result<Option<Finding>> {
    let (begun, run_seconds) = (Instant::now(), arguments.run_seconds);
    for Search { by, round, arguments, limit } in searches(bug, arguments) {
        let planted = (by == Finder::Processes).then_some(bug);
        let output = run_child(&Vec::from_iter(arguments.iter().map(String::as_str)), planted, limit).await?;
        if let Some(repetition) = &output.repetition
            && !run_child(&Vec::from_iter(repetition.split(' ')), None, SIM_GRACE).await?.succeeded
        {
            messages.push(format!("{}: `chaos {repetition}` also fails without the bug", bug.name()));
            return Ok(None);
        }
        if output.violation.is_some() {
            let after = output.after.clone().unwrap_or_else(|| format!("{round} rounds of {run_seconds} s"));
            return Ok(Some(Finding { by, output, after, seconds: begun.elapsed().as_secs_f64() }));
        }
        if !output.succeeded {
            messages.push(format!("{}: the {by} failed without a violation: {}", bug.name(), output.last));
        }
    }
    Ok(None)
}

/// Runs this program with the arguments until it exits or the time limit expires. `planted` is passed in the
/// environment.
async fn run_child(arguments: &[&str], planted: Option<Bug>, limit: Duration) -> Result<ChildOutput> {
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    // A run that finds a bug counts as failed, and failed runs keep their files.
    let directory = TempDir::with_prefix("bug-").context("cannot create a directory for the run's files")?;
    let mut command = Command::new(program);
    command.args(arguments).envs(planted.map(|bug| (BUG_VARIABLE, bug.name()))).kill_on_drop(true);
    command.env(DIRECTORY_VARIABLE, directory.path());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let shown = arguments.join(" ");
    let mut child = command.spawn().with_context(|| format!("cannot start chaos {shown}"))?;
    let mut output = ChildOutput::default();
    match tokio::time::timeout(limit, read_output(&mut child, &mut output)).await {
        Ok(succeeded) => {
            output.succeeded =
                succeeded.with_context(|| format!("cannot read the output of chaos {shown}"))?;
        }
        Err(_) => {
            output.last = format!("no exit within {} s; its last line: {}", limit.as_secs(), output.last);
            terminate(&mut child).await?;
        }
    }
    Ok(output)
}

/// Ends a child with SIGTERM first, so that it can remove its namespaces and mounts.
async fn terminate(child: &mut Child) -> Result<()> {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        kill_process(pid, Signal::TERM).context("cannot terminate a child")?;
    }
    if tokio::time::timeout(END_LIMIT, child.wait()).await.is_err() {
        child.kill().await.context("cannot kill a child")?;
    }
    Ok(())
}

/// Reads the child's output until it exits. Returns whether its exit status was 0.
async fn read_output(child: &mut Child, result: &mut ChildOutput) -> Result<bool> {
    let (sender, mut lines) = mpsc::channel(LINES_QUEUED);
    let output = child.stdout.take().context("the child's standard output is not piped")?;
    let errors = child.stderr.take().context("the child's standard error is not piped")?;
    let readers = (tokio::spawn(read(output, sender.clone())), tokio::spawn(read(errors, sender)));
    while let Some(line) = lines.recv().await {
        result.add_line(&line);
    }
    readers.0.await??;
    readers.1.await??;
    Ok(child.wait().await?.success())
}

async fn read(from: impl AsyncRead + Unpin, to: mpsc::Sender<String>) -> Result<()> {
    let mut lines = BufReader::new(from).lines();
    while let Some(line) = lines.next_line().await? {
        // The receiver is gone if the child exceeded its time limit.
        if to.send(line).await.is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use invariants::history::History;

    use super::*;
    use crate::processes;

    #[test]
    fn the_first_violation_is_the_finding() {
        let mut output = ChildOutput::default();
        for line in [
            "12 seeds, 3.5 hours",
            "failing seed 7: chaos sim --first 7",
            "found: after 12 seeds",
            "VIOLATION: I5: v was reaped again",
            "violation: I1: three nodes",
            "",
        ] {
            output.add_line(line);
        }
        assert_eq!(output.violation, Some(("I5".to_owned(), "v was reaped again".to_owned())));
        assert_eq!(output.after.as_deref(), Some("after 12 seeds"));
        assert_eq!(output.repetition.as_deref(), Some("sim --first 7"));
        assert_eq!(output.last, "violation: I1: three nodes");
    }

    #[test]
    fn the_last_search_for_each_bug_tries_all_seeds() {
        let arguments =
            Arguments { only: Vec::new(), seeds: 77, sim_seconds: 60, run_seconds: 60, rounds: 3 };
        for bug in BUGS.iter().filter(|bug| !OF_PROCESSES.contains(bug)) {
            let last = searches(*bug, &arguments).pop().unwrap().arguments.join(" ");
            assert!(last.contains("--seeds 77") && !last.contains("--minutes"), "{last}");
        }
    }

    #[test]
    fn each_bug_has_a_search_and_the_simulator_accepts_its_arguments() {
        use clap::Args;
        let arguments =
            Arguments { only: Vec::new(), seeds: 77, sim_seconds: 60, run_seconds: 60, rounds: 3 };
        for bug in BUGS {
            let searches = searches(*bug, &arguments);
            assert!(!searches.is_empty(), "{}", bug.name());
            for search in searches.iter().filter(|search| search.by == Finder::Simulator) {
                let sim = simulator::SimArguments::augment_args(clap::Command::new("sim"));
                sim.try_get_matches_from(&search.arguments).unwrap();
            }
        }
    }

    #[test]
    fn a_run_that_breaks_off_is_no_finding() {
        let mut output = ChildOutput::default();
        let violations = invariants::judge(&History::default()).violations;
        output.add_line(&format!("VIOLATION: {}", violations[0]));
        assert_eq!(output.violation, None);
    }

    #[test]
    fn bugs_are_chosen_by_name() {
        assert_eq!(chosen(&["no-fence".to_owned()]).unwrap(), [Bug::NoFence]);
        assert_eq!(chosen(&[]).unwrap(), BUGS);
        assert!(chosen(&["no-such-bug".to_owned()]).is_err());
    }

    #[test]
    fn every_bug_has_faults_that_ordinary_runs_inject() {
        let only_simulated =
            [Bug::UnknownAdmits, Bug::PendingIsMigrating, Bug::SourceNotHeld, Bug::RetryForgetsSource];
        for bug in BUGS {
            let is_only_simulated =
                only_simulated.contains(bug) || OF_LINUX.contains(bug) || OF_PAIR.contains(bug);
            assert_eq!(faults(*bug).is_empty(), is_only_simulated, "{}", bug.name());
            for name in faults(*bug) {
                let is_known = processes::fault_names().any(|known| known == *name);
                assert!(is_known, "{}: there is no fault {name}", bug.name());
            }
        }
    }

    #[tokio::test]
    async fn a_program_without_planted_bugs_refuses_to_run() {
        if cfg!(planted) {
            return;
        }
        let arguments = Arguments { only: Vec::new(), seeds: 1, sim_seconds: 1, run_seconds: 0, rounds: 1 };
        let refusal = run(arguments).await.unwrap_err();
        assert!(refusal.to_string().contains("planted-build"), "{refusal}");
    }
}
