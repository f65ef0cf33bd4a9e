//! Pods that write numbered records to volumes, and pods that check the acknowledged ones.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, PAUSE, WAIT};
use crate::{images, objects};

/// A claim, and where a pod has it. Below `/dev`, that is a block volume.
pub(super) type Place = (&'static str, &'static str);

/// More than a scenario has the time to write.
const RECORDS: u64 = 200_000;

fn pod(name: &str, node: &str, places: &[Place]) -> Value {
    let mut pod = objects::pod(name, node, places);
    pod["spec"]["restartPolicy"] = json!("Never");
    pod["spec"]["containers"][0]["image"] = json!(images::LAUNCHER);
    pod["spec"]["containers"][0]["command"] = json!(["sleep", "infinity"]);
    pod
}

fn file((_, path): Place) -> String {
    if path.starts_with("/dev/") { path.to_owned() } else { format!("{path}/records") }
}

/// A pod that writes to each of its volumes, and stops with a volume at its first error.
pub(super) struct Writer<'a> {
    pub(super) name: &'a str,
    pub(super) places: &'a [Place],
}

impl Writer<'_> {
    pub(super) fn start(&self, cluster: &Cluster, node: &str) -> Result<()> {
        // A new file's name is durable only after a sync of its directory.
        let write = |place: &Place| {
            let file = file(*place);
            format!(
                ": >>{file}; sync; (vm-agent write {file} {RECORDS} || echo failed) >/tmp/{} 2>&1 & ",
                place.0
            )
        };
        let mut pod = pod(self.name, node, self.places);
        let script = format!("{}wait", String::from_iter(self.places.iter().map(write)));
        pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);
        cluster.start_pod(&pod)
    }

    /// Waits until each volume has taken more records, and returns how many each has acknowledged. An error of a write fails it.
    pub(super) async fn progress(&self, cluster: &Cluster) -> Result<Vec<u64>> {
        cluster.progress(PAUSE, async || self.acknowledged(cluster).await).await
    }

    async fn acknowledged(&self, cluster: &Cluster) -> Result<Vec<u64>> {
        let last = |(claim, _): &Place| format!("echo $(cat /tmp/{claim} 2>/dev/null | tail -n 2);");
        let printed = cluster.read_in(self.name, &String::from_iter(self.places.iter().map(last))).await?;
        let count = |line: &str| {
            // The last number can be unfinished.
            let numbers = line.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>();
            Ok(numbers
                .with_context(|| format!("{}: {line}", self.name))?
                .first()
                .map_or(0, |number| number + 1))
        };
        printed.lines().map(count).collect()
    }
}

/// Starts a pod that finds these numbers of records unchanged, and deletes it.
pub(super) fn check(cluster: &Cluster, node: &str, places: &[Place], counts: &[u64]) -> Result<()> {
    ensure!(places.len() == counts.len() && !counts.contains(&0), "nothing to check: {counts:?}");
    cluster.start_pod(&pod("checker", node, places))?;
    for (place, count) in places.iter().zip(counts) {
        let printed = cluster.execute("checker", &format!("vm-agent check {} {count}", file(*place)))?;
        cluster.print(&format!("{} on {node}: {}", place.0, printed.trim_end()));
    }
    cluster.in_namespace(&["delete", "pod", "checker", WAIT]).map(drop)
}
