//! Snapshots and clones take two requests. The first one copies the data, which can take minutes; the second one is the fenced
//! change that gives the copy its name. So other changes go on meanwhile.

use std::time::Duration;

use async_trait::async_trait;
use proto::storage::v1::change_request::Change;
use proto::storage::v1::foresee_snapshots_request::Set;
use proto::storage::v1::{self, ForeseeSnapshotsRequest, ListSnapshotsRequest, PrepareCopyRequest};
use tasks::timeout;
use types::{ByteSize, CopySource, FsType, SnapshotContent, SnapshotId, VolumeId};

use super::{LinuxServer, spec_message, timed_out, volume_id};
use crate::{
    BackendError, Copies, DiskSpec, Keeping, Presence, SnapshotSpec, StoredSnapshot, Volumes, messages,
};

/// Enough for tens of millions of extents. A dead server is noticed earlier, by its pings.
const COPY_TIMEOUT: Duration = Duration::from_secs(1_800);

#[async_trait]
impl Copies for LinuxServer {
    async fn clone_volume(&self, spec: &DiskSpec, from: &CopySource) -> Result<(), BackendError> {
        self.check_preallocation(spec).await?;
        let change =
            |handle| Change::CloneVolume(v1::CloneVolume { volume: Some(spec_message(spec)), handle });
        if self.presence(&spec.volume, &spec.directory).await? != Presence::Absent {
            return self.change(change(None)).await;
        }
        let images = vec![messages::of_image(from)];
        let volume_bytes = Some(spec.reserved_bytes());
        self.copy(PrepareCopyRequest { images, volume_bytes, ..PrepareCopyRequest::default() }, change).await
    }

    async fn take_snapshot(&self, spec: &SnapshotSpec) -> Result<SnapshotContent, BackendError> {
        let change = |handle| {
            Change::CreateSnapshot(v1::CreateSnapshot { snapshot: Some(snapshot_message(spec)), handle })
        };
        if self.stored_snapshots(Some(&spec.id)).await?.is_empty() {
            let images = spec
                .volumes
                .iter()
                .map(|volume| v1::Image { volume_id: volume.to_string(), snapshot_id: None });
            let (images, reserved_percent) = (images.collect(), spec.reserved_percent.map(u32::from));
            self.copy(
                PrepareCopyRequest { images, reserved_percent, ..PrepareCopyRequest::default() },
                change,
            )
            .await?;
        } else {
            self.change(change(None)).await?;
        }
        let stored = self.stored_snapshots(Some(&spec.id)).await?.pop().map(|stored| stored.content);
        let replaced =
            || BackendError::unavailable(format!("{} was removed right after it was taken", spec.id));
        stored.filter(|content| content.is_of(&spec.volumes)).ok_or_else(replaced)
    }

    async fn remove_snapshot(&self, spec: &SnapshotSpec) -> Result<(), BackendError> {
        self.change(removal(spec, None)).await
    }

    async fn file_system_of(&self, image: &CopySource) -> Result<Option<FsType>, BackendError> {
        let found = self.ask(self.client.clone().get_file_system(messages::of_image(image))).await?;
        Ok(found.fs_type.as_deref().and_then(FsType::parse))
    }

    async fn foresee_snapshots(&self, sets: &[Vec<VolumeId>]) -> Result<Vec<Option<String>>, BackendError> {
        let set =
            |volumes: &Vec<VolumeId>| Set { volume_ids: volumes.iter().map(ToString::to_string).collect() };
        let request = ForeseeSnapshotsRequest { sets: sets.iter().map(set).collect() };
        let reply = self.ask(self.client.clone().foresee_snapshots(request)).await?;
        Ok(reply.refusals.into_iter().map(|why| Some(why).filter(|why| !why.is_empty())).collect())
    }

    async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError> {
        self.stored_snapshots(None).await
    }
}

