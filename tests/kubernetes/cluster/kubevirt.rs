//! KubeVirt: its own virt-controller with its CRDs and roles.
//!
//! virt-handler and virt-launcher are simulated. There are no guests: the image of virt-launcher only waits
//! ([`images`]), and the functions below update the VMIs as virt-handler does.

use std::process::Command;
use std::slice;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::api::{Api, write_kubeconfig};
use crate::cluster::images;
use crate::cluster::program::{Program, built, run};
use crate::cluster::{Cluster, NAMESPACE, path};

/// The namespace of KubeVirt, in which its controller has its ServiceAccount.
const KUBEVIRT: &str = "kubevirt";
const KUBECONFIG: &str = "virt-controller.conf";
const ACCOUNT: &str = "kubevirt-controller";
/// The label of a VMI with its node, and that of the nodes on which VMs may run.
const NODE: &str = "kubevirt.io/nodeName";
const SCHEDULABLE: &str = "kubevirt.io/schedulable=true";

pub(crate) struct KubeVirt {
    /// A client with the rights of virt-controller.
    pub(crate) api: Api,
    controller: Program,
}

impl KubeVirt {
    /// Installs KubeVirt as its operator does, and starts virt-controller.
    pub(crate) async fn start(cluster: &Cluster) -> Result<Self> {
        cluster.kubectl(&["create", "namespace", KUBEVIRT])?;
        let objects = cluster.directory.join("kubevirt.json");
        std::fs::write(&objects, run(&mut Command::new(built("kubevirt-objects")?))?)?;
        cluster.apply_file(&objects)?;
        cluster.wait_for_crds()?;
        cluster.kubectl(&["label", "node", "--all", SCHEDULABLE])?;
        // Without emulation, a VM needs the device plugins of virt-handler.
        let settings = json!({"apiVersion": "kubevirt.io/v1", "kind": "KubeVirt",
                              "metadata": {"name": "kubevirt", "namespace": KUBEVIRT},
                              "spec": {"configuration": {"developerConfiguration": {"useEmulation": true}}}});
        cluster.apply(slice::from_ref(&settings))?;
        // virt-controller ignores settings that the operator has not deployed.
        let path = format!("/apis/kubevirt.io/v1/namespaces/{KUBEVIRT}/kubevirts/kubevirt/status");
        cluster.api.patch(&path, &json!({"status": {"phase": "Deployed"}})).await?;

        let token =
            cluster.kubectl(&["--namespace", KUBEVIRT, "create", "token", ACCOUNT, "--duration=5h"])?;
        let api = cluster.api.with_token(token.trim());
        let kubeconfig = cluster.directory.join(KUBECONFIG);
        let control_plane = &cluster.control_plane;
        write_kubeconfig(
            &kubeconfig,
            control_plane.address,
            &control_plane.authority.certificate,
            token.trim(),
        )?;
        Ok(Self { api, controller: start_controller(cluster)? })
    }

    /// virt-controller exits when it cannot renew its Lease. In a real cluster, kubelet starts it again.
    pub(crate) fn restart(&mut self, cluster: &Cluster) -> Result<()> {
        self.controller.kill()?;
        self.controller = start_controller(cluster)?;
        Ok(())
    }

    pub(crate) fn expect_running(&mut self) -> Result<()> {
        let ended = self.controller.ended()?;
        ensure!(ended.is_none(), "virt-controller exited: {ended:?}\n{}", self.controller.log_end());
        Ok(())
    }
}

fn start_controller(cluster: &Cluster) -> Result<Program> {
    let mut command = Command::new(built("virt-controller")?);
    command
        .arg("--kubeconfig")
        .arg(cluster.directory.join(KUBECONFIG))
        .args(["--launcher-image", images::LAUNCHER]);
    let controller = Program::start("virt-controller", command, &cluster.logs())?;
    cluster.print("virt-controller is running");
    Ok(controller)
}

/// The path of a collection of KubeVirt objects.
pub(crate) fn collection(name: &str) -> String {
    format!("/apis/kubevirt.io/v1/namespaces/{NAMESPACE}/{name}")
}

fn vmi_path(name: &str) -> String {
    format!("{}/{name}", collection("virtualmachineinstances"))
}

/// A volume in a VMI's specification.
fn volume(claim: &str, is_hotpluggable: bool) -> Value {
    json!({"name": claim, "persistentVolumeClaim": {"claimName": claim, "hotpluggable": is_hotpluggable}})
}

pub(crate) fn vmi_spec(claim: &str) -> Value {
    json!({"architecture": images::ARCHITECTURE, "terminationGracePeriodSeconds": 0,
           "domain": {"memory": {"guest": "64Mi"}, "cpu": {"model": "host-passthrough"},
                      "devices": {"autoattachPodInterface": false, "logSerialConsole": false,
                                  "disks": [{"name": claim, "disk": {"bus": "virtio"}}]}},
           "volumes": [volume(claim, false)]})
}

