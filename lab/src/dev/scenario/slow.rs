//! A migration that takes three times its timeout with both nodes in use. It is reported, also by the next
//! leader, and nothing is detached. It succeeds when the source is detached.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::actors::{Actors, Disk, SOURCE, TARGET};
use super::overdue::{
    self, CLASS, Deadline, TIMEOUT_SECONDS, becomes_overdue, kill_leader, line_of_term, note_history, phases,
    records, running, stop_vm, survivors, within_one_term,
};
use super::timeline::{Aborted, Step, Timeline};
use super::{failover, migration};
use crate::dev::clients::Leader;

/// The migration's duration as a multiple of its timeout.
const TIMEOUT_MULTIPLE: u64 = 3;
const OBSERVATION_INTERVAL_MS: u64 = 500;
/// Fewer observations would prove little, so a slow machine observes for longer.
const MIN_OBSERVATIONS: usize = 20;
/// The gauge of overdue migrations.
const OVERDUE: &str = "rds_csi_migration_overdue_migrations";

/// The gauge's value for each controller that answers.
type Gauges = BTreeMap<String, String>;

pub(crate) async fn run(timeline: &mut Timeline, actors: &mut Actors) -> Result<(), Aborted> {
    let mut disk = migration::create(timeline, actors, &CLASS).await?;
    migration::attach_source(timeline, actors, &mut disk).await?;
    migration::attach_target(timeline, actors, &mut disk).await?;
    let open = async |_: &mut Step| {
        for node in [SOURCE, TARGET] {
            actors.cluster.open_device(node, &disk.volume.id)?;
        }
        Ok(())
    };
    timeline.step("the VM's memory is being copied: its device is open on both nodes", open).await?;
    let deadline = overdue::deadline(timeline, actors, &disk).await?;
    wait_for_report(timeline, actors, &disk, deadline).await?;
    let killed = kill_leader_and_wait_for_report(timeline, actors, &disk).await?;
    failover::restart_killed(timeline, actors, &killed).await?;
    observe_unchanged(timeline, actors, &disk, deadline).await?;
    let every_controller = actors.cluster.controllers();
    migration::third_node_is_refused(timeline, actors, &disk, &every_controller).await?;
    let close = async |_: &mut Step| actors.cluster.close_device(SOURCE, &disk.volume.id);
    timeline.step("the copy is complete: the VM runs only on node-b", close).await?;
    migration::detach_source(timeline, actors, &disk, &killed.name).await?;
    check_history(timeline, actors, &disk, deadline).await?;
    stop_vm(timeline, actors, &disk).await?;
    migration::clean_up(timeline, actors, &disk, &killed.name).await
}

async fn wait_for_report(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    deadline: Deadline,
) -> Result<(), Aborted> {
    timeline
        .step("the timeout is over: the migration is reported, both nodes stay attached", async |step| {
            becomes_overdue(step, actors, disk, &actors.leader().await?.name, deadline).await?;
            check_report(step, actors, disk).await
        })
        .await
}

/// The leader, and no other replica, reports the migration in its log and its gauge.
async fn check_report(step: &mut Step, actors: &Actors, disk: &Disk) -> anyhow::Result<()> {
    let fragments = [disk.volume.id.as_str(), "WARN", "overdue migration", "both sides are in use"];
    let (leader, (line, gauges)) = within_one_term(actors, "the leader's report", async |leader| {
        Ok((line_of_term(actors, leader, &fragments)?, read_gauges(actors, leader, "1").await?))
    })
    .await?;
    step.note(format!("{}: {line}", leader.name));
    check_gauges(step, &gauges, &leader, "1");
    Ok(())
}

/// Fails unless the leader's gauge is `expected`. A leader reports 0 while no quorum answers it.
async fn read_gauges(actors: &Actors, leader: &Leader, expected: &str) -> anyhow::Result<Gauges> {
    let mut gauges = Gauges::new();
    for name in actors.cluster.controllers() {
        let value = match actors.cluster.metric(&name, OVERDUE).await {
            Ok(value) => value,
            // The replica that was just killed.
            Err(_) if name != leader.name => continue,
            Err(error) => return Err(error),
        };
        ensure!(name != leader.name || value == expected, "{OVERDUE} of {name} is {value}");
        gauges.insert(name, value);
    }
    Ok(gauges)
}

