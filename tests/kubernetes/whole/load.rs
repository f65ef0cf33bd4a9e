//! Pods that write numbered records to volumes, and pods that check the acknowledged ones.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::images;
use crate::cluster::{Cluster, NAMESPACE, PAUSE, WAIT};
use crate::driver::objects;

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
        cluster.start_pod(&self.pod(node, |file| format!("write {file} {RECORDS}")))
    }

    /// Creates a StatefulSet of this pod, which the recovery of dead nodes may therefore delete. The pod writes slowly, and leaves
    /// the CPU to the servers.
    pub(super) fn create_set(&self, cluster: &Cluster, node: &str) -> Result<()> {
        let name = self.name.strip_suffix("-0").context("the name of a set's first pod ends with -0")?;
        let mut spec = self.pod(node, |file| format!("write-slowly {file}"))["spec"].take();
        spec["restartPolicy"] = json!("Always");
        cluster.apply(&[json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name, "namespace": NAMESPACE},
            "spec": {"serviceName": name, "selector": {"matchLabels": {"app": name}},
                     "template": {"metadata": {"labels": {"app": name}}, "spec": spec}},
        })])
    }

    /// Waits for the pod of [`Self::create_set`].
    pub(super) async fn ready(&self, cluster: &Cluster) -> Result<()> {
        cluster.eventually(&format!("{} is ready", self.name), async || cluster.pod_ready(self.name)).await
    }

    /// `command` gives the arguments of `vm-agent` for a file. The pod stays after an error, so that the error can be read.
    fn pod(&self, node: &str, command: fn(&str) -> String) -> Value {
        // A new file's name is durable only after a sync of its directory.
        let write = |place: &Place| {
            let file = file(*place);
            let command = command(&file);
            format!(": >>{file}; sync; (vm-agent {command} || echo failed) >/tmp/{} 2>&1 & ", place.0)
        };
        let mut pod = pod(self.name, node, self.places);
        let script = format!("{}sleep infinity", String::from_iter(self.places.iter().map(write)));
        pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", script]);
        pod
    }

    /// Waits until each volume has taken more records, and returns how many each has acknowledged. An error of a write fails it.
    pub(super) async fn progress(&self, cluster: &Cluster) -> Result<Vec<u64>> {
        cluster.progress(PAUSE, async || self.acknowledged(cluster).await).await
    }

    async fn acknowledged(&self, cluster: &Cluster) -> Result<Vec<u64>> {
        // A slow write has a further line.
        let last = |(claim, _): &Place| {
            format!("echo $(tail -n 4 /tmp/{claim} 2>/dev/null | grep -v ^waited | tail -n 2);")
        };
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