/// Creates a VMI with this claim as its disk, and returns its node once it is running.
pub(crate) async fn start_vm(cluster: &Cluster, name: &str, claim: &str) -> Result<String> {
    let vmi = json!({
        "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance",
        // virt-api adds these to new VMIs.
        "metadata": {"name": name, "namespace": NAMESPACE, "finalizers": ["foregroundDeleteVirtualMachine"]},
        "status": {"phase": "Pending", "runtimeUser": 107},
        "spec": vmi_spec(claim),
    });
    cluster.api.create(&vmi, false).await?.accepted().context("cannot create a VMI")?;
    boot(cluster, name).await
}

/// Lets the guest of a new VMI run once its pod is ready, and returns its node.
pub(crate) async fn boot(cluster: &Cluster, name: &str) -> Result<String> {
    cluster
        .eventually(&format!("{name} is scheduled"), async || {
            expect(&vmi_of(cluster, name).await?, "Scheduled")
        })
        .await?;
    update(cluster, name, |vmi| {
        vmi["status"]["phase"] = json!("Running");
        // Without it, KubeVirt takes the VMI's end for a failed start, and delays the next one.
        vmi["status"]["phaseTransitionTimestamps"] =
            json!([{"phase": "Running", "phaseTransitionTimestamp": created(vmi)}]);
        // The nodes have no SELinux.
        vmi["status"]["selinuxContext"] = json!("none");
        if let Some(conditions) = vmi["status"]["conditions"].as_array_mut() {
            // virt-controller compares all fields with what it has read.
            conditions.push(json!({"type": "LiveMigratable", "status": "True",
                                   "lastProbeTime": null, "lastTransitionTime": null}));
        }
    })
    .await?;
    let node = vmi_of(cluster, name).await?["status"]["nodeName"].as_str().context("no node")?.to_owned();
    cluster.print(&format!("the VM {name} is running on {node}"));
    Ok(node)
}

/// Deletes a VMI, and waits until it is gone with its pods.
pub(crate) async fn delete_vm(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.api.delete(&vmi_path(name)).await?;
    update(cluster, name, |vmi| vmi["status"]["phase"] = json!("Succeeded")).await?;
    cluster
        .eventually(&format!("{name} is deleted"), async || {
            ensure!(cluster.api.is_gone(&vmi_path(name)).await?, "it still exists");
            Ok(())
        })
        .await
}

pub(crate) async fn vmi_of(cluster: &Cluster, name: &str) -> Result<Value> {
    cluster.api.get(&vmi_path(name)).await
}

/// Changes the current state of a VMI. Repeats that after a conflict with virt-controller.
async fn update(cluster: &Cluster, name: &str, change: impl Fn(&mut Value)) -> Result<()> {
    cluster
        .eventually(&format!("{name} is updated"), async || {
            let mut vmi = vmi_of(cluster, name).await?;
            change(&mut vmi);
            cluster.api.send("PUT", &vmi_path(name), Some(&vmi)).await?.accepted().map(drop)
        })
        .await
}

fn expect(object: &Value, phase: &str) -> Result<()> {
    ensure!(object["status"]["phase"] == phase, "{}", object["status"]);
    Ok(())
}

/// Starts a live migration, which is named after the VM.
pub(crate) async fn start_migration(cluster: &Cluster, vm: &str) -> Result<()> {
    let migration = json!({
        "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration",
        // virt-api adds the finalizer and the label.
        "metadata": {"name": vm, "namespace": NAMESPACE, "labels": {"kubevirt.io/vmi-name": vm},
                     "finalizers": ["kubevirt.io/migrationJobFinalize"]},
        "spec": {"vmiName": vm},
    });
    cluster.api.create(&migration, false).await?.accepted().map(drop)
}

async fn migration_is(cluster: &Cluster, vm: &str, phase: &str) -> Result<()> {
    let path = format!("{}/{vm}", collection("virtualmachineinstancemigrations"));
    cluster
        .eventually(&format!("the migration of {vm} is {phase}"), async || {
            expect(&cluster.api.get(&path).await?, phase)
        })
        .await
}

/// Lets the guest be copied to the target of its migration, once the target's pod is ready. Returns the target.
pub(crate) async fn copy_guest(cluster: &Cluster, vm: &str) -> Result<String> {
    migration_is(cluster, vm, "PreparingTarget").await?;
    update(cluster, vm, |vmi| vmi["status"]["migrationState"]["targetNodeAddress"] = json!("192.0.2.1"))
        .await?;
    migration_is(cluster, vm, "TargetReady").await?;
    update(cluster, vm, |vmi| vmi["status"]["migrationState"]["startTimestamp"] = created(vmi)).await?;
    migration_is(cluster, vm, "Running").await?;
    let vmi = vmi_of(cluster, vm).await?;
    Ok(vmi["status"]["migrationState"]["targetNode"].as_str().context("no target")?.to_owned())
}

