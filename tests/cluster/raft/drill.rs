//! `ctl drill leader`, and lists in pages.

use anyhow::{Context, Result, ensure};
use csi_client::create;
use proto::operator::v1::{EndLeadershipRequest, ListVolumesRequest};
use serde_json::Value;
use tests::Lab;
use tests::ctl::{ctl, ctl_eventually_ok};
use tests::requests::{MIB, eventually, retry};
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_replaces_the_leader_but_never_risks_the_quorum() -> Result<()> {
    Lab::run(async |lab| {
        let mut report = Value::Null;
        for flags in [&[][..], &["--kill"]] {
            report = ctl_eventually_ok(lab, &[&["drill", "leader", "-o", "json"], flags].concat())
                .await?
                .parse()?;
            ensure!(report["new_term"].as_u64() > report["old_term"].as_u64(), "{report}");
            ensure!(report["failed_requests"] == 0 && report["gap_ms"].as_f64() > Some(0.0), "{report}");
        }
        let mut calls = 0;
        for name in lab.controllers() {
            calls +=
                std::fs::read_to_string(lab.log_path(&name))?.matches("/ControllerUnpublishVolume").count();
        }
        let status = lab.status_without_hash(&lab.leader_name().await?).await?;
        ensure!(status.state_hash.is_empty());
        let committed = status.committed_index;
        ensure!(calls >= 80 && committed >= Some(80), "{calls} CSI calls, {committed:?} entries");

        let killed = report["old_leader"].as_str().context("no leader")?;
        ensure!(lab.wait_for_exit(killed).await?.code() == Some(137));

        let refused = ctl(lab, &["drill", "leader", "--kill"]).await?;
        ensure!(!refused.success && refused.stderr.contains("needs all voters"), "{refused:?}");
        // The leader checks for itself.
        eventually("the leader refuses", async || {
            let leader = lab.leader_name().await?;
            let present = lab.status(&leader).await?.term;
            for (term, reason) in [(present, "needs all voters"), (present - 1, "not the leader of term")] {
                let answer =
                    lab.operator(&leader)?.end_leadership(EndLeadershipRequest { term, kill: true }).await;
                let status = answer.err().context("accepted")?;
                ensure!(
                    status.code() == Code::FailedPrecondition && status.message().contains(reason),
                    "{status}"
                );
            }
            Ok(())
        })
        .await?;
        lab.start_again(killed).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_the_list_have_each_volume_once() -> Result<()> {
    Lab::run(async |lab| {
        let (csi, mut operator) = (lab.csi("controller-0")?, lab.operator("controller-0")?);
        for name in ["a", "b", "c"] {
            retry("create", || csi.create(create(name, MIB))).await?;
        }
        let first =
            operator.list_volumes(ListVolumesRequest { limit: 2, ..Default::default() }).await?.into_inner();
        let last = operator
            .list_volumes(ListVolumesRequest { after: first.next, limit: 2, ..Default::default() })
            .await?
            .into_inner();
        ensure!(first.volumes.len() == 2 && last.next.is_none());
        let paged = first.volumes.into_iter().chain(last.volumes).map(|volume| volume.id);
        ensure!(paged.eq(lab.ledger().await?.into_iter().map(|volume| volume.id)));
        Ok(())
    })
    .await
}
