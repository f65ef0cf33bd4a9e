//! The leader's death in the middle of a sample VM's migration. Each sentence of the story is checked first.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::scenario::actors::{
    Actors, Disk, LEADER_LIMIT_MS, SOURCE, TARGET, describe_attachments, describe_migrations,
};
use super::scenario::overdue::{event_timeout, poll_until};

pub(super) struct KilledLeader {
    name: String,
    pub(super) successor: String,
    election: Duration,
}

impl KilledLeader {
    /// The disks are attached to both nodes. `None` if no other controller could take over.
    pub(super) async fn kill(actors: &mut Actors, disks: &[&Disk]) -> Result<Option<Self>> {
        if actors.cluster.controllers().len() == 1 {
            return Ok(None);
        }
        let limit = Duration::from_millis(LEADER_LIMIT_MS);
        let name = actors.cluster.leader(limit).await?.name;
        let before = attachments(actors, &name, disks).await?;
        let killed_at = Instant::now();
        actors.cluster.kill(&name)?;
        let successor = actors.cluster.leader(limit).await?.name;
        ensure!(successor != name, "{name} still leads");
        let after = attachments(actors, &successor, disks).await?;
        ensure!(after == before, "{name} had the attachments {before:?}, but {successor} has {after:?}");
        Ok(Some(Self { name, successor, election: killed_at.elapsed() }))
    }

    /// The disks are detached from the source. Returns the story.
    pub(super) async fn restart(self, actors: &mut Actors, vm: &str, disks: &[&Disk]) -> Result<String> {
        let Self { name, successor, election } = self;
        for disk in disks {
            poll_until(event_timeout(), "the migration's success", async || {
                let migrations = actors.migrations(&successor, disk).await?;
                let has_succeeded = matches!(&migrations[..], [only] if only.outcome == "success");
                ensure!(has_succeeded, "the migrations are: {}", describe_migrations(&migrations));
                Ok(())
            })
            .await?;
        }
        actors.cluster.start(&name)?;
        actors.cluster.wait_until_ready(&name).await?;
        let lines = [
            format!("The simulated VM {vm} has just migrated through the death of the leading controller:"),
            format!("  1. Its {} disks were attached to both {SOURCE} and {TARGET}.", disks.len()),
            format!("  2. The leader, {name}, was killed with SIGKILL."),
            format!("  3. {} ms later, {successor} led, and had every attachment.", election.as_millis()),
            format!("  4. The new leader detached {SOURCE}, and recorded the migration as a success."),
            format!("  5. {name} was started again, and has rejoined."),
        ];
        Ok(lines.join("\n"))
    }
}

async fn attachments(actors: &Actors, through: &str, disks: &[&Disk]) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for disk in disks {
        all.push(describe_attachments(&actors.volume(through, disk).await?.ok("GetVolume")?));
    }
    Ok(all)
}
