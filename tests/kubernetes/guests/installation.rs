//! Installs KubeVirt and CDI with their operators, and serves the guest's disk over HTTP.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::images::{add_programs, archive_all};
use crate::cluster::network::GATEWAY;
use crate::cluster::program::{Program, built, run as run_command};
use crate::cluster::{Cluster, NODES, WAIT};

/// The programs that run on the first node.
const CONTROL_PLANE: [&str; 7] = [
    "virt-api",
    "virt-controller",
    "virt-operator",
    "cdi-apiserver",
    "cdi-controller",
    "cdi-operator",
    "cdi-uploadproxy",
];
/// The programs that run where the VMs do.
const WORKLOADS: [&str; 9] = [
    "virt-chroot",
    "virt-freezer",
    "virt-handler",
    "virt-launcher",
    "virt-launcher-monitor",
    "virt-tail",
    "cdi-cloner",
    "cdi-importer",
    "cdi-uploadserver",
];
/// The label of those nodes.
const RUNS_VMS: &str = "runs-vms";
const ENVIRONMENT: [&str; 1] = ["PATH=/usr/sbin:/usr/bin"];
const HTTP_PORT: u16 = 8000;

/// A DataVolume's source for the guest's disk.
pub(crate) fn disk_source() -> Value {
    json!({"http": {"url": format!("http://{GATEWAY}:{HTTP_PORT}/disk.qcow2")}})
}

/// Starts the operators, and returns the images for the nodes of the VMs.
pub(crate) fn begin(cluster: &Cluster) -> Result<PathBuf> {
    cluster.machines[0].import(&images(cluster, "control-plane", &CONTROL_PLANE)?)?;
    // KubeVirt's operator runs only on nodes of the control plane.
    cluster.kubectl(&["label", "node", NODES[0], "--overwrite", "node-role.kubernetes.io/control-plane="])?;
    install_operator(cluster, "kubevirt", Command::new(built("kubevirt-objects")?).arg("operator"))?;
    install_operator(cluster, "cdi", &mut Command::new(built("cdi-objects")?))?;
    let infra = json!({"nodeSelector": first_node()});
    let workloads = json!({"nodeSelector": {RUNS_VMS: "true"}});
    let developer =
        json!({"useEmulation": true, "featureGates": ["ExpandDisks", "HotplugVolumes", "Snapshot"]});
    cluster.apply(&[
        json!({"apiVersion": "kubevirt.io/v1", "kind": "KubeVirt", "metadata": {"name": "kubevirt", "namespace": "kubevirt"},
               "spec": {"imagePullPolicy": "Never", "infra": {"replicas": 1, "nodePlacement": infra},
                        "workloads": {"nodePlacement": workloads},
                        "configuration": {"imagePullPolicy": "Never", "vmStateStorageClass": "rds-ext4",
                                          "developerConfiguration": developer}}}),
        json!({"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "CDI", "metadata": {"name": "cdi"},
               "spec": {"imagePullPolicy": "Never", "infra": infra, "workload": workloads,
                        "config": {"featureGates": ["HonorWaitForFirstConsumer"]}}}),
    ])?;
    cluster.print("the operators of KubeVirt and CDI are installed");
    images(cluster, "workloads", &WORKLOADS)
}

/// Lets VMs run on these nodes, which have the images of [`begin`].
pub(crate) fn complete(cluster: &mut Cluster, nodes: &[&str]) -> Result<()> {
    cluster.kubectl(&[&["label", "node"], nodes, &[&format!("{RUNS_VMS}=true")]].concat())?;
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

/// KubeVirt's operator keeps patching its objects, which takes a sixth of a core from the guests.
pub(super) fn stop_operators(cluster: &Cluster) -> Result<()> {
    for (namespace, operator) in [("kubevirt", "virt-operator"), ("cdi", "cdi-operator")] {
        cluster.kubectl(&["--namespace", namespace, "scale", "deployment", operator, "--replicas=0"])?;
    }
    Ok(())
}

fn first_node() -> Value {
    json!({"kubernetes.io/hostname": NODES[0]})
}

/// Applies the objects that `printer` prints.
fn install_operator(cluster: &Cluster, namespace: &str, printer: &mut Command) -> Result<()> {
    cluster.kubectl(&["create", "namespace", namespace])?;
    let mut list: Value = serde_json::from_str(&run_command(printer)?)?;
    let objects = list["items"].as_array_mut().context("no objects")?;
    for deployment in objects.iter_mut().filter(|object| object["kind"] == "Deployment") {
        deployment["spec"]["template"]["spec"]["nodeSelector"] = first_node();
    }
    cluster.apply(objects)?;
    cluster.wait_for_crds()
}

/// An archive of images that all have these programs.
fn images(cluster: &Cluster, name: &str, programs: &[&str]) -> Result<PathBuf> {
    let directory = cluster.directory.join("images").join(name);
    let monitor = add_programs(&directory, programs)?.join("virt-launcher-monitor");
    if monitor.exists() {
        run_command(Command::new("setcap").arg("cap_net_bind_service=+ep").arg(monitor))?;
    }
    let images = Vec::from_iter(programs.iter().copied().filter_map(image_of));
    archive_all(&directory, Some(&built("guests/debian.tar")?), &images)
}

/// The name and the settings of the program's image, if it has one of its own.
fn image_of(program: &str) -> Option<(String, Value)> {
    let (repository, user, entrypoint) = match program {
        "virt-api" | "virt-controller" | "virt-operator" => ("localhost/kubevirt", "1001", None),
        "virt-handler" | "virt-launcher" => ("localhost/kubevirt", "0", None),
        "cdi-cloner" => ("localhost", "1001", Some(["cloner_startup.sh"])),
        _ if program.starts_with("cdi-") => ("localhost", "1001", Some([program])),
        _ => return None,
    };
    Some((
        format!("{repository}/{program}:1"),
        json!({"User": user, "Env": ENVIRONMENT, "Entrypoint": entrypoint}),
    ))
}
