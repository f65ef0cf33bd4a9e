//! CSI's SnapshotMetadata service, with real controllers and the server's program. The pool's tests have the lists' content.

use std::ops::Range;
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use proto::csi::v1::snapshot_metadata_client::SnapshotMetadataClient;
use proto::csi::v1::{GetMetadataAllocatedRequest, GetMetadataDeltaRequest, VolumeGroupSnapshot};
use tests::Lab;
use tests::requests::{MIB, expect_refused, retry};
use tonic::{Code, Status};

use crate::pools::linux::cluster;
use crate::volumes::snapshots::file;

const SIZE: i64 = 64 * MIB;
const BLOCK: i64 = 4096;
/// More than two pages of the server.
const EXTENTS: i64 = 2_500;

/// The ranges of each message.
async fn delta(lab: &Lab, request: GetMetadataDeltaRequest) -> Result<Vec<Vec<Range<i64>>>, Status> {
    let channel = lab.csi_channel("controller-1").map_err(|error| Status::unknown(error.to_string()))?;
    let mut stream = SnapshotMetadataClient::new(channel).get_metadata_delta(request).await?.into_inner();
    let mut messages = Vec::new();
    while let Some(message) = stream.message().await? {
        assert_eq!(message.volume_capacity_bytes, SIZE);
        let ranges =
            message.block_metadata.iter().map(|one| one.byte_offset..one.byte_offset + one.size_bytes);
        messages.push(ranges.collect());
    }
    Ok(messages)
}

fn member(group: &VolumeGroupSnapshot, volume: &str) -> Result<String> {
    let found = group.snapshots.iter().find(|member| member.source_volume_id == volume);
    Ok(found.context("no such member")?.snapshot_id.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_streamed_and_resumed_and_bad_requests_get_their_codes() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        let csi = lab.csi("controller-0")?;
        let volume = retry("create", || csi.create(create("disk", SIZE))).await?.volume_id;
        let other = retry("create", || csi.create(create("other", MIB))).await?.volume_id;
        let both = [volume.as_str(), &other];
        let old = retry("snapshot", || csi.snapshot_group("old", &both)).await?;
        let written = Vec::from_iter((0..EXTENTS).map(|number| 4 * number * BLOCK..(4 * number + 1) * BLOCK));
        let data = file(lab, &volume)?;
        written.iter().try_for_each(|bytes| data.write_all_at(&[7; BLOCK as usize], bytes.start as u64))?;
        let new = retry("snapshot", || csi.snapshot_group("new", &both)).await?;
        let (base, target, foreign) = (member(&old, &volume)?, member(&new, &volume)?, member(&old, &other)?);
        let request = |base: &str, target: &str, starting_offset, max_results| GetMetadataDeltaRequest {
            base_snapshot_id: base.to_owned(),
            target_snapshot_id: target.to_owned(),
            starting_offset,
            max_results,
            ..Default::default()
        };

        let messages = delta(lab, request(&base, &target, 0, 100)).await?;
        ensure!(
            messages.iter().all(|ranges| (1..=100).contains(&ranges.len())) && messages.concat() == written
        );
        ensure!(delta(lab, request(&base, &target, written[1999].end, 0)).await?.concat() == written[2000..]);
        ensure!(delta(lab, request(&base, &target, SIZE, 0)).await? == [[]], "only the size is left");
        let allocated =
            GetMetadataAllocatedRequest { snapshot_id: target.clone(), max_results: 1, ..Default::default() };
        let mut client = SnapshotMetadataClient::new(lab.csi_channel("controller-2")?);
        let mut abandoned = client.get_metadata_allocated(allocated).await?.into_inner();
        let first = abandoned.message().await?.context("no message")?.block_metadata;
        ensure!(first.len() == 1 && first[0].size_bytes == BLOCK, "{first:?}");

        for (bad, code, words) in [
            (request(&foreign, &target, 0, 0), Code::InvalidArgument, "base_snapshot_id: is a snapshot of"),
            (request(&target, &base, 0, 0), Code::InvalidArgument, "is newer than the target"),
            (request("", &target, 0, 0), Code::InvalidArgument, "base_snapshot_id"),
            (request(&base, "../x", 0, 0), Code::InvalidArgument, "target_snapshot_id"),
            (request(&base, &target, 0, -1), Code::InvalidArgument, "max_results"),
            (request(&base, &target, -1, 0), Code::OutOfRange, "starting_offset"),
            (request(&base, &target, SIZE + 1, 0), Code::OutOfRange, "starting_offset"),
            (request(&base, &new.group_snapshot_id, 0, 0), Code::NotFound, &new.group_snapshot_id),
        ] {
            expect_refused(delta(lab, bad).await, code, &[words])?;
        }
        retry("delete", || csi.delete_group(&old)).await?;
        expect_refused(delta(lab, request(&base, &target, 0, 0)).await, Code::NotFound, &[&base])?;
        // A stream that is not read holds nothing back.
        retry("delete", || csi.delete_group(&new)).await?;
        drop(abandoned);
        Ok(())
    })
    .await
}
