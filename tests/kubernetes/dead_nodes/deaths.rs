//! A node's death, and its return.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::time::sleep;

use super::workloads::{SET, VM, places, pods_on, running_on};
use crate::cluster::{Cluster, NAMESPACE, NODES};
use crate::cluster::{kubevirt, network};
use crate::driver::{CONTROLLER, RELEASE};

/// Between two requests of a measurement, which shares the processors with what it measures.
pub(super) const POLL: Duration = Duration::from_millis(150);
const RENEWAL: Duration = Duration::from_secs(10);
/// Linux's target closes the connections of a host that was busy after one to two such periods. `tests/vm` prints that time.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Exists while the simulated target has a connection from the node.
pub(super) fn peer(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.directory.join("nvmet/peers").join(node)
}

pub(super) struct Death {
    pub(super) has_leader: bool,
    pub(super) is_alone: bool,
    /// Its moment in the two periods, from 0 to 1.
    pub(super) in_lease: f64,
    pub(super) in_keep_alive: f64,
}

impl Death {
    /// Returns the seconds until the new pods of the VM and of the StatefulSet run.
    pub(super) async fn measure(&self, cluster: &Cluster) -> Result<[f64; 2]> {
        let [dead, alive] = places(cluster).await?;
        let old_pods = [running_on(cluster, VM, dead).await?, running_on(cluster, SET, dead).await?];
        ensure!(old_pods.iter().all(has_process), "cannot find the processes of the pods");
        self.place_leader(cluster, dead).await?;
        let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{dead}");
        let before = cluster.api.get(&lease).await?;
        until(cluster, &lease, |now| *now != before).await?;
        sleep(RENEWAL.mul_f64(self.in_lease)).await;

        let died_at = Instant::now();
        let seconds =
            async |app| running_on(cluster, app, alive).await.map(|_| died_at.elapsed().as_secs_f64());
        let tainted = async {
            if self.is_alone {
                until(cluster, &node_path(dead), |node| !is_ready(node)).await?;
                cluster.kubectl(&[
                    "taint",
                    "node",
                    dead,
                    &format!("{OUT_OF_SERVICE}=nodeshutdown:NoExecute"),
                ])?;
            } else {
                until(cluster, &node_path(dead), |node| !node["spec"]["taints"].is_null()).await?;
            }
            Ok(died_at.elapsed())
        };
        let ((), tainted, vm, set) =
            tokio::try_join!(die(cluster, dead, self.in_keep_alive), tainted, seconds(VM), seconds(SET))?;
        cluster.print(&format!("{dead} is tainted after {tainted:.1?}; the VM's pod runs after {vm:.1} s, the StatefulSet's after {set:.1} s"));
        fs::create_dir_all(peer(cluster, alive))?;
        kubevirt::boot(cluster, VM).await?;
        if self.is_alone {
            cluster.kubectl(&["taint", "node", dead, &format!("{OUT_OF_SERVICE}-")])?;
        }
        come_back(cluster, dead).await?;
        ensure!(
            self.is_alone || !old_pods.iter().any(has_process),
            "{dead} has lost its taint, but not its old pods"
        );
        settle(cluster, dead).await?;
        Ok([vm, set])
    }

    async fn place_leader(&self, cluster: &Cluster, node: &str) -> Result<()> {
        let is_in_place = async |pod: &str| {
            let pod = cluster.api.get(&format!("/api/v1/namespaces/{RELEASE}/pods/{pod}")).await?;
            anyhow::Ok((pod["spec"]["nodeName"] == node) == self.has_leader)
        };
        let place = async || {
            let leader = cluster.leader().await?;
            if is_in_place(&leader.pod).await? {
                return Ok(());
            }
            // A transfer of leadership would always choose between the same two. So the wanted replica gets a head start.
            let mut rivals = Vec::new();
            for pod in (0..NODES.len()).map(|number| format!("{RELEASE}-controller-{number}")) {
                if pod != leader.pod && !is_in_place(&pod).await? {
                    rivals.push(cluster.container(&pod, CONTROLLER).await?);
                }
            }
            rivals.iter().chain([&leader]).try_for_each(|one| one.freeze())?;
            for frozen in rivals.iter().chain([&leader]) {
                sleep(Duration::from_secs(1)).await;
                frozen.thaw()?;
            }
            sleep(Duration::from_secs(1)).await;
            anyhow::bail!("it was {}", leader.pod)
        };
        cluster.eventually("the leader is in its place", place).await
    }
}

