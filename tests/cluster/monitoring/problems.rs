//! Each common fault is in `status`, in its exit status, in the leader's metrics, and in an alert.

use std::fs;

use anyhow::{Result, ensure};
use csi_client::create;
use lab::dev::STORAGE_SERVER;
use proto::operator::v1::Problem;
use proto::problem::Code;
use serde_json::Value;
use tests::Lab;
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl, ctl_ok};
use tests::requests::{MIB, eventually, retry};

use crate::monitoring::prometheus::Prometheus;

/// Waits until `status` has exactly these errors, and exactly these alerts fire.
async fn expect(lab: &Lab, prometheus: Option<&Prometheus>, wanted: &[(Code, &str)]) -> Result<()> {
    eventually(&format!("{wanted:?}"), async || {
        let output = ctl(lab, &["status", "--check", "-o", "json"]).await?;
        let mut status: Value = serde_json::from_str(&output.stdout)?;
        let problems: Vec<Problem> = serde_json::from_value(status["problems"].take())?;
        let errors = problems.iter().filter(|one| one.is_error()).map(|one| one.code.as_str());
        ensure!(errors.eq(wanted.iter().map(|(code, _)| code.name())), "{problems:?}");
        ensure!(output.success == wanted.is_empty(), "{}", output.stderr);
        let text = ctl_ok(lab, &["status"]).await?;
        ensure!(text.starts_with(if wanted.is_empty() { "OK" } else { "ERROR" }), "{text}");
        ensure!(text.contains("node recovery      off"), "{text}");
        for (code, _) in wanted.iter().filter(|(code, _)| *code != Code::NoQuorum) {
            let metrics = lab.metrics(&lab.leader_name().await?).await?;
            ensure!(metrics.contains(&format!("rds_csi_problems{{code={:?}", code.name())), "no metric");
        }
        Ok(())
    })
    .await?;
    let Some(prometheus) = prometheus else { return Ok(()) };
    prometheus.expect_firing(&Vec::from_iter(wanted.iter().flat_map(|(_, alerts)| alerts.split(' ')))).await
}

async fn play_faults(lab: &mut Lab, prometheus: Option<&Prometheus>) -> Result<()> {
    let mut small = lab.server_config();
    small.capacity_bytes = Some(1 << 30);
    fs::write(lab.config_path(STORAGE_SERVER), toml::to_string(&small)?)?;
    let csi = lab.csi("controller-0")?;
    ConnectedVolume::requested(lab, &csi, create("used", MIB), "node-a").await?;
    expect(lab, prometheus, &[]).await?;

    let large = retry("create", || csi.create(create("large", 1_000 * MIB))).await?.volume_id;
    lab.kill("node-a")?;
    expect(lab, prometheus, &[(Code::PoolFull, "RdsCsiPoolFull"), (Code::NodeSilent, "RdsCsiNodeSilent")])
        .await?;
    ensure!(ctl_ok(lab, &["pools"]).await?.contains("FULL"));
    ensure!(ctl_ok(lab, &["nodes"]).await?.contains("does not report"));
    retry("delete", || csi.delete(&large)).await?;
    lab.start_again("node-a").await?;

    lab.kill(STORAGE_SERVER)?;
    let alerts = "RdsCsiApplianceUnreachable RdsCsiApplianceProblem";
    expect(lab, prometheus, &[(Code::PoolUnavailable, alerts)]).await?;
    lab.start_again(STORAGE_SERVER).await?;
    expect(lab, prometheus, &[]).await?;

    let majority = ["controller-1", "controller-2"];
    majority.iter().try_for_each(|name| lab.kill(name))?;
    expect(lab, prometheus, &[(Code::NoQuorum, "RdsCsiNoLeader")]).await?;
    majority.iter().try_for_each(|name| lab.start(name))?;
    expect(lab, prometheus, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_plugin_a_full_pool_a_dead_server_and_a_lost_quorum_are_errors() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| play_faults(lab, None).await).await
}

mod long_run {
    use super::*;

    const DASHBOARDS: [&str; 2] = [
        include_str!("../../../deploy/chart/dashboards/controllers.json"),
        include_str!("../../../deploy/chart/dashboards/nodes.json"),
    ];

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "waits for the alerts: tests/long runs it"]
    async fn prometheus_fires_the_right_alerts_and_accepts_the_dashboards() -> Result<()> {
        Lab::run_on(crate::pools::linux::cluster(), async |lab| {
            let prometheus = Prometheus::start(lab).await?;
            ensure!(prometheus.query("rate(up)").await.is_err());
            for dashboard in DASHBOARDS {
                let dashboard: Value = serde_json::from_str(dashboard)?;
                let panels = dashboard["panels"].as_array().into_iter().flatten();
                let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
                let queries = Vec::from_iter(targets.filter_map(|target| target["expr"].as_str()));
                ensure!(queries.len() > 5, "{queries:?}");
                for query in queries {
                    prometheus.query(&query.replace("$__rate_interval", "1m")).await?;
                }
            }
            play_faults(lab, Some(&prometheus)).await
        })
        .await
    }
}
