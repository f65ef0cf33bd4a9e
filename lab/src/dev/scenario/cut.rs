//! The end of a stale migration on a Linux server. The source's plugin is suspended and does not answer the order to
//! disconnect, so the server removes its export. A third node is attached only afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use state_machine::VolumeId;
use tokio::time::{Instant, sleep};

use super::actors::{Actors, Disk, SOURCE, TARGET, THIRD};
use super::overdue::{Deadline, event_timeout, kill_leader, phases, survivors};
use super::stale::{RETRY_PAUSE_MS, check_decision, reaps};
use super::timeline::{Aborted, Timeline};
use crate::dev::clients::Leader;

/// Publishes on the third node again and again while the leader decides, and the server cuts.
pub(super) async fn cut_off_source(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
    leader: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("node-b resumes: the server cuts off node-a, and only then node-c is attached", async |step| {
            step.equal("node-a has an export before", true, has_export(actors, disk, SOURCE).await?);
            let mut answer = actors.publish(&leader.name, disk, THIRD).await?;
            let mut codes = BTreeSet::from([answer.code()]);
            actors.cluster.resume(TARGET)?;
            let resumed_at = Instant::now();
            while answer.0.is_err() {
                ensure!(
                    resumed_at.elapsed() < event_timeout(),
                    "node-c is still refused: {}",
                    answer.message()
                );
                sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
                answer = actors.publish(&leader.name, disk, THIRD).await?;
                codes.insert(answer.code());
            }
            step.measure("from the resumption of node-b until node-c was attached", resumed_at.elapsed());
            step.equal(
                "node-a has an export when node-c is attached",
                false,
                has_export(actors, disk, SOURCE).await?,
            );
            step.equal("node-b has an export", true, has_export(actors, disk, TARGET).await?);
            step.equal(
                "node-a has disconnected",
                false,
                !actors.cluster.is_connected(SOURCE, &disk.volume.id),
            );
            step.equal("gRPC codes for node-c", "FAILED_PRECONDITION, OK", Vec::from_iter(codes).join(", "));

            // The leader answers before it has recorded the export.
            let mut volume = actors.history(&leader.name, disk).await?;
            while phases(&volume).contains("Granting") {
                ensure!(resumed_at.elapsed() < event_timeout(), "the attachments are {}", phases(&volume));
                sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
                volume = actors.history(&leader.name, disk).await?;
            }
            let migrations = actors.migrations(&leader.name, disk).await?;
            let reaped = migrations.iter().find(|migration| migration.id == deadline.migration);
            check_decision(step, &volume, reaped.context("the migration is not listed")?, leader)?;
            let detached = volume.history.iter().find(|record| record.fact == "Detached");
            let proof = detached.context("there is no Detached record")?.detail.clone();
            let expected = "the appliance cut this attachment: the node did not answer";
            step.check("the proof", proof.contains(expected), expected.to_owned(), proof);
            Ok(())
        })
        .await
}

pub(super) async fn kill_after_cut(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
    deadline: Deadline,
    decider: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("kill -9 the leader that decided; node-a's plugin resumes and stays cut off", async |step| {
            let killed = kill_leader(step, actors, disk, None, |_| Ok(())).await?;
            step.equal("the killed leader is the one that decided", &decider.name, &killed.name);
            actors.cluster.resume(SOURCE)?;
            for through in survivors(actors, &killed) {
                let volume = actors.history(&through, disk).await?;
                step.equal(format!("reaps decided through {through}"), 1, reaps(&volume, deadline));
                step.equal(
                    format!("attachments through {through}"),
                    format!("{TARGET} Granted, {THIRD} Granted"),
                    phases(&volume),
                );
            }
            step.equal("node-a has an export", false, has_export(actors, disk, SOURCE).await?);
            Ok(())
        })
        .await
}

/// Whether the server has the export that the volume was published with to `node`.
pub(super) async fn has_export(actors: &Actors, disk: &Disk, node: &str) -> anyhow::Result<bool> {
    let (_, context) =
        disk.published.iter().find(|(name, _)| *name == node).context("it was not published there")?;
    let generation = context.get("generation").context("the publish context has no generation")?;
    let exports = actors
        .appliance
        .require_attachment_exports()?
        .exports(Some(&VolumeId::parse(&disk.volume.id)?))
        .await;
    let exports = exports.context("cannot list the server's exports")?;
    Ok(exports.iter().any(|export| export.generation.to_string() == *generation))
}