/// The target of a migration dies, and then the source of the next one. The guest survives both.
pub(super) async fn in_migrations(cluster: &Cluster) -> Result<()> {
    let [source, target] = places(cluster).await?;
    let guest = kubevirt::vmi_of(cluster, VM).await?["metadata"]["uid"].take();
    for (dead, alive) in [(target, source), (source, target)] {
        kubevirt::start_migration(cluster, VM).await?;
        kubevirt::copy_guest(cluster, VM).await?;
        fs::create_dir_all(peer(cluster, target))?;
        cluster
            .eventually("both addresses are known", async || {
                let nodes = cluster.ctl(&["nodes"], None)?;
                ensure!(
                    [1, 2].iter().all(|number| nodes["nodes"][number]["storage_addresses"][0].is_string()),
                    "{nodes}"
                );
                Ok(())
            })
            .await?;
        let survivor = running_on(cluster, VM, alive).await?;
        die(cluster, dead, 0.0).await?;
        if dead == source {
            running_on(cluster, SET, alive).await?;
            let events =
                cluster.in_namespace(&["get", "events", "--field-selector=reason=PodNotRecovered"])?;
            ensure!(events.contains("cut off, but") && events.contains("was migrating"), "{events}");
            ensure!(!pods_on(cluster, VM, dead).await?.is_empty(), "the source's pod was deleted");
            kubevirt::switch_to_target(cluster, VM).await?;
        }
        let is_gone =
            async || pods_on(cluster, VM, dead).await?.is_empty().then_some(()).context("it exists");
        cluster.eventually("the dead side's pod is deleted", is_gone).await?;
        come_back(cluster, dead).await?;
        settle(cluster, dead).await?;
        let vmi = kubevirt::vmi_of(cluster, VM).await?;
        ensure!(
            vmi["metadata"]["uid"] == guest && vmi["status"]["phase"] == "Running" && has_process(&survivor),
            "{vmi}"
        );
        cluster.print(&format!("{dead} died in a migration, and the guest runs on {alive}"));
        if dead == target {
            kubevirt::fail_migration(cluster, VM).await?;
        }
        cluster.kubectl(&[
            "--namespace",
            NAMESPACE,
            "delete",
            "virtualmachineinstancemigrations",
            VM,
            "--timeout=60s",
        ])?;
    }
    Ok(())
}

async fn die(cluster: &Cluster, node: &str, in_keep_alive: f64) -> Result<()> {
    set_link(node, "down")?;
    // It was busy until now. An idle node has been silent for a while at its death, and is found sooner.
    fs::write(peer(cluster, node).join("silent"), "")?;
    sleep(KEEP_ALIVE.mul_f64(1.0 + in_keep_alive)).await;
    Ok(fs::remove_dir_all(peer(cluster, node))?)
}

async fn come_back(cluster: &Cluster, node: &str) -> Result<()> {
    set_link(node, "up")?;
    until(cluster, &node_path(node), |node| node["spec"]["taints"].is_null()).await
}

/// Waits until the node has unstaged its old volumes, and Kubernetes has detached them.
async fn settle(cluster: &Cluster, node: &str) -> Result<()> {
    let staged = cluster.directory.join(node).join("kubelet/plugins/kubernetes.io/csi/volumeDevices/staging");
    let is_empty =
        |node: &Value| ["volumesInUse", "volumesAttached"].iter().all(|list| node["status"][list].is_null());
    until(cluster, &node_path(node), |node| {
        is_ready(node) && is_empty(node) && fs::read_dir(&staged).is_ok_and(|all| all.count() == 0)
    })
    .await?;
    let is_elsewhere = |list: &Value| {
        list["items"].as_array().into_iter().flatten().all(|one| one["spec"]["nodeName"] != node)
    };
    until(cluster, "/apis/storage.k8s.io/v1/volumeattachments", is_elsewhere).await?;
    cluster.all_ready()
}

pub(super) fn set_link(node: &str, state: &str) -> Result<()> {
    network::set_link(NODES.iter().position(|one| *one == node).context("no such node")?, state)
}

fn node_path(node: &str) -> String {
    format!("/api/v1/nodes/{node}")
}

fn is_ready(node: &Value) -> bool {
    node["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|one| one["type"] == "Ready" && one["status"] == "True")
}

fn has_process(pod: &Value) -> bool {
    let uid = pod["metadata"]["uid"].as_str().unwrap_or_default();
    let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|process| {
        fs::read_to_string(process.path().join("cgroup")).is_ok_and(|cgroups| cgroups.contains(uid))
    })
}

async fn until(cluster: &Cluster, path: &str, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    let check = async || {
        sleep(POLL).await;
        let object = cluster.api.get(path).await?;
        ensure!(is_expected(&object), "{object}");
        Ok(())
    };
    cluster.eventually(&format!("{path} changes"), check).await
}
