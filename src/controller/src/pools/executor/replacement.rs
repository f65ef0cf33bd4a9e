//! The steps of a replacement on the appliance.

use backend::{BackendError, DiskSpec, EntryKind, ImageSource, Keeping, Replacement, Trash};
use state_machine::{CopySource, NewData, ReplacementAction, ReplacementResult, VolumeId};

/// `image` is where the appliance has a source that is a snapshot.
pub(crate) fn image_source(source: &NewData, image: Option<CopySource>) -> Result<ImageSource, BackendError> {
    match (source, image) {
        (NewData::Entry(entry), _) => Ok(ImageSource::Entry(entry.clone())),
        (NewData::Snapshot(_), Some(image)) => Ok(ImageSource::Live(image)),
        (NewData::Snapshot(_), None) => Err(BackendError::conflict(format!("{source} does not exist"))),
    }
}

pub(super) struct Replacing<'a> {
    pub(super) trash: &'a dyn Trash,
    pub(super) disk: DiskSpec,
    pub(super) kept: &'a VolumeId,
    /// Only a preparation needs it.
    pub(super) source: Result<ImageSource, BackendError>,
    pub(super) keeping: Keeping,
}

impl Replacing<'_> {
    pub(super) async fn run(&self, action: ReplacementAction) -> Result<ReplacementResult, BackendError> {
        match action {
            ReplacementAction::Prepare => self.prepare().await.map(|()| ReplacementResult::Prepared),
            ReplacementAction::Finish => self.finish().await.map(|()| ReplacementResult::Finished),
            ReplacementAction::Abandon => self.abandon().await,
        }
    }

    async fn prepare(&self) -> Result<(), BackendError> {
        let replacement = Replacement {
            id: self.kept.clone(),
            source: self.source.clone()?,
            keeping: self.keeping.clone(),
        };
        self.trash.prepare_replacement(&self.disk, &replacement).await
    }

    async fn finish(&self) -> Result<(), BackendError> {
        let finished = self.trash.finish_replacement(&self.disk, self.kept).await;
        if !matches!(finished, Err(BackendError::Conflict { .. })) {
            return finished;
        }
        // The pool is an older copy, or the preparation was purged. Other volumes may have their new data already.
        self.prepare().await?;
        self.trash.finish_replacement(&self.disk, self.kept).await
    }

    /// After an operator has given up, an earlier attempt to finish may have succeeded. The entry tells.
    async fn abandon(&self) -> Result<ReplacementResult, BackendError> {
        // No retry helps against a rejection. A server that keeps the preparation refuses attachments by itself.
        match self.trash.abandon_replacement(&self.disk, self.kept).await {
            Ok(()) | Err(BackendError::Rejected { .. }) => {}
            Err(error) => return Err(error),
        }
        let entries = match self.trash.entries(Some(self.kept)).await {
            Err(BackendError::Rejected { .. }) => Vec::new(),
            answer => answer?,
        };
        let is_finished =
            entries.iter().any(|entry| entry.id == *self.kept && entry.kind == EntryKind::Replaced);
        Ok(if is_finished { ReplacementResult::Finished } else { ReplacementResult::Abandoned })
    }
}
