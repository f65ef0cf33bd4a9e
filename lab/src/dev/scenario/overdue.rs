//! Shared steps for overdue migrations: a StorageClass with the minimum timeout, the deadline on this
//! process's clock, killing the leader at a given time, and searching the logs.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use proto::operator::v1::{Migration, Record, StatusRequest, Volume};
use tokio::time::{Instant, sleep, sleep_until};

use super::actors::{Actors, Disk, SOURCE, TARGET, describe_attachments};
use super::failover::first_read;
use super::timeline::{Aborted, Step, Timeline};
use crate::dev::clients::Leader;

/// The minimum timeout of a StorageClass.
pub(crate) const TIMEOUT_SECONDS: u64 = 30;
/// The parameters of the StorageClass.
pub(crate) const CLASS: [(&str, &str); 1] = [("migrationTimeoutSeconds", "30")];
/// Time limit for events that do not depend on a deadline.
pub(crate) const EVENT_TIMEOUT_MS: u64 = 30_000;
const POLL_INTERVAL_MS: u64 = 10;
/// How long before its deadline a migration is polled.
const WATCH_BEFORE_MS: u64 = 2_000;
/// How long before a planned kill the leader is looked up. An earlier one may have become a follower.
const CHOOSE_BEFORE: Duration = Duration::from_secs(5);

/// The time at which a migration becomes overdue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    pub(crate) migration: u64,
    /// On the ledger's clock.
    pub(crate) ledger_ms: u64,
    /// On this process's clock, if there is a leader all the time.
    pub(crate) at: Instant,
}

/// Repeats `check` until it succeeds or `limit` is over, and then returns its last error.
pub(crate) async fn poll_until<T>(
    limit: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + limit;
    loop {
        match check().await {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() >= end => {
                return Err(error.context(format!("{what}: not within {} ms", limit.as_millis())));
            }
            Err(_) => sleep(Duration::from_millis(POLL_INTERVAL_MS)).await,
        }
    }
}

pub(crate) fn event_timeout() -> Duration {
    Duration::from_millis(EVENT_TIMEOUT_MS)
}

/// Repeats `read` until it succeeds within one leader's term: a busy machine has elections that no scenario has planned.
pub(crate) async fn within_one_term<T>(
    actors: &Actors,
    what: &str,
    read: impl AsyncFn(&Leader) -> anyhow::Result<T>,
) -> anyhow::Result<(Leader, T)> {
    poll_until(event_timeout(), what, async || {
        let leader = actors.leader().await?;
        let found = read(&leader).await?;
        ensure!(actors.leader().await? == leader, "{} lost leadership", leader.name);
        Ok((leader, found))
    })
    .await
}

/// Reads the running migration's deadline from the leader.
pub(crate) async fn deadline(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
) -> Result<Deadline, Aborted> {
    timeline
        .step("the VM runs; the migration has a timeout of 30 s", async |step| {
            let (_, (requested_at, volume)) = within_one_term(actors, "the leader's clock", async |leader| {
                let requested_at = Instant::now();
                let volume = actors.history(&leader.name, disk).await?;
                ensure!(volume.by_leader, "{} lost leadership", leader.name);
                Ok((requested_at, volume))
            })
            .await?;
            let migration = volume.migration.context("there is no migration")?;
            step.equal("its timeout in ms", TIMEOUT_SECONDS * 1_000, migration.timeout_ms);
            let left = migration.deadline_ms.saturating_sub(volume.ledger_time_ms);
            step.measure("until it is overdue", Duration::from_millis(left));
            // The leader read its clock after `requested_at`, so this time is some milliseconds early and
            // never late.
            let at = requested_at + Duration::from_millis(left);
            Ok(Deadline { migration: migration.id, ledger_ms: migration.deadline_ms, at })
        })
        .await
}

/// Runs `before` at the time `at`, or now, and then kills the leader with SIGKILL. Returns the killed leader.
pub(crate) async fn kill_leader(
    step: &mut Step,
    actors: &mut Actors,
    disk: &Disk,
    at: Option<Instant>,
    before: impl FnOnce(&mut Actors) -> anyhow::Result<()>,
) -> anyhow::Result<Leader> {
    if let Some(at) = at {
        sleep_until(at - CHOOSE_BEFORE).await;
    }
    let killed = actors.leader().await?;
    let through = survivors(actors, &killed).into_iter().next().context("there is only one controller")?;
    // Connects before the kill, so that only the election is measured.
    let mut reader = actors.cluster.operator(&through)?;
    reader.status(StatusRequest::default()).await.context("cannot read the survivor's status")?;
    if let Some(at) = at {
        sleep_until(at).await;
    }
    before(actors)?;
    let killed_at = Instant::now();
    actors.cluster.kill(&killed.name)?;
    let (without_leader, _) = first_read(&mut reader, disk, killed_at).await?;
    step.measure(format!("from the kill until {through} answered a linearizable read"), without_leader);
    let next = actors.leader().await?;
    let is_new = next.id != killed.id && next.term > killed.term;
    let expected = format!("not {}, in a term after {}", killed.name, killed.term);
    step.check("the new leader", is_new, expected, format!("{} in term {}", next.name, next.term));
    Ok(killed)
}

