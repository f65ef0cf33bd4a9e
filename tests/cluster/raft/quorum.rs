//! One replica of three is left: every call fails with UNAVAILABLE within its deadline, and the process keeps
//! running.

use std::time::Duration;

use anyhow::{Result, ensure};
use certificates::{Authority, Owner};
use csi_client::{create, with_timeout};
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::{AttachmentPhase, DescribeVolumesRequest};
use tests::requests::{MIB, expect_unavailable_in_time, retry};
use tests::{Lab, tls_channel};

/// Deadline of each call.
const LIMIT_MS: u64 = 3_000;

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_calls_fail_within_their_deadline() -> Result<()> {
    Lab::run(async |lab| {
        let limit = Duration::from_millis(LIMIT_MS);
        let survivor = lab.follower_name().await?;
        let csi = lab.csi(&survivor)?;
        let id = retry("create", || csi.create(create("kept", MIB))).await?.volume_id;
        retry("publish", || csi.publish(&id, "node-a")).await?;
        let authority = Authority::open_or_create(&lab.certificates())?;
        let files = authority.files(&Owner::Node("node-a".to_owned()), "node-a")?;
        let channel = tls_channel(&lab.address(&survivor)?, &authority.certificate(), Some(&files))?;
        let mut gateway = NodeGatewayClient::new(channel);
        let describe = DescribeVolumesRequest {
            node_id: "node-a".to_owned(),
            volume_ids: vec![id.clone(), "pvc-unknown".to_owned()],
        };
        let described = gateway.describe_volumes(with_timeout(limit, describe.clone())).await?.into_inner();
        let phases: Vec<_> = described
            .volumes
            .iter()
            .map(|volume| (volume.known, volume.attachment.map(|attachment| attachment.phase())))
            .collect();
        ensure!(phases == [(true, Some(AttachmentPhase::Granted)), (false, None)], "{described:?}");

        let others: Vec<_> = lab.controllers().into_iter().filter(|name| *name != survivor).collect();
        for name in &others {
            lab.kill(name)?;
        }
        let hurried = csi.within(limit);
        tokio::try_join!(
            expect_unavailable_in_time("create", || hurried.create(create("new", MIB))),
            expect_unavailable_in_time("delete", || hurried.delete(&id)),
            expect_unavailable_in_time("publish", || hurried.publish(&id, "node-b")),
            expect_unavailable_in_time("unpublish", || hurried.unpublish(&id, "node-a")),
            expect_unavailable_in_time("get", || hurried.get(&id)),
            expect_unavailable_in_time("list", || hurried.list()),
            expect_unavailable_in_time("describe", || {
                let (mut gateway, request) = (gateway.clone(), with_timeout(limit, describe.clone()));
                async move { gateway.describe_volumes(request).await }
            }),
        )?;
        hurried.probe().await?;

        for name in &others {
            lab.start_again(name).await?;
        }
        let kept = retry("get", || csi.get(&id)).await?;
        let nodes = kept.status.map(|status| status.published_node_ids).unwrap_or_default();
        ensure!(nodes == ["node-a"], "published to {nodes:?}: a failed call took effect");
        Ok(())
    })
    .await
}
