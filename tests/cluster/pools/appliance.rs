//! The appliance is unreachable: calls fail with UNAVAILABLE, never NOT_FOUND, and within their deadline.

use std::time::Duration;

use anyhow::{Result, ensure};
use csi_client::create;
use proto::csi::v1::GetCapacityRequest;
use tests::Lab;
use tests::requests::{MIB, expect_unavailable_in_time, retry};

/// Deadline of each call.
const LIMIT_MS: u64 = 5_000;

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_unavailable_while_the_appliance_is_unreachable() -> Result<()> {
    Lab::run(async |lab| {
        let simulator = lab.simulator();
        for name in [lab.leader_name().await?, lab.follower_name().await?] {
            let csi = lab.csi(&name)?;
            let (new, quiet, grows) =
                (format!("new-{name}"), format!("quiet-{name}"), format!("grows-{name}"));
            let quiet = retry("create", || csi.create(create(&quiet, MIB))).await?.volume_id;
            let grows = retry("create", || csi.create(create(&grows, MIB))).await?.volume_id;

            lab.kill(simulator)?;
            let hurried = csi.within(Duration::from_millis(LIMIT_MS));
            tokio::try_join!(
                expect_unavailable_in_time("create", || hurried.create(create(&new, MIB))),
                expect_unavailable_in_time("capacity", || hurried.capacity(GetCapacityRequest::default())),
                expect_unavailable_in_time("publish", || hurried.publish(&quiet, "node-a")),
                expect_unavailable_in_time("expand", || hurried.expand(&grows, 2 * MIB)),
            )?;
            hurried.probe().await?;

            lab.start_again(simulator).await?;
            retry("create the new one", || csi.create(create(&new, MIB))).await?;
            retry("expand", || csi.expand(&grows, 2 * MIB)).await?;
            retry("publish", || csi.publish(&quiet, "node-a")).await?;
            lab.settle().await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_fails_while_the_appliance_is_unreachable() -> Result<()> {
    Lab::run(async |lab| {
        let simulator = lab.simulator();
        let csi = lab.csi(&lab.follower_name().await?)?;
        let id = retry("create", || csi.create(create("doomed", MIB))).await?.volume_id;

        lab.kill(simulator)?;
        let hurried = csi.within(Duration::from_millis(LIMIT_MS));
        expect_unavailable_in_time("delete", || hurried.delete(&id)).await?;
        ensure!(!lab.appliance()?.is_empty(), "the disk was removed although the deletion failed");

        lab.start_again(simulator).await?;
        retry("delete", || csi.delete(&id)).await?;
        ensure!(lab.appliance()?.is_empty(), "left on the appliance: {:?}", lab.appliance()?);
        Ok(())
    })
    .await
}