/// All controllers except the killed one.
pub(crate) fn survivors(actors: &Actors, killed: &Leader) -> Vec<String> {
    let mut names = actors.cluster.controllers();
    names.retain(|name| *name != killed.name);
    names
}

/// Waits until the migration is overdue in the ledger, and checks that this is not early. How late it is depends on this
/// machine's load, and is only measured: the chaos suite's invariant I6 has the upper bound.
pub(crate) async fn becomes_overdue(
    step: &mut Step,
    actors: &Actors,
    disk: &Disk,
    through: &str,
    deadline: Deadline,
) -> anyhow::Result<()> {
    // A migration that is overdue even earlier is found at the first look, which is also too early.
    sleep_until(deadline.at - Duration::from_millis(WATCH_BEFORE_MS)).await;
    let limit = event_timeout() + deadline.at.saturating_duration_since(Instant::now());
    let volume = poll_until(limit, "overdue", async || {
        let volume = actors.history(through, disk).await?;
        let phase = &running(&volume)?.phase;
        ensure!(phase == "Overdue", "the migration's phase is {phase}");
        Ok(volume)
    })
    .await?;
    let seen_at = Instant::now();
    let late = seen_at.saturating_duration_since(deadline.at);
    step.check(
        "overdue, by this machine's clock",
        seen_at >= deadline.at,
        "not early".to_owned(),
        format!("{} ms late", late.as_millis()),
    );
    step.measure("from the deadline until overdue, this machine's clock", late);
    let record = only(&volume, "MigrationOverdue", deadline.migration)?;
    let late = record.at_ms.checked_sub(deadline.ledger_ms);
    step.check(
        "overdue, by the ledger's clock",
        late.is_some(),
        "not early".to_owned(),
        format!("at {} ms, the deadline is {} ms", record.at_ms, deadline.ledger_ms),
    );
    step.measure("from the deadline until overdue, ledger's clock", Duration::from_millis(late.unwrap_or(0)));
    let expected = [SOURCE, TARGET].map(|node| format!("{node} Granted")).join(", ");
    step.equal("attachments", expected, phases(&volume));
    Ok(())
}

/// Stops the VM's process on the target, so that its volume can be deleted.
pub(crate) async fn stop_vm(timeline: &mut Timeline, actors: &Actors, disk: &Disk) -> Result<(), Aborted> {
    let stop = async |_: &mut Step| actors.cluster.close_device(TARGET, &disk.volume.id);
    timeline.step("the VM on node-b stops", stop).await
}

pub(crate) fn running(volume: &Volume) -> anyhow::Result<&Migration> {
    let migration = volume.migration.as_ref();
    migration.with_context(|| format!("no running migration; attachments: {}", describe_attachments(volume)))
}

/// The nodes with the phase of their attachment.
pub(crate) fn phases(volume: &Volume) -> String {
    let phase = |one: &proto::operator::v1::Attachment| format!("{} {}", one.node_id, one.phase);
    volume.attachments.iter().map(phase).collect::<Vec<_>>().join(", ")
}

/// The ledger records of this kind for the migration.
pub(crate) fn records<'a>(volume: &'a Volume, fact: &str, migration: u64) -> Vec<&'a Record> {
    let is_match = |record: &&Record| record.fact == fact && record.migration_id == Some(migration);
    volume.history.iter().filter(is_match).collect()
}

/// The ledger record of this kind for the migration; fails unless there is exactly one.
pub(crate) fn only<'a>(volume: &'a Volume, fact: &str, migration: u64) -> anyhow::Result<&'a Record> {
    match records(volume, fact, migration)[..] {
        [record] => Ok(record),
        ref found => {
            bail!("expected one {fact} record for migration {migration}, found {}", found.len())
        }
    }
}

/// Adds the volume's ledger records to the timeline, with times relative to the migration's start.
pub(crate) fn note_history(step: &mut Step, volume: &Volume, migration: u64) -> anyhow::Result<()> {
    let start = only(volume, "MigrationStarted", migration)?.at_ms;
    for Record { number, at_ms, fact, node_id, detail, .. } in &volume.history {
        let since = i128::from(*at_ms) - i128::from(start);
        step.note(format!("ledger {number:>3} {since:>7} ms  {fact} {node_id} {detail}"));
    }
    Ok(())
}

/// The lines of a process's log that contain all these fragments.
pub(crate) fn log_lines(actors: &Actors, name: &str, fragments: &[&str]) -> anyhow::Result<Vec<String>> {
    let path = actors.cluster.log_path(name);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let has_all = |line: &&str| fragments.iter().all(|fragment| line.contains(fragment));
    Ok(text.lines().filter(has_all).map(str::to_owned).collect())
}

/// The last line with all these fragments that the leader has logged in its current term.
pub(crate) fn line_of_term(actors: &Actors, leader: &Leader, fragments: &[&str]) -> anyhow::Result<String> {
    let term = format!(" term={} ", leader.term);
    let line = log_lines(actors, &leader.name, fragments)?.into_iter().rfind(|line| line.contains(&term));
    line.with_context(|| {
        let Leader { name, term, .. } = leader;
        format!("{name} has not logged {fragments:?} in term {term} (--log has to be at info or above)")
    })
}
