//! Kills the leader, measures the time until the survivors answer, and checks that no state is lost.

use std::time::Duration;

use anyhow::{Context as _, bail};
use csi_client::{Context, with_timeout};
use proto::operator::v1::operator_client::OperatorClient;
use proto::operator::v1::{GetVolumeRequest, StatusReply, StatusRequest, Volume};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::actors::{
    Actors, Disk, LEADER_LIMIT_MS, SOURCE, TARGET, call_limit, describe_attachments, describe_migrations,
};
use super::timeline::{Aborted, Timeline};
use crate::dev::clients::Leader;

/// Time limit for the first answer of the survivors.
const FAILOVER_LIMIT_MS: u64 = 15_000;
/// Time limit for the restarted replica.
const CATCH_UP_LIMIT_MS: u64 = 30_000;
const RETRY_PAUSE_MS: u64 = 1;

pub(crate) struct Failover {
    pub(crate) killed: Leader,
    pub(crate) survivors: Vec<String>,
    attachments_before: String,
}

/// Sends SIGKILL to the leader and retries a read and a publish until a survivor answers.
pub(crate) async fn kill_the_leader(
    timeline: &mut Timeline,
    actors: &mut Actors,
    disk: &Disk,
) -> Result<Failover, Aborted> {
    timeline
        .step("kill -9 the leader", async |step| {
            let limit = Duration::from_millis(LEADER_LIMIT_MS);
            let killed = actors.cluster.leader(limit).await?;
            let mut survivors = actors.cluster.controllers();
            survivors.retain(|name| *name != killed.name);
            let through = survivors.first().context("there is only one controller")?.clone();
            let before = actors.volume(&through, disk).await?.ok("GetVolume")?;
            // Connects before the kill, as a sidecar would have, so that only the election is measured.
            let mut reader = actors.cluster.operator(&through)?;
            reader.status(StatusRequest::default()).await.context("cannot read the survivor's status")?;
            let killed_at = Instant::now();
            actors.cluster.kill(&killed.name)?;
            let (read, published) = tokio::join!(
                first_read(&mut reader, disk, killed_at),
                first_publish(actors, disk, &through, killed_at),
            );
            let ((read_after, after), (published_after, context)) = (read?, published?);
            step.measure(format!("until {through} answered a linearizable read"), read_after);
            step.measure(format!("until {through} accepted a publish (node-a again)"), published_after);
            step.equal("attachments", describe_attachments(&before), describe_attachments(&after));
            let first = disk.published.iter().find(|(node, _)| *node == SOURCE).map(|(_, context)| context);
            step.equal("publish again gives the same publish_context", true, first == Some(&context));
            let next = actors.cluster.leader(limit).await?;
            let actual = format!("{} in term {}", next.name, next.term);
            let is_new = next.id != killed.id && next.term > killed.term;
            let expected = format!("not {}, in a term after {}", killed.name, killed.term);
            step.check("the new leader", is_new, expected, actual);
            Ok(Failover { killed, survivors, attachments_before: describe_attachments(&before) })
        })
        .await
}

pub(crate) async fn first_read(
    reader: &mut OperatorClient<Channel>,
    disk: &Disk,
    killed_at: Instant,
) -> anyhow::Result<(Duration, Volume)> {
    let limit = Duration::from_millis(FAILOVER_LIMIT_MS);
    loop {
        let request =
            with_timeout(limit, GetVolumeRequest { id: disk.volume.id.clone(), ..Default::default() });
        match reader.get_volume(request).await {
            Ok(reply) => return Ok((killed_at.elapsed(), reply.into_inner())),
            Err(status) if killed_at.elapsed() > limit => bail!("no read succeeded after the kill: {status}"),
            Err(_) => sleep(Duration::from_millis(RETRY_PAUSE_MS)).await,
        }
    }
}

async fn first_publish(
    actors: &Actors,
    disk: &Disk,
    through: &str,
    killed_at: Instant,
) -> anyhow::Result<(Duration, Context)> {
    let limit = Duration::from_millis(FAILOVER_LIMIT_MS);
    let attacher = actors.cluster.csi(through)?.within(limit);
    loop {
        match attacher.publish_with(&disk.volume, SOURCE).await {
            Ok(context) => return Ok((killed_at.elapsed(), context)),
            Err(status) if killed_at.elapsed() > limit => {
                bail!("no publish succeeded after the kill: {status}")
            }
            Err(_) => sleep(Duration::from_millis(RETRY_PAUSE_MS)).await,
        }
    }
}

