//! `docs/metrics.md` lists exactly the metrics that controllers and nodes serve.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use csi_client::create;
use tests::Lab;
use tests::requests::{MIB, retry};

const DOCS: &str = include_str!("../../../docs/metrics.md");
const SOURCES: [&str; 5] = [
    include_str!("../../../src/controller/src/metrics/appliance.rs"),
    include_str!("../../../src/controller/src/metrics/mod.rs"),
    include_str!("../../../src/controller/src/metrics/hotplug.rs"),
    include_str!("../../../src/controller/src/metrics/pair.rs"),
    include_str!("../../../src/node/src/monitoring/metrics.rs"),
];

/// Name and type of each metric in the documentation.
fn documented() -> BTreeMap<&'static str, &'static str> {
    let cells = |line: &'static str| line.split('|').map(str::trim).collect::<Vec<_>>();
    let rows = DOCS.lines().filter(|line| line.starts_with("| `rds_csi_")).map(cells);
    rows.filter_map(|row| Some((row.get(1)?.trim_matches('`'), *row.get(2)?))).collect()
}

/// Name and type of each metric that a process serves.
fn served(metrics: &str) -> BTreeMap<&str, &str> {
    metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect()
}

/// Metrics that the sources register. Those with labels are served only after their first value.
fn registered() -> BTreeSet<&'static str> {
    let registering = SOURCES.iter().filter_map(|text| text.split("#[cfg(test)]").next());
    let names = registering.flat_map(|text| text.split('"').filter(|word| word.starts_with("rds_csi_")));
    names.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documentation_lists_every_metric_with_its_type() -> Result<()> {
    let documented = documented();
    let names: BTreeSet<_> = documented.keys().copied().collect();
    let registered = registered();
    ensure!(registered.len() > 20, "{registered:?}");
    ensure!(names == registered, "documented: {names:?}\nregistered: {registered:?}");
    Lab::run(async |lab| {
        let csi = lab.csi(&lab.leader_name().await?)?;
        retry("create", || csi.create(create("measured", MIB))).await?;
        let mut found = 0;
        for name in lab.controllers().into_iter().chain(lab.nodes()) {
            let text = lab.metrics(&name).await?;
            for (metric, kind) in
                served(&text).into_iter().filter(|(metric, _)| metric.starts_with("rds_csi_"))
            {
                let expected = documented
                    .get(metric)
                    .with_context(|| format!("{metric} of {name} is not documented"))?;
                ensure!(*expected == kind, "{metric} is a {kind}, but documented as {expected}");
                found += 1;
            }
        }
        ensure!(found > 20, "only {found} metrics are served");
        Ok(())
    })
    .await
}