/// Lets the guest run on the target, and ends the migration.
pub(crate) async fn switch_to_target(cluster: &Cluster, vm: &str) -> Result<()> {
    update(cluster, vm, |vmi| {
        let target = vmi["status"]["migrationState"]["targetNode"].clone();
        let now = created(vmi);
        let state = &mut vmi["status"]["migrationState"];
        state["targetNodeDomainReadyTimestamp"] = now.clone();
        state["endTimestamp"] = now;
        state["completed"] = json!(true);
        vmi["metadata"]["labels"][NODE] = target.clone();
        vmi["status"]["nodeName"] = target;
    })
    .await?;
    migration_is(cluster, vm, "Succeeded").await
}

/// Ends the migration as its source does when it has lost the target.
pub(crate) async fn fail_migration(cluster: &Cluster, vm: &str) -> Result<()> {
    update(cluster, vm, |vmi| {
        let now = created(vmi);
        let state = &mut vmi["status"]["migrationState"];
        [state["endTimestamp"], state["completed"], state["failed"]] = [now, json!(true), json!(true)];
    })
    .await?;
    migration_is(cluster, vm, "Failed").await
}

/// Some moment: only its presence counts.
fn created(vmi: &Value) -> Value {
    vmi["metadata"]["creationTimestamp"].clone()
}

/// The running virt-launcher of the VM on the node.
pub(crate) async fn launcher(cluster: &Cluster, vm: &str, node: &str) -> Result<String> {
    let pods = cluster.api.list(&format!("{}?labelSelector=vm.kubevirt.io/name={vm}", path("pods"))).await?;
    let is_it = |pod: &&Value| pod["spec"]["nodeName"] == node && pod["status"]["phase"] == "Running";
    let pod = pods.iter().find(is_it).with_context(|| format!("{vm} has no pod on {node}"))?;
    Ok(pod["metadata"]["name"].as_str().context("a pod without a name")?.to_owned())
}

/// Ends a virt-launcher, as it does when its guest has left.
pub(crate) fn end_launcher(cluster: &Cluster, pod: &str) -> Result<()> {
    // The shell can be killed with its container, before it has reported its success.
    match cluster.execute(pod, "kill -TERM 1") {
        Err(error) if !error.to_string().contains("exit code 137") => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// The attachment pods of the VM's hotplugged volumes.
pub(crate) async fn attachment_pods(cluster: &Cluster) -> Result<Vec<Value>> {
    cluster.api.list(&format!("{}?labelSelector=kubevirt.io=hotplug-disk", path("pods"))).await
}

/// Adds the volumes to the VM's specification, as `virtctl addvolume` does.
pub(crate) async fn plug(cluster: &Cluster, vm: &str, claims: &[&str]) -> Result<()> {
    update(cluster, vm, |vmi| {
        for claim in claims {
            let disk = json!({"name": claim, "disk": {"bus": "scsi"}});
            vmi["spec"]["domain"]["devices"]["disks"]
                .as_array_mut()
                .into_iter()
                .for_each(|disks| disks.push(disk.clone()));
            vmi["spec"]["volumes"].as_array_mut().into_iter().for_each(|all| all.push(volume(claim, true)));
        }
    })
    .await
}

/// Gives the guest each volume whose attachment pod is running. Returns whether it has all of these.
pub(crate) async fn give_to_guest(cluster: &Cluster, vm: &str, claims: &[&str]) -> Result<bool> {
    let of = |vmi: &Value, phase: &str| -> Vec<String> {
        let all = vmi["status"]["volumeStatus"].as_array().into_iter().flatten();
        all.filter(|one| one["phase"] == phase)
            .filter_map(|one| one["name"].as_str().map(str::to_owned))
            .collect()
    };
    let vmi = vmi_of(cluster, vm).await?;
    if !of(&vmi, "AttachedToNode").is_empty() {
        let running: Vec<_> = attachment_pods(cluster)
            .await?
            .into_iter()
            .filter(|pod| pod["status"]["phase"] == "Running")
            .map(|pod| pod["metadata"]["uid"].clone())
            .collect();
        update(cluster, vm, |vmi| {
            for one in vmi["status"]["volumeStatus"].as_array_mut().into_iter().flatten() {
                if one["phase"] == "AttachedToNode" && running.contains(&one["hotplugVolume"]["attachPodUID"])
                {
                    one["phase"] = json!("Ready");
                }
            }
        })
        .await?;
    }
    let ready = of(&vmi, "Ready");
    Ok(claims.iter().all(|claim| ready.iter().any(|name| name == claim)))
}
