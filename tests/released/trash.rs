//! The deleted volumes of 0.4.0 come back.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};
use tests::requests::retry;
use tests::{Lab, tools};

use crate::files::{count_attachments, unpack};
use crate::pool::{cluster, expect_owned, restore_exports};
use crate::releases::V0_4;

const RECORDED: &str = "61e204e/linux";
/// Its `writeIops` was changed from 300 to 400 before the deletion.
const WITH_CLAIM: &str = "pvc-b95c8ac4-a142-4a7f-9852-0b718dce257d";
const WITHOUT_CLAIM: &str = "pvc-ea572628-6baf-4382-ad55-40a31582feeb";
const HALF_UNDELETED: &str = "pvc-06d652d7-ffea-464d-8494-88458d8f45dc";

#[tokio::test(flavor = "multi_thread")]
async fn each_entry_is_undeleted_with_its_data_and_its_limits() -> Result<()> {
    let directory = unpack(RECORDED)?;
    Lab::run_on(cluster(directory.path()), async |lab| {
        restore_exports(lab, &tools::rds_csi()?, count_attachments(RECORDED)?).await?;
        expect_owned(lab, V0_4).await?;
        let purge = ctl(lab, &["purge", HALF_UNDELETED, "--yes"]).await?;
        ensure!(!purge.success && purge.stderr.contains("has left the trash"), "{purge:?}");

        let csi = lab.csi("controller-0")?;
        for (id, number) in [(WITH_CLAIM, "e"), (WITHOUT_CLAIM, "f"), (HALF_UNDELETED, "11")] {
            ctl_eventually_ok(lab, &["undelete-volume", "default", id]).await?;
            ctl_eventually_ok(lab, &["undelete-volume", "default", id, "--finish"]).await?;
            retry("publish", || csi.publish(id, "node-c")).await?;
            let data = fs::read(lab.directory().join(format!("appliance/storage-pool/rds-csi/{id}.img")))?;
            ensure!(
                data.starts_with(format!("volume {number}, wednesday").as_bytes()),
                "{id} has other data"
            );
        }
        let volumes = lab.ledger().await?;
        let limited = volumes.iter().find(|volume| volume.id == WITH_CLAIM);
        let limit = limited.and_then(|volume| volume.parameters.get("writeIops"));
        ensure!(limit.is_some_and(|limit| limit == "400"), "{limited:?}");
        let trash: Value = serde_json::from_str(&ctl_ok(lab, &["trash", "-o", "json"]).await?)?;
        ensure!(trash["entries"] == json!([]), "{trash}");
        Ok(())
    })
    .await
}
