//! The pool's trash, and the replacements of a volume's data.

use async_trait::async_trait;
use proto::storage::v1::change_request::Change;
use proto::storage::v1::{
    self, ForeseeReplacementsRequest, GetCapabilitiesRequest, ListTrashRequest, PrepareCopyRequest,
    PurgeRequest, Removal, UndeleteRequest, UndeleteSnapshotRequest,
};
use types::{AppliancePath, VolumeId};

use super::{LinuxServer, copies, spec_message};
use crate::{
    BackendError, Claimant, DiskSpec, ImageSource, Keeping, Replacement, SnapshotSpec, StoredSnapshot, Trash,
    TrashEntry, messages,
};

pub(super) fn removal(volume: &VolumeId, directory: &AppliancePath, keeping: Keeping) -> Change {
    let Keeping { seconds, label, details, tenant } = keeping;
    let (volume_id, directory) = (volume.to_string(), directory.to_string());
    Change::Remove(Removal { volume_id, directory, keep_seconds: seconds, label, details, tenant })
}

fn replacement_message(spec: &DiskSpec, id: &VolumeId) -> v1::Replacement {
    v1::Replacement { volume: Some(spec_message(spec)), id: id.to_string(), ..v1::Replacement::default() }
}

fn replaced_volume(spec: &DiskSpec, source: &ImageSource) -> v1::ReplacedVolume {
    v1::ReplacedVolume { volume: Some(spec_message(spec)), source: messages::of_image_source(source) }
}

impl LinuxServer {
    async fn can_replace(&self) -> Result<bool, BackendError> {
        Ok(self.ask(self.client.clone().get_capabilities(GetCapabilitiesRequest {})).await?.replaces)
    }

    async fn check_can_replace(&self) -> Result<(), BackendError> {
        if self.can_replace().await? {
            return Ok(());
        }
        Err(BackendError::rejected("a rollback needs rds-csi 0.5.0 or newer on the server; upgrade it"))
    }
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

    async fn discard_snapshot(&self, spec: &SnapshotSpec, keeping: Keeping) -> Result<(), BackendError> {
        self.change(copies::removal(spec, Some(keeping))).await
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

    async fn undelete_snapshot(
        &self,
        claimant: Claimant,
        id: &VolumeId,
    ) -> Result<StoredSnapshot, BackendError> {
        let request =
            UndeleteSnapshotRequest { claimant: Some(messages::of_claimant(claimant)), id: id.to_string() };
        copies::stored(self.ask(self.client.clone().undelete_snapshot(request)).await?)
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

    async fn foresee_replacements(&self, asked: &[(DiskSpec, ImageSource)]) -> Result<(), BackendError> {
        self.check_can_replace().await?;
        let volumes = asked.iter().map(|(spec, source)| replaced_volume(spec, source)).collect();
        self.ask(self.client.clone().foresee_replacements(ForeseeReplacementsRequest { volumes }))
            .await
            .map(drop)
    }

    async fn prepare_replacement(
        &self,
        spec: &DiskSpec,
        replacement: &Replacement,
    ) -> Result<(), BackendError> {
        self.check_can_replace().await?;
        let change = |handle| {
            Change::PrepareReplacement(v1::Replacement {
                source: messages::of_image_source(&replacement.source),
                keeping: Some(messages::of_keeping(replacement.keeping.clone())),
                handle,
                ..replacement_message(spec, &replacement.id)
            })
        };
        if !self.entries(Some(&replacement.id)).await?.is_empty() {
            return self.change(change(None)).await;
        }
        let replaced = Some(replaced_volume(spec, &replacement.source));
        self.copy(PrepareCopyRequest { replaced, ..PrepareCopyRequest::default() }, change).await
    }

    async fn finish_replacement(&self, spec: &DiskSpec, id: &VolumeId) -> Result<(), BackendError> {
        self.change(Change::FinishReplacement(replacement_message(spec, id))).await
    }

    async fn abandon_replacement(&self, spec: &DiskSpec, id: &VolumeId) -> Result<(), BackendError> {
        if !self.can_replace().await? {
            return Ok(());
        }
        self.change(Change::AbandonReplacement(replacement_message(spec, id))).await
    }
}
