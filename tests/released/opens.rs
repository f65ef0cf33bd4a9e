//! The new program opens the data of a released version, and continues to work with it.

use anyhow::{Context, Result, bail, ensure};
use csi_client::Csi;
use lab::dev::Cluster;
use tests::Lab;
use tests::connected::ConnectedVolume;
use tests::ctl::ctl_eventually_ok;
use tests::requests::{eventually, retry};
use tonic::Code;

use crate::files::{self, expect_output, expect_recorded, lose_ledger, unpack};

const GIB: i64 = 1 << 30;

/// The volume with the active migration from node-a to node-b.
const MIGRATING: &str = "pvc-00000001-0000-4000-8000-000000000000";
/// A volume without attachments.
const IDLE: &str = "pvc-00000004-0000-4000-8000-000000000000";

#[tokio::test(flavor = "multi_thread")]
async fn a_log_is_opened_and_its_migration_continues() -> Result<()> {
    let directory = unpack("bf9d5ca/log-only")?;
    Lab::run_on(Cluster::builder().directory(directory.path()), async |lab| {
        expect_recorded(lab, "bf9d5ca/log-only").await?;
        end_migration(lab).await?;
        use_cluster(lab).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_opened() -> Result<()> {
    let directory = unpack("bf9d5ca/with-snapshot")?;
    Lab::run_on(Cluster::builder().directory(directory.path()), async |lab| {
        expect_recorded(lab, "bf9d5ca/with-snapshot").await?;
        use_cluster(lab).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored() -> Result<()> {
    let directory = unpack("bf9d5ca/log-only")?;
    // The replicas lose their data, but the appliance still has the volumes.
    lose_ledger(directory.path())?;
    Lab::run_on(Cluster::builder().directory(directory.path()), async |lab| {
        ensure!(lab.ledger().await?.is_empty(), "the ledger still has volumes");
        let backup = files::path("bf9d5ca/ledger.backup");
        ctl_eventually_ok(lab, &["restore", backup.to_str().context("the path is not UTF-8")?]).await?;
        // A backup does not contain ended migrations. The active one is part of its volume.
        expect_output(lab, "bf9d5ca/log-only", "volumes").await?;
        end_migration(lab).await?;
        use_cluster(lab).await
    })
    .await
}

/// Checks that the active migration still limits the volume to two nodes, and ends it.
async fn end_migration(lab: &Lab) -> Result<()> {
    let csi = lab.csi(&lab.follower_name().await?)?;
    expect_limit(&csi).await?;
    retry("end the migration", || csi.unpublish(MIGRATING, "node-a")).await?;
    retry("publish to a third node", || csi.publish(MIGRATING, "node-c")).await.map(drop)
}

/// Uses recorded volumes and a new one, then deletes all of them.
async fn use_cluster(lab: &Lab) -> Result<()> {
    let csi = lab.csi(&lab.follower_name().await?)?;
    retry("expand", || csi.expand(IDLE, 10 * GIB)).await?;
    retry("publish", || csi.publish(IDLE, "node-a")).await?;
    let new = ConnectedVolume::create(lab, &csi, "new", "node-b").await?;
    for volume in lab.ledger().await? {
        retry("unpublish", || csi.unpublish(&volume.id, "")).await?;
        retry("delete", || csi.delete(&volume.id)).await?;
    }
    ensure!(!new.is_connected(lab), "still connected after an acknowledged unpublish");
    ensure!(lab.ledger().await?.is_empty(), "not all volumes were deleted");
    lab.settle().await?;
    eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
}

/// Fails unless a third node is refused during the migration.
pub(crate) async fn expect_limit(csi: &Csi) -> Result<()> {
    eventually("a third node is refused", async || match csi.publish(MIGRATING, "node-c").await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
        answer => bail!("{answer:?}"),
    })
    .await
}
