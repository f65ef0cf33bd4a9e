//! The appliance is unreachable: calls fail with UNAVAILABLE, never NOT_FOUND, and within their deadline.

use std::time::Duration;

use anyhow::{Result, ensure};
use proto::csi::v1::{GetCapacityRequest, ProbeRequest};
use tests::Lab;
use tests::requests::{
    MIB, create, delete, expand, expect_unavailable_in_time, publish, retry, volume_id, with_timeout,
};

/// Deadline of each call.
const LIMIT_MS: u64 = 5_000;

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_unavailable_while_the_appliance_is_unreachable() -> Result<()> {
    Lab::run(async |lab| {
        let (limit, simulator) = (Duration::from_millis(LIMIT_MS), lab.simulator());
        for name in [lab.leader_name().await?, lab.follower_name().await?] {
            let csi = lab.csi(&name)?;
            let (new, quiet, grows) =
                (format!("new-{name}"), format!("quiet-{name}"), format!("grows-{name}"));
            let quiet = volume_id(retry("create", || csi.create(create(&quiet, MIB))).await?);
            let grows = volume_id(retry("create", || csi.create(create(&grows, MIB))).await?);

            lab.kill(simulator)?;
            tokio::try_join!(
                expect_unavailable_in_time("create", || csi.create(with_timeout(limit, create(&new, MIB)))),
                expect_unavailable_in_time("capacity", || csi
                    .capacity(with_timeout(limit, GetCapacityRequest::default()))),
                expect_unavailable_in_time("publish", || csi
                    .publish(with_timeout(limit, publish(&quiet, "node-a")))),
                expect_unavailable_in_time("expand", || csi
                    .expand(with_timeout(limit, expand(&grows, 2 * MIB)))),
            )?;
            csi.probe(with_timeout(limit, ProbeRequest {})).await?;

            lab.start_again(simulator).await?;
            retry("create the new one", || csi.create(create(&new, MIB))).await?;
            retry("expand", || csi.expand(expand(&grows, 2 * MIB))).await?;
            retry("publish", || csi.publish(publish(&quiet, "node-a"))).await?;
            lab.settle().await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_fails_while_the_appliance_is_unreachable() -> Result<()> {
    Lab::run(async |lab| {
        let (limit, simulator) = (Duration::from_millis(LIMIT_MS), lab.simulator());
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = volume_id(retry("create", || csi.create(create("doomed", MIB))).await?);

        lab.kill(simulator)?;
        expect_unavailable_in_time("delete", || csi.delete(with_timeout(limit, delete(&id)))).await?;
        ensure!(!lab.appliance()?.is_empty(), "the disk was removed although the deletion failed");

        lab.start_again(simulator).await?;
        retry("delete", || csi.delete(delete(&id))).await?;
        ensure!(lab.appliance()?.is_empty(), "left on the appliance: {:?}", lab.appliance()?);
        Ok(())
    })
    .await
}
