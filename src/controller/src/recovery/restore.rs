//! Restores a backup into an empty ledger.

use std::time::Instant;

use proto::operator::v1::{RestorePart, RestoreReply};
use state_machine::State;
use tonic::{Status, Streaming};

use super::backup::{Backup, decode};
use super::{Recovery, collect};
use crate::operator_messages::volume_message;

/// The most volumes in a reply. A volume takes more memory there than in the ledger.
const MAX_LISTED_VOLUMES: usize = 40_000;

impl Recovery {
    /// Checks the file, and restores it if the first part has `apply`. An interrupted restore is continued by
    /// repeating the request with the same file.
    pub(crate) async fn restore(
        &self,
        mut parts: Streaming<RestorePart>,
        deadline: Instant,
    ) -> Result<RestoreReply, Status> {
        let first =
            parts.message().await?.ok_or_else(|| Status::invalid_argument("the request has no backup"))?;
        let apply = first.apply;
        let file = collect(&mut parts, first.data, |part| part.data).await?;
        let invalid = |why| Status::invalid_argument(format!("the backup: {why}"));
        let backup = decode(&file).map_err(invalid)?;
        let restored = backup.rehearse().map_err(invalid)?;
        let (content, epoch) = (content(&backup, &restored), restored.epoch());
        // The real ledger needs this memory.
        drop(restored);
        let present = self.state(deadline).await?;
        let allowed = match refuse_if_in_use(&present) {
            Ok(()) => self.check_pool_of(backup.header.pool_id.as_ref()).await,
            refused => refused,
        };
        let refusal = match allowed {
            Err(status) if apply => return Err(status),
            Err(status) => status.message().to_owned(),
            Ok(()) => String::new(),
        };
        if apply {
            backup.check_version(&present).map_err(|refusal| csi::status::of_refusal(&refusal))?;
            self.record_capabilities().await?;
            // The epoch has to be raised first, above the generations and terms in the backup.
            let highest = self.foreign_term(&present).await?.unwrap_or(0).max(epoch);
            if !present.is_restoring() {
                self.raise_epoch(highest, deadline).await?;
                self.take_pool(&present, deadline).await?;
            }
            for command in backup.commands() {
                self.propose(command.map_err(invalid)?, deadline).await?;
            }
        }
        Ok(RestoreReply { applied: apply, refusal, ..content })
    }
}

fn content(backup: &Backup<'_>, restored: &State) -> RestoreReply {
    let listed = restored.volumes().values().take(MAX_LISTED_VOLUMES);
    RestoreReply {
        cluster_id: backup.header.cluster_id.clone(),
        ledger_time_ms: backup.header.ledger_time_ms,
        sha256: backup.sha256.clone(),
        volumes: listed.map(|volume| volume_message(restored, volume)).collect(),
        unlisted_volumes: restored.volumes().len().saturating_sub(MAX_LISTED_VOLUMES) as u64,
        snapshot_ids: restored.snapshots().keys().map(ToString::to_string).collect(),
        node_ids: restored.nodes().keys().map(ToString::to_string).collect(),
        ..RestoreReply::default()
    }
}

/// Only volumes count. Nodes do not, because their plugins register as soon as the cluster runs.
fn refuse_if_in_use(present: &State) -> Result<(), Status> {
    let volume = (!present.is_restoring()).then(|| present.volumes().keys().next()).flatten();
    let Some(volume) = volume else { return Ok(()) };
    Err(Status::failed_precondition(format!(
        "this ledger is in use: it has {} volumes, for example {volume}; a backup can only be restored into \
         a new cluster",
        present.volumes().len()
    )))
}
