//! An overdue migration whose source is unused: the VM runs on the target, but kubelet never unstaged the
//! volume on the source. The leader is killed at the deadline, and the next one after it has decided to
//! revoke the source's attachment (a reap). The source is disconnected exactly once, and a third node is
//! attached only afterwards.
//!
//! Suspended node plugins give the second kill its time window. The target's plugin is suspended before the
//! deadline: without its report nothing is decided. The source's plugin is suspended after it has reported
//! that the volume is unused: until it resumes, nothing is disconnected. A Linux server does not wait for
//! that: see `cut`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use proto::operator::v1::{Migration, Volume};
use tokio::time::{Instant, sleep};

use super::actors::{Actors, Disk, SOURCE, TARGET, THIRD, describe_migrations};
use super::overdue::{
    self, CLASS, Deadline, becomes_overdue, event_timeout, kill_leader, line_of_term, log_lines,
    note_history, only, phases, poll_until, records, running, stop_vm, survivors, within_one_term,
};
use super::timeline::{Aborted, Step, Timeline};
use super::{cut, failover, migration};
use crate::dev::clients::Leader;

/// Pause between two attempts to publish on the third node.
pub(super) const RETRY_PAUSE_MS: u64 = 20;
/// What node-a has reported.
const SOURCE_IS_IDLE: &str = "source node-a: connected, idle";

pub(crate) async fn run(timeline: &mut Timeline, actors: &mut Actors) -> Result<(), Aborted> {
    let mut disk = migration::create(timeline, actors, &CLASS).await?;
    migration::attach_source(timeline, actors, &mut disk).await?;
    migration::attach_target(timeline, actors, &mut disk).await?;
    move_vm(timeline, actors, &disk).await?;
    let deadline = overdue::deadline(timeline, actors, &disk).await?;
    let every_controller = actors.cluster.controllers();
    migration::third_node_is_refused(timeline, actors, &disk, &every_controller).await?;

    let first = kill_at_the_deadline(timeline, actors, &disk, deadline).await?;
    migration::third_node_is_refused(timeline, actors, &disk, &survivors(actors, &first)).await?;
    failover::restart_killed(timeline, actors, &first).await?;
    let second = suspend_source(timeline, actors, &disk, deadline).await?;
    if actors.can_cut {
        cut::cut_off_source(timeline, actors, &disk, deadline, &second).await?;
        cut::kill_after_cut(timeline, actors, &disk, deadline, &second).await?;
    } else {
        wait_for_decision(timeline, actors, &disk, deadline, &second).await?;
        kill_after_decision(timeline, actors, &disk, deadline, &second).await?;
        let left = survivors(actors, &second);
        migration::third_node_is_refused(timeline, actors, &disk, &left).await?;
        disconnect_source(timeline, actors, &disk, deadline, &left).await?;
    }
    failover::restart_killed(timeline, actors, &second).await?;
    check_history(timeline, actors, &disk, deadline, &second).await?;
    reaped_node_is_refused(timeline, actors, &disk).await?;
    stop_vm(timeline, actors, &disk).await?;
    migration::clean_up(timeline, actors, &disk, &second.name).await
}

/// The VM runs on the target. On the source, kubelet has unpublished the volume but not unstaged it.
async fn move_vm(timeline: &mut Timeline, actors: &Actors, disk: &Disk) -> Result<(), Aborted> {
    timeline
        .step("the VM runs on node-b; node-a's kubelet unpublishes and never unstages", async |step| {
            actors.cluster.open_device(TARGET, &disk.volume.id)?;
            actors.leave_staged(disk, SOURCE).await?;
            for node in [SOURCE, TARGET] {
                let is_connected = actors.cluster.is_connected(node, &disk.volume.id);
                step.equal(format!("connected on {node}"), true, is_connected);
            }
            Ok(())
        })
        .await
}

async fn kill_at_the_deadline(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
) -> Result<Leader, Aborted> {
    timeline
        .step("kill -9 the leader at the deadline; node-b's plugin is suspended", async |step| {
            let suspend_target = |actors: &mut Actors| actors.cluster.suspend(TARGET);
            let killed = kill_leader(step, actors, disk, Some(deadline.at), suspend_target).await?;
            let through = survivors(actors, &killed).into_iter().next().context("there is no survivor")?;
            becomes_overdue(step, actors, disk, &through, deadline).await?;
            Ok(killed)
        })
        .await
}

/// The next leader receives the report of node-a, which is then suspended. Returns that leader.
async fn suspend_source(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
) -> Result<Leader, Aborted> {
    timeline
        .step("node-a reports that the volume is unused; its plugin is suspended", async |step| {
            let fragments = [disk.volume.id.as_str(), SOURCE_IS_IDLE, "target node-b: unknown"];
            let logged = async |leader: &Leader| line_of_term(actors, leader, &fragments);
            let (leader, line) = within_one_term(actors, "the report of node-a", logged).await?;
            step.note(format!("{}: {line}", leader.name));
            let volume = actors.history(&leader.name, disk).await?;
            step.equal("reaps decided without the report of node-b", 0, reaps(&volume, deadline));
            actors.cluster.suspend(SOURCE)?;
            Ok(leader)
        })
        .await
}

