//! A real Prometheus with the chart's alerts, unchanged. `tests/prepare-alerts` provides both.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lab::http;
use serde_json::{Value, json};
use tests::Lab;
use tests::requests::{eventually, eventually_within};
use tokio::process::{Child, Command};

/// More than any `for` that a test waits for.
const ALERT_MS: u64 = 300_000;

pub(crate) struct Prometheus {
    address: String,
    _process: Child,
}

impl Prometheus {
    /// Returns when it has scraped all controllers and nodes.
    pub(crate) async fn start(lab: &Lab) -> Result<Self> {
        let target = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target");
        let names = [lab.controllers(), lab.nodes()].concat();
        let targets = names.iter().map(|name| lab.metrics_address(name)).collect::<Result<Vec<_>>>()?;
        let settings = json!({
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [target.join("tmp/alerts.yaml")],
            "scrape_configs": [{"job_name": "rds-csi", "static_configs": [{"targets": targets}]}],
        });
        fs::write(lab.directory().join("prometheus.yml"), settings.to_string())?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let process = Command::new(target.join("tools/prometheus"))
            .args([
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=series",
                "--web.listen-address",
                &address,
            ])
            .current_dir(lab.directory())
            .stderr(File::create(lab.directory().join("prometheus.out"))?)
            .kill_on_drop(true)
            .spawn()
            .context("cannot start Prometheus; run tests/prepare-alerts")?;
        let this = Self { address, _process: process };
        eventually("all are scraped", async || {
            ensure!(this.query("up == 1").await?.len() == names.len());
            Ok(())
        })
        .await?;
        Ok(this)
    }

    /// The series. Fails if the query is invalid.
    pub(crate) async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let answer = http::get(&self.address, &format!("/api/v1/query?query={encoded}")).await?.text();
        let parsed: Value = serde_json::from_str(&answer)?;
        parsed["data"]["result"].as_array().cloned().with_context(|| format!("{query}: {answer}"))
    }

    /// Waits until these alerts fire, and no others.
    pub(crate) async fn expect_firing(&self, wanted: &[&str]) -> Result<()> {
        eventually_within(ALERT_MS, &format!("{wanted:?} fire"), async || {
            let series = self.query("ALERTS{alertstate='firing'}").await?;
            let firing =
                BTreeSet::from_iter(series.iter().filter_map(|one| one["metric"]["alertname"].as_str()));
            ensure!(firing == wanted.iter().copied().collect(), "{firing:?}");
            Ok(())
        })
        .await
    }
}
