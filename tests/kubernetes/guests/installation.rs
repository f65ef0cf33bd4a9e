//! Installs KubeVirt and CDI with their operators, and serves the guest's disk over HTTP.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use crate::cluster::{Cluster, WAIT};
use crate::images::{add_programs, archive_all};
use crate::network::GATEWAY;
use crate::program::{Program, built, run as run_command};

const KUBEVIRT: [&str; 9] = [
    "virt-api",
    "virt-chroot",
    "virt-controller",
    "virt-freezer",
    "virt-handler",
    "virt-launcher",
    "virt-launcher-monitor",
    "virt-operator",
    "virt-tail",
];
const CDI: [&str; 7] = [
    "cdi-apiserver",
    "cdi-cloner",
    "cdi-controller",
    "cdi-importer",
    "cdi-operator",
    "cdi-uploadproxy",
    "cdi-uploadserver",
];
const ENVIRONMENT: [&str; 1] = ["PATH=/usr/sbin:/usr/bin"];
const HTTP_PORT: u16 = 8000;

/// A DataVolume's source for the guest's disk.
pub(crate) fn disk_source() -> Value {
    json!({"http": {"url": format!("http://{GATEWAY}:{HTTP_PORT}/disk.qcow2")}})
}

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    let images = cluster.directory.join("images");
    cluster.import(&[kubevirt_images(&images.join("kubevirt"))?, cdi_images(&images.join("cdi"))?])?;
    cluster.print("the nodes have the images of KubeVirt and CDI");
    install_operator(cluster, "kubevirt", Command::new(built("kubevirt-objects")?).arg("operator"))?;
    install_operator(cluster, "cdi", &mut Command::new(built("cdi-objects")?))?;
    let developer = json!({"useEmulation": true, "featureGates": ["HotplugVolumes", "Snapshot"]});
    cluster.apply(&[
        json!({"apiVersion": "kubevirt.io/v1", "kind": "KubeVirt", "metadata": {"name": "kubevirt", "namespace": "kubevirt"},
               "spec": {"imagePullPolicy": "Never", "infra": {"replicas": 1, "nodePlacement": {}},
                        "configuration": {"imagePullPolicy": "Never", "developerConfiguration": developer}}}),
        json!({"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "CDI", "metadata": {"name": "cdi"},
               "spec": {"imagePullPolicy": "Never", "config": {"featureGates": ["HonorWaitForFirstConsumer"]}}}),
    ])?;
    for name in ["cdi", "kubevirt"] {
        cluster.kubectl(&["--namespace", name, "wait", "--for=condition=Available", name, name, WAIT])?;
        cluster.print(&format!("{name} is available"));
    }

    let mut server = Command::new("busybox");
    server.args(["httpd", "-f", "-p", &format!("{GATEWAY}:{HTTP_PORT}"), "-h"]);
    server.arg(built("guests/disk.qcow2")?.with_file_name(""));
    cluster.services.push(Program::start("httpd", server, &cluster.logs())?);
    Ok(())
}

/// Applies the objects that `printer` prints.
fn install_operator(cluster: &Cluster, namespace: &str, printer: &mut Command) -> Result<()> {
    cluster.kubectl(&["create", "namespace", namespace])?;
    // KubeVirt's operator runs only on nodes of the control plane.
    cluster.kubectl(&["label", "node", "--all", "--overwrite", "node-role.kubernetes.io/control-plane="])?;
    let objects = cluster.directory.join(format!("{namespace}.json"));
    fs::write(&objects, run_command(printer)?)?;
    cluster.apply_file(&objects)?;
    cluster.kubectl(&["wait", "--for=condition=Established", "crd", "--all", WAIT]).map(drop)
}

fn kubevirt_images(directory: &Path) -> Result<PathBuf> {
    let programs = add_programs(directory, &KUBEVIRT)?;
    run_command(
        Command::new("setcap").arg("cap_net_bind_service=+ep").arg(programs.join("virt-launcher-monitor")),
    )?;
    let users =
        [("api", "1001"), ("controller", "1001"), ("operator", "1001"), ("handler", "0"), ("launcher", "0")];
    let images = users.map(|(name, user)| {
        (format!("localhost/kubevirt/virt-{name}:1"), json!({"User": user, "Env": ENVIRONMENT}))
    });
    archive_all(directory, Some(&built("guests/debian.tar")?), &images)
}

fn cdi_images(directory: &Path) -> Result<PathBuf> {
    add_programs(directory, &CDI)?;
    let images = CDI.map(|name| {
        let program = if name == "cdi-cloner" { "cloner_startup.sh" } else { name };
        (format!("localhost/{name}:1"), json!({"User": "1001", "Env": ENVIRONMENT, "Entrypoint": [program]}))
    });
    archive_all(directory, Some(&built("guests/debian.tar")?), &images)
}
