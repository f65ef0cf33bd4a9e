//! docs/trial.md as printed: `tests/kubernetes/run --whole trial`.
//!
//! One emulated machine runs the page's commands, all pods of the driver, and the server. Kubernetes' control plane, DNS and
//! kube-proxy run outside it.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::tools;
use tests::vm::{DebianMachine, Role};

use super::{installation, leftovers, node};
use crate::cluster::network;
use crate::cluster::program::{built, tree};
use crate::cluster::{Cluster, NODES, VIRTUAL_NODES, WAIT};

const NODE: &str = VIRTUAL_NODES[0];
const SIDECARS: [&str; 3] = ["csi-provisioner", "csi-attacher", "csi-resizer"];

/// A node with kubectl, Helm, and the build.
pub(crate) async fn start(cluster: &Cluster) -> Result<DebianMachine> {
    // A new cluster has none, and so needs one sidecar less.
    cluster.kubectl(&["delete", "--filename", &built("snapshot-crds.yaml")?.to_string_lossy()])?;
    cluster.provide_build(true)?;
    let archives = SIDECARS.map(|name| cluster.directory.join(format!("images/{name}.tar")));
    let machine = node::join(cluster, NODE, Role::Node, &archives).await?;
    let mut files = vec![
        ("/usr/local/bin/kubectl", built("kubectl")?),
        ("/usr/local/bin/helm", tools::helm()?),
        (".kube/config", cluster.control_plane.administrator()),
    ];
    files.extend(["deploy/trial", "examples/filesystem/example.yaml"].map(|path| (path, tree().join(path))));
    files.extend(
        ["target/install/rds-csi", "target/install/rds-csi.tgz"]
            .map(|path| (path, cluster.directory.join(path))),
    );
    for (path, source) in files {
        machine.feed(&format!("install -D -m 700 /dev/stdin {path}"), &source).await?;
    }
    Ok(machine)
}

pub(crate) async fn run(cluster: &Cluster, machine: &mut DebianMachine) -> Result<()> {
    let page = fs::read_to_string(tree().join("docs/trial.md"))?;
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let commands = Vec::from_iter(blocks.flat_map(str::lines));
    let [up, example, down] = <[&str; 3]>::try_from(commands).ok().context("the page has other commands")?;
    for command in [up, example] {
        cluster.print(&format!("{command}\n{}", machine.sh(&format!("{command} 2>&1")).await?));
    }
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/example", WAIT])?;
    let written = cluster.eventually_slowly("the pod has a log", async || log(cluster)).await?;
    ensure!(written.starts_with("started at "), "{written}");
    cluster.print(&format!("the pod has written `{}`", written.trim_end()));
    machine.sh("test -s /run/udev/rules.d/59-rds-csi.rules; nft list table inet rds_csi_pods").await?;
    cluster
        .eventually_slowly("the plugin finds the trial", async || {
            cluster.shell("kubectl rds pools | grep '^trial .* open'")
        })
        .await?;
    expect_port_closed(cluster).await?;

    reboot(cluster, machine, &written).await.context("the reboot")?;
    machine.sh("nft list table inet rds_csi_trial").await?;

    cluster.print(&format!("{down}\n{}", machine.sh(&format!("{down} 2>&1")).await?));
    leftovers::expect_none(cluster, machine).await
}

fn log(cluster: &Cluster) -> Result<String> {
    cluster.kubectl(&["logs", "example"])
}

/// The node does not forward a pod's packets to its own address, so only the rules of the server and the trial apply.
async fn expect_port_closed(cluster: &Cluster) -> Result<()> {
    let address = network::port(u8::try_from(NODES.len())?).address;
    let script = format!("timeout 5 telnet {address} 4421 </dev/null >/dev/null 2>&1; echo $?");
    cluster
        .eventually_slowly("the storage port is closed to the pod", async || {
            let status = cluster.kubectl(&["exec", "example", "--", "sh", "-c", &script])?;
            ensure!(installation::CLOSED.contains(&status.trim()), "{script}: {status}");
            Ok(())
        })
        .await
}

async fn reboot(cluster: &Cluster, machine: &mut DebianMachine, written: &str) -> Result<()> {
    // The control plane stays on, and would evict the pod during a slow boot.
    let patch = [0, 1].map(|index| {
        json!({"op": "replace", "path": format!("/spec/tolerations/{index}/tolerationSeconds"), "value": 3_600})
    });
    cluster.kubectl(&["patch", "pod", "example", "--type=json", "--patch", &json!(patch).to_string()])?;
    machine.reboot().await?;
    cluster.print("the machine has rebooted");
    cluster
        .eventually_slowly("the pod finds its line, and adds one", async || {
            let found = log(cluster)?;
            ensure!(found.starts_with(&format!("{written}started at ")), "{found}");
            Ok(())
        })
        .await
}
