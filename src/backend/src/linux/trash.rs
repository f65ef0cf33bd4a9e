//! The pool's deleted volumes.

use async_trait::async_trait;
use proto::storage::v1::change_request::Change;
use proto::storage::v1::{ListTrashRequest, PurgeRequest, Removal, UndeleteRequest};
use types::{AppliancePath, VolumeId};

use super::{LinuxServer, spec_message};
use crate::{BackendError, Claimant, DiskSpec, Keeping, Trash, TrashEntry, messages};

pub(super) fn removal(volume: &VolumeId, directory: &AppliancePath, keeping: Keeping) -> Change {
    let (volume_id, directory) = (volume.to_string(), directory.to_string());
    Change::Remove(Removal { volume_id, directory, keep_seconds: keeping.seconds, label: keeping.label })
}

#[async_trait]
impl Trash for LinuxServer {
    async fn discard(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: Keeping,
    ) -> Result<(), BackendError> {
        self.change(removal(volume, directory, keeping)).await
    }

    async fn entries(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        let request = ListTrashRequest { id: only.map(ToString::to_string) };
        let entries = self.ask(self.client.clone().list_trash(request)).await?.entries.into_iter();
        entries.map(|entry| messages::trash_entry(entry).map_err(BackendError::unavailable)).collect()
    }

    async fn undelete(&self, claimant: Claimant, spec: &DiskSpec) -> Result<(), BackendError> {
        let (claimant, volume) = (Some(messages::of_claimant(claimant)), Some(spec_message(spec)));
        self.ask(self.client.clone().undelete(UndeleteRequest { claimant, volume })).await.map(drop)
    }

    async fn purge(
        &self,
        claimant: Claimant,
        id: &VolumeId,
        only_if_undeleted: bool,
    ) -> Result<(), BackendError> {
        let (claimant, id) = (Some(messages::of_claimant(claimant)), id.to_string());
        self.ask(self.client.clone().purge(PurgeRequest { claimant, id, only_if_undeleted })).await.map(drop)
    }
}