/// The leader receives the report of node-b, and decides. Node-a cannot carry it out yet.
async fn wait_for_decision(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
    leader: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("node-b resumes: the reap is decided", async |step| {
            let resumed_at = Instant::now();
            actors.cluster.resume(TARGET)?;
            let volume = poll_until(event_timeout(), "the decision", async || {
                let volume = actors.history(&leader.name, disk).await?;
                let phase = &running(&volume)?.phase;
                ensure!(phase == "Reaping", "the migration's phase is {phase}");
                Ok(volume)
            })
            .await?;
            step.measure("from the resumption of node-b until the decision", resumed_at.elapsed());
            step.measure("from the deadline until the decision", deadline.at.elapsed());
            check_decision(step, &volume, running(&volume)?, leader)?;
            check_still_connected(step, actors, disk, &volume);
            Ok(())
        })
        .await
}

/// `leader` has decided that node-a is stale, on the reports of both nodes.
pub(super) fn check_decision(
    step: &mut Step,
    volume: &Volume,
    migration: &Migration,
    leader: &Leader,
) -> anyhow::Result<()> {
    let decision = only(volume, "ReapDecided", migration.id)?;
    step.note(format!("ReapDecided: {}", decision.detail));
    let decider = format!("the reaper of term {}, based on node reports", leader.term);
    step.equal("decided by", &decider, &migration.decided_by);
    step.equal("the stale node", SOURCE, &decision.node_id);
    let expected = [SOURCE_IS_IDLE, "target node-b: in use by simulated process"];
    let has_both = expected.iter().all(|part| migration.evidence.contains(part));
    step.check("its evidence", has_both, expected.join("; "), migration.evidence.clone());
    Ok(())
}

pub(super) fn reaps(volume: &Volume, deadline: Deadline) -> usize {
    records(volume, "ReapDecided", deadline.migration).len()
}

fn check_still_connected(step: &mut Step, actors: &Actors, disk: &Disk, volume: &Volume) {
    step.equal("attachments", format!("{SOURCE} Revoking, {TARGET} Granted"), phases(volume));
    step.equal("connected on node-a", true, actors.cluster.is_connected(SOURCE, &disk.volume.id));
}

async fn kill_after_decision(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
    decider: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("kill -9 the leader that decided, before node-a is disconnected", async |step| {
            let killed = kill_leader(step, actors, disk, None, |_| Ok(())).await?;
            step.equal("the killed leader is the one that decided", &decider.name, &killed.name);
            for through in survivors(actors, &killed) {
                let volume = actors.history(&through, disk).await?;
                step.equal(format!("phase through {through}"), "Reaping", &running(&volume)?.phase);
                step.equal(format!("reaps decided through {through}"), 1, reaps(&volume, deadline));
                check_still_connected(step, actors, disk, &volume);
            }
            Ok(())
        })
        .await
}

/// Publishes on the third node again and again while node-a's plugin resumes.
async fn disconnect_source(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
    controllers: &[String],
) -> Result<(), Aborted> {
    timeline
        .step("node-a's plugin resumes: it disconnects, and only then node-c is attached", async |step| {
            let through = controllers.first().context("there is no controller left")?;
            let mut codes = BTreeSet::new();
            let mut publish = async |actors: &Actors| {
                let answer = actors.publish(through, disk, THIRD).await?;
                let is_connected = actors.cluster.is_connected(SOURCE, &disk.volume.id);
                codes.insert(answer.code());
                anyhow::Ok((answer, is_connected))
            };
            let (answer, is_connected) = publish(actors).await?;
            step.equal("connected on node-a before", true, is_connected);
            step.equal("publish on node-c before", "FAILED_PRECONDITION", answer.code());
            actors.cluster.resume(SOURCE)?;
            let resumed_at = Instant::now();
            loop {
                let (answer, is_connected) = publish(actors).await?;
                if answer.0.is_ok() {
                    step.equal("connected on node-a when node-c was attached", false, is_connected);
                    break;
                }
                ensure!(
                    resumed_at.elapsed() < event_timeout(),
                    "node-c is still refused: {}",
                    answer.message()
                );
                sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
            }
            step.measure("from the resumption of node-a until node-c was attached", resumed_at.elapsed());
            step.measure("from the deadline until node-c was attached", deadline.at.elapsed());
            let codes: Vec<&str> = codes.into_iter().collect();
            step.equal("gRPC codes for node-c", "FAILED_PRECONDITION, OK", codes.join(", "));
            Ok(())
        })
        .await
}