/// Checks that every survivor has the migration and both attachments.
pub(crate) async fn survivors_know_the_migration(
    timeline: &mut Timeline,
    actors: &Actors,
    disk: &Disk,
    failover: &Failover,
) -> Result<(), Aborted> {
    timeline
        .step("the survivors have the migration and both attachments", async |step| {
            let id = disk.migration.context("there is no migration")?;
            let expected = format!("{id} from {SOURCE} to {TARGET}: Active");
            for through in &failover.survivors {
                let migrations = actors.migrations(through, disk).await?;
                let actual = describe_migrations(&migrations);
                step.equal(format!("migrations through {through}"), &expected, actual);
                let volume = actors.volume(through, disk).await?.ok("GetVolume")?;
                let actual = describe_attachments(&volume);
                step.equal(format!("attachments through {through}"), &failover.attachments_before, actual);
            }
            Ok(())
        })
        .await
}

/// Starts the killed replica with its old data and waits until it has caught up.
pub(crate) async fn restart_killed(
    timeline: &mut Timeline,
    actors: &mut Actors,
    killed: &Leader,
) -> Result<(), Aborted> {
    timeline
        .step("start the killed replica again: it catches up", async |step| {
            let name = &killed.name;
            let leader = actors.cluster.leader(call_limit()).await?;
            let goal = wait_for_status(actors, &leader.name, |_| true).await?.applied_index.unwrap_or(0);
            let started_at = Instant::now();
            actors.cluster.start(name)?;
            let caught_up = wait_for_status(actors, name, |status| {
                status.leader_id.is_some() && status.applied_index >= Some(goal)
            });
            let status = caught_up.await?;
            step.measure("from its start until it had caught up", started_at.elapsed());
            step.equal("its ID is unchanged", killed.id, status.responder_id);
            let is_voter = status.replicas.iter().any(|one| one.id == status.responder_id && one.voter);
            step.equal("it is a voter", true, is_voter);
            let states = wait_for_equal_states(actors).await?;
            let expected = vec![states[0].clone(); states.len()].join(", ");
            step.equal("applied index and state hash of each replica", expected, states.join(", "));
            actors.cluster.wait_until_ready(name).await
        })
        .await
}

/// Also asks again if a request fails: its time limit is too short for a busy machine.
async fn wait_for_status(
    actors: &Actors,
    name: &str,
    is_reached: impl Fn(&StatusReply) -> bool,
) -> anyhow::Result<StatusReply> {
    let deadline = Instant::now() + Duration::from_millis(CATCH_UP_LIMIT_MS);
    loop {
        match actors.cluster.status(name).await {
            Ok(status) if is_reached(&status) => return Ok(status),
            Ok(status) if Instant::now() >= deadline => {
                bail!(
                    "{name} has not caught up: applied {:?}, leader {:?}",
                    status.applied_index,
                    status.leader_id
                )
            }
            Err(error) if Instant::now() >= deadline => return Err(error),
            Ok(_) | Err(_) => sleep(Duration::from_millis(RETRY_PAUSE_MS)).await,
        }
    }
}

/// The applied index and the state hash of each replica, once they are equal or at the deadline.
async fn wait_for_equal_states(actors: &Actors) -> anyhow::Result<Vec<String>> {
    let deadline = Instant::now() + Duration::from_millis(CATCH_UP_LIMIT_MS);
    loop {
        let mut states = Vec::new();
        for name in actors.cluster.controllers() {
            let status = wait_for_status(actors, &name, |_| true).await?;
            let index =
                status.applied_index.with_context(|| format!("{name} has not applied any log entry"))?;
            states.push(format!("{index} {}", status.state_hash));
        }
        let is_equal = states.windows(2).all(|pair| pair[0] == pair[1]);
        if is_equal || Instant::now() >= deadline {
            return Ok(states);
        }
        sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
    }
}