impl LinuxServer {
    pub(super) async fn copy(
        &self,
        request: PrepareCopyRequest,
        change: impl FnOnce(Option<u64>) -> Change,
    ) -> Result<(), BackendError> {
        let prepare = async {
            let mut stream = self.client.clone().prepare_copy(request).await?.into_inner();
            let copy =
                stream.message().await?.ok_or_else(|| BackendError::unavailable("it returned no copy"))?;
            Ok::<_, BackendError>((copy.handle, stream))
        };
        let (handle, _keeps_the_copy) =
            timeout(COPY_TIMEOUT, prepare).await.map_err(|_| timed_out(COPY_TIMEOUT))??;
        self.change(change(Some(handle))).await
    }

    async fn stored_snapshots(&self, only: Option<&SnapshotId>) -> Result<Vec<StoredSnapshot>, BackendError> {
        let request = ListSnapshotsRequest { snapshot_id: only.map(SnapshotId::to_string) };
        self.ask(self.client.clone().list_snapshots(request))
            .await?
            .snapshots
            .into_iter()
            .map(stored)
            .collect()
    }
}

pub(super) fn removal(spec: &SnapshotSpec, keeping: Option<Keeping>) -> Change {
    let change = if spec.id.is_member() { Change::RemoveMember } else { Change::RemoveSnapshot };
    change(v1::SnapshotSpec { keeping: keeping.map(messages::of_keeping), ..snapshot_message(spec) })
}

fn snapshot_message(spec: &SnapshotSpec) -> v1::SnapshotSpec {
    v1::SnapshotSpec {
        snapshot_id: spec.id.to_string(),
        volume_ids: spec.volumes.iter().map(VolumeId::to_string).collect(),
        reserved_percent: spec.reserved_percent.map(u32::from),
        taken_at_ms: spec.taken_at_ms,
        requester: messages::of_requester(&spec.requester),
        keeping: None,
    }
}

pub(super) fn stored(message: v1::Snapshot) -> Result<StoredSnapshot, BackendError> {
    let v1::Snapshot {
        snapshot_id,
        taken_at_ms,
        size_bytes,
        data_bytes,
        frees_bytes,
        path,
        reserved_percent,
        is_given_up,
    } = message;
    let invalid =
        |error| BackendError::unavailable(format!("an ID or size of snapshot {snapshot_id:?} {error}"));
    let sizes = size_bytes
        .iter()
        .map(|(id, bytes)| Ok((volume_id(id)?, ByteSize::try_from(*bytes).map_err(invalid)?)));
    let by_volume = |(id, bytes): (&String, &u64)| Ok((volume_id(id)?, *bytes));
    Ok(StoredSnapshot {
        id: SnapshotId::parse(&snapshot_id).map_err(invalid)?,
        content: SnapshotContent { sizes: sizes.collect::<Result<_, BackendError>>()?, taken_at_ms },
        data_bytes: data_bytes.iter().map(by_volume).collect::<Result<_, BackendError>>()?,
        frees_bytes: frees_bytes.iter().map(by_volume).collect::<Result<_, BackendError>>()?,
        path,
        reserved_percent: reserved_percent.and_then(|percent| percent.try_into().ok()),
        is_given_up,
    })
}

#[cfg(test)]
mod tests {
    use types::VolumeName;

    use super::*;

    /// An older server refuses that change. It would confirm the other one, and free nothing.
    #[test]
    fn a_member_is_removed_by_a_change_of_its_own() {
        let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
        let of = |id| {
            removal(
                &SnapshotSpec {
                    id,
                    volumes: [volume_id("pvc-1").unwrap()].into(),
                    reserved_percent: None,
                    taken_at_ms: None,
                    requester: Default::default(),
                },
                None,
            )
        };
        std::assert_matches!(of(group.member(0)), Change::RemoveMember(_));
        std::assert_matches!(of(group), Change::RemoveSnapshot(_));
    }
}