fn check_gauges(step: &mut Step, gauges: &Gauges, leader: &Leader, expected: &str) {
    for (name, value) in gauges {
        let (role, expected) =
            if *name == leader.name { ("the leader", expected) } else { ("a follower", "0") };
        step.equal(format!("{OVERDUE} of {name}, {role}"), expected, value);
    }
}

async fn kill_leader_and_wait_for_report(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
) -> Result<Leader, Aborted> {
    timeline
        .step("kill -9 the leader: the next one reports the migration too", async |step| {
            let killed = kill_leader(step, actors, disk, None, |_| Ok(())).await?;
            check_report(step, actors, disk).await?;
            for through in survivors(actors, &killed) {
                let volume = actors.history(&through, disk).await?;
                step.equal(format!("phase through {through}"), "Overdue", &running(&volume)?.phase);
            }
            Ok(killed)
        })
        .await
}

/// Checks that nothing changes until three times the timeout is over.
async fn observe_unchanged(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    deadline: Deadline,
) -> Result<(), Aborted> {
    timeline
        .step(
            "three times the timeout is over, both nodes use the volume: nothing is detached",
            async |step| {
                // Not by the ledger's clock: it stands still on a follower, and an election sets it back to the last entry.
                let end = deadline.at + Duration::from_secs(TIMEOUT_SECONDS * (TIMEOUT_MULTIPLE - 1));
                let through = actors.leader().await?.name;
                let expected =
                    format!("Overdue, {SOURCE} Granted, {TARGET} Granted, both connected, 0 reaps");
                let (mut observations, mut unexpected) = (0, Vec::new());
                while Instant::now() < end || observations < MIN_OBSERVATIONS {
                    let volume = actors.history(&through, disk).await?;
                    let phase = running(&volume).map_or("no migration", |migration| &migration.phase);
                    let nodes = [SOURCE, TARGET];
                    let is_both = nodes.iter().all(|node| actors.cluster.is_connected(node, &disk.volume.id));
                    let connected = if is_both { "both connected" } else { "not both connected" };
                    let reaps = records(&volume, "ReapDecided", deadline.migration).len();
                    let actual = format!("{phase}, {}, {connected}, {reaps} reaps", phases(&volume));
                    observations += 1;
                    if actual != expected {
                        unexpected.push(actual);
                    }
                    sleep(Duration::from_millis(OBSERVATION_INTERVAL_MS)).await;
                }
                step.note(format!("{observations} observations"));
                let actual = unexpected.first().unwrap_or(&expected);
                step.check("each observation", unexpected.is_empty(), expected.clone(), actual.clone());
                let elapsed = deadline.at.elapsed() + Duration::from_secs(TIMEOUT_SECONDS);
                step.measure("since the migration's start, this machine's clock", elapsed);
                Ok(())
            },
        )
        .await
}

async fn check_history(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    deadline: Deadline,
) -> Result<(), Aborted> {
    timeline
        .step("the ledger's history has no reap", async |step| {
            let volume = actors.history(&actors.leader().await?.name, disk).await?;
            note_history(step, &volume, deadline.migration)?;
            step.equal("reaps decided", 0, records(&volume, "ReapDecided", deadline.migration).len());
            let overdue = records(&volume, "MigrationOverdue", deadline.migration).len();
            step.equal("recorded as overdue", 1, overdue);
            step.equal("force-detached nodes", "", volume.cut_off_nodes.join(", "));
            let at_zero = async |leader: &Leader| read_gauges(actors, leader, "0").await;
            let (leader, gauges) = within_one_term(actors, "no migration is overdue", at_zero).await?;
            check_gauges(step, &gauges, &leader, "0");
            Ok(())
        })
        .await
}