/// Checks the records in the ledger and in the logs afterwards.
async fn check_history(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    deadline: Deadline,
    decider: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("the ledger's history has one reap", async |step| {
            let leader = actors.leader().await?;
            let volume = actors.history(&leader.name, disk).await?;
            note_history(step, &volume, deadline.migration)?;
            let facts: Vec<&str> = volume.history.iter().map(|record| record.fact.as_str()).collect();
            let expected = "Created, Attached, Attached, MigrationStarted, MigrationOverdue, ReapDecided, Revoked, \
                            Detached, MigrationEnded, Attached, MigrationStarted";
            step.equal("records in the ledger, in this order", expected, in_order(&facts));
            let detached = volume.history.iter().find(|record| record.fact == "Detached");
            let detached = detached.context("there is no Detached record")?;
            step.equal("the detached node", SOURCE, &detached.node_id);
            let late = Duration::from_millis(detached.at_ms.saturating_sub(deadline.ledger_ms));
            step.measure("from the deadline until node-a was detached, ledger's clock", late);
            for through in actors.cluster.controllers() {
                let migrations = actors.migrations(&through, disk).await?;
                let (first, second) = (deadline.migration, migrations.first().map_or(0, |one| one.id));
                let expected = format!(
                    "{second} from {TARGET} to {THIRD}: Active, {first} from {SOURCE} to {TARGET}: timeout"
                );
                let actual = describe_migrations(&migrations);
                step.equal(format!("migrations through {through}"), expected, actual);
            }
            check_logs(step, actors, disk, decider)
        })
        .await
}

/// The second attachment and the start of the migration are recorded together, in any order.
fn in_order(facts: &[&str]) -> String {
    let mut facts = facts.to_vec();
    for at in 1..facts.len() {
        if facts[at - 1] == "MigrationStarted" && facts[at] == "Attached" {
            facts.swap(at - 1, at);
        }
    }
    facts.join(", ")
}

/// The reap was decided once, by `decider`, and carried out once, by the node. The order to disconnect may
/// come from any leader, because the node checks the ledger first.
fn check_logs(step: &mut Step, actors: &Actors, disk: &Disk, decider: &Leader) -> anyhow::Result<()> {
    let volume = disk.volume.id.as_str();
    let mut deciders = Vec::new();
    for name in actors.cluster.controllers() {
        let reaped = log_lines(actors, &name, &[volume, "node node-a loses the volume"])?;
        deciders.extend(reaped.iter().map(|_| name.clone()));
        let ordered = log_lines(actors, &name, &[volume, "disconnect ordered"])?;
        for line in reaped.iter().chain(&ordered) {
            step.note(format!("{name}: {line}"));
        }
    }
    step.equal("the leader that decided, by the logs", &decider.name, deciders.join(", "));
    if actors.can_cut {
        // The server has carried it out.
        return Ok(());
    }
    let disconnects = log_lines(actors, SOURCE, &[volume, "disconnected as ordered"])?;
    step.equal("ordered disconnects on node-a, by its log", 1, disconnects.len());
    for line in disconnects {
        step.note(format!("{SOURCE}: {line}"));
    }
    Ok(())
}

/// The external-attacher retries its publish on node-a, which is refused until the volume was unpublished
/// there.
async fn reaped_node_is_refused(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
) -> Result<(), Aborted> {
    timeline
        .step("publish on node-a: refused until the volume was unpublished there", async |step| {
            for through in actors.cluster.controllers() {
                let answer = actors.publish(&through, disk, SOURCE).await?;
                let message = answer.message();
                let is_refused = answer.code() == "FAILED_PRECONDITION"
                    && message.contains("was force-detached from node node-a");
                let expected = "FAILED_PRECONDITION, with the reason".to_owned();
                step.check(format!("through {through}"), is_refused, expected, message);
            }
            let through = migration::first_controller(actors)?;
            let volume = actors.history(&through, disk).await?;
            step.equal("force-detached nodes", SOURCE, volume.cut_off_nodes.join(", "));
            let answer = actors.unpublish(&through, disk, THIRD).await?;
            step.equal("ControllerUnpublishVolume from node-c", "OK", answer.message());
            let answer = actors.publish(&through, disk, SOURCE).await?;
            step.equal("publish on node-a, with a free slot", "FAILED_PRECONDITION", answer.code());
            // Kubelet can still unpublish and unstage the volume.
            migration::detach(step, actors, disk, &through, SOURCE).await?;
            step.equal("connected on node-a", false, actors.cluster.is_connected(SOURCE, &disk.volume.id));
            let answer = actors.publish(&through, disk, SOURCE).await?;
            step.equal("publish on node-a once more", "OK", answer.message());
            let answer = actors.unpublish(&through, disk, SOURCE).await?;
            step.equal("ControllerUnpublishVolume from node-a once more", "OK", answer.message());
            Ok(())
        })
        .await
}
