//! The recovery of dead nodes, and its benchmark: `tests/kubernetes/run --dead-nodes`.
//!
//! A node dies by losing its network. The server's connections are simulated, as are the guests.

mod deaths;
mod false_alarms;
mod policy;
mod workloads;

use std::fs;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde_json::json;

use crate::Named;
use crate::cluster::kubevirt::KubeVirt;
use crate::cluster::{Cluster, NAMESPACE, NODES};
use crate::volumes::linux;
use deaths::{Death, peer};

const SWITCH: &str = "rds.csi.srvlab.io/recovery";
/// In each series, unless the environment variable `DEATHS` has another number.
const DEATHS: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    Policy,
    FalseAlarms,
    Migration,
    /// This and the following ones are series of deaths. Here kubelet reports its volumes every 2 s; afterwards it has its default.
    QuickKubelet,
    Follower,
    Leader,
    /// The driver recovers nothing, and the node gets the out-of-service taint as soon as it is not Ready.
    #[value(name = "kubernetes-alone")]
    Alone,
}

pub(crate) async fn run_all(cluster: &mut Cluster, scenarios: &[Scenario]) -> Result<()> {
    let deaths = std::env::var("DEATHS").map_or(Ok(DEATHS), |text| text.parse()).context("DEATHS")?.max(1);
    // The cluster has only one DNS server, so that must not die.
    let beside_control_plane = json!({"spec": {"template": {"spec": {"nodeName": NODES[0]}}}});
    cluster
        .api
        .patch("/apis/apps/v1/namespaces/kube-system/deployments/coredns", &beside_control_plane)
        .await?;
    let mut kubevirt = KubeVirt::start(cluster).await.context("cannot start KubeVirt")?;
    linux::install_first(cluster, &["recovery.enabled=true", "recovery.minIntervalSeconds=0"])?;
    let node = workloads::create(cluster).await?;
    fs::create_dir_all(peer(cluster, node))?;
    let mut medians = Vec::new();
    for &scenario in scenarios {
        cluster.print(&format!("--- {}", scenario.name()));
        match scenario {
            Scenario::Policy => policy::run(cluster).await,
            Scenario::FalseAlarms => {
                false_alarms::run(cluster).await.and_then(|()| kubevirt.restart(cluster))
            }
            Scenario::Migration => deaths::in_migrations(cluster).await,
            Scenario::QuickKubelet | Scenario::Follower | Scenario::Leader | Scenario::Alone => {
                series(cluster, scenario, deaths).await.map(|median| medians.push((scenario, median)))
            }
        }
        .with_context(|| scenario.name())?;
        kubevirt.expect_running()?;
        cluster.expect_healthy()?;
    }
    let alone =
        medians.iter().find(|(scenario, _)| *scenario == Scenario::Alone).map(|(_, seconds)| *seconds);
    for (scenario, [vm, set]) in medians {
        let shares = alone.map(|[of_vm, of_set]| {
            format!("; {:.2} and {:.2} of Kubernetes alone", vm / of_vm, set / of_set)
        });
        println!(
            "{}, medians of {deaths}: VM {vm:.1} s, StatefulSet {set:.1} s{}",
            scenario.name(),
            shares.unwrap_or_default()
        );
    }
    Ok(())
}

/// Returns the medians for the VM and for the StatefulSet, in seconds.
async fn series(cluster: &mut Cluster, scenario: Scenario, deaths: usize) -> Result<[f64; 2]> {
    let is_alone = scenario == Scenario::Alone;
    cluster.kubectl(&["label", "--overwrite", "namespace", NAMESPACE, &format!("{SWITCH}={}", !is_alone)])?;
    if scenario != Scenario::QuickKubelet {
        cluster
            .machines
            .iter_mut()
            .filter(|one| one.name != NODES[0])
            .try_for_each(|one| one.use_default_reports())?;
    }
    let mut all = Vec::new();
    for number in 0..deaths {
        // The moments are spread evenly over the periods of the Lease and of the keep-alive timer, in different orders.
        let share = |step: usize| ((number * step % deaths) as f64 + 0.5) / deaths as f64;
        let death = Death {
            has_leader: scenario == Scenario::Leader,
            is_alone,
            in_lease: share(1),
            in_keep_alive: share(7),
        };
        all.push(death.measure(cluster).await?);
    }
    Ok([0, 1].map(|workload| {
        all.sort_by(|one, other| one[workload].total_cmp(&other[workload]));
        f64::midpoint(all[(deaths - 1) / 2][workload], all[deaths / 2][workload])
    }))
}
