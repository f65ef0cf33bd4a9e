//! The VM of `examples/cloud-vm`, with the tests' guest. The script `records` writes and checks its disks.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::vm::Guest;
use tests::vm::protocol::AGENT_PORT;

use super::handler;
use super::installation::disk_source;
use crate::cluster::kubevirt::{collection, launcher, vmi_of};
use crate::cluster::program::tree;
use crate::cluster::{COMMAND_S, Cluster, NAMESPACE, WAIT, elapsed_since, path};

/// The name in the example.
pub(crate) const VM: &str = "cloud";
/// For `records`, a file of the disk from which the guest boots.
pub(crate) const ROOT: &str = "root";

/// Less than in the example, as each migration copies it.
const MEMORY: &str = "256Mi";
/// Time limit of one attempt to reach a guest that may not have a network yet.
const GREETING: Duration = Duration::from_secs(5);
/// After this time, Linux aborts a request to a SCSI disk.
pub(super) const STALL: Duration = Duration::from_secs(30);

/// How a VM differs from the example.
#[derive(Default)]
pub(crate) struct Changes<'a> {
    pub(crate) size: Option<&'a str>,
    pub(crate) class: Option<&'a str>,
    pub(crate) node: Option<&'a str>,
    /// A persistent one.
    pub(crate) has_tpm: bool,
}

pub(crate) struct Vm<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) name: &'a str,
}

impl<'a> Vm<'a> {
    /// Applies the example with another source of the disk, and waits until the guest has booted.
    pub(crate) async fn create(cluster: &'a Cluster) -> Result<Self> {
        Self::create_as(cluster, VM, Changes::default()).await
    }

    pub(crate) async fn create_as(cluster: &'a Cluster, name: &'a str, changes: Changes<'_>) -> Result<Self> {
        let example = fs::read_to_string(tree().join("examples/cloud-vm/example.yaml"))?;
        let example = example.replace(&format!("{{name: {VM}}}"), &format!("{{name: {name}}}"));
        let mut object: Value = serde_saphyr::from_str(&example)?;
        object["metadata"]["namespace"] = json!(NAMESPACE);
        let disk = &mut object["spec"]["dataVolumeTemplates"][0]["spec"];
        disk["source"] = disk_source();
        if let Some(size) = changes.size {
            disk["storage"]["resources"]["requests"]["storage"] = json!(size);
        }
        if let Some(class) = changes.class {
            disk["storage"]["storageClassName"] = json!(class);
        }
        let spec = &mut object["spec"]["template"]["spec"];
        if let Some(node) = changes.node {
            spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
        }
        if changes.has_tpm {
            spec["domain"]["devices"]["tpm"] = json!({"persistent": true});
        }
        spec["domain"]["memory"]["guest"] = json!(MEMORY);
        // The guest does not react to its power button.
        spec["terminationGracePeriodSeconds"] = json!(0);
        cluster.api.create(&object, false).await?.accepted()?;
        let vm = Self { cluster, name };
        vm.booted().await?;
        Ok(vm)
    }

    /// The example's VM, whose guest writes to [`ROOT`]. It is created unless an earlier scenario has left it.
    pub(super) async fn writing(cluster: &'a Cluster) -> Result<Self> {
        if !cluster.api.is_gone(&format!("{}/{VM}", collection("virtualmachines"))).await? {
            return Ok(Self { cluster, name: VM });
        }
        let vm = Self::create(cluster).await?;
        vm.write(&[ROOT]).await?;
        vm.verify(&[ROOT]).await?;
        Ok(vm)
    }

    pub(super) async fn booted(&self) -> Result<()> {
        let begun = Instant::now();
        let printed = self.sh("uname -r; cat /sys/block/vda/queue/logical_block_size").await?;
        let (kernel, sector) = printed.split_once('\n').context("no sector size")?;
        ensure!(sector == "512", "the guest's sectors have {sector} bytes");
        self.cluster.print(&format!("{} runs Linux {kernel} after {}", self.name, elapsed_since(begun)));
        Ok(())
    }

    pub(crate) async fn node(&self) -> Result<String> {
        let vmi = vmi_of(self.cluster, self.name).await?;
        Ok(vmi["status"]["nodeName"].as_str().context("the VM has no node")?.to_owned())
    }

    /// The claim from which the guest has booted. A restore replaces it.
    pub(super) async fn claim(&self) -> Result<String> {
        let vmi = vmi_of(self.cluster, self.name).await?;
        Ok(vmi["spec"]["volumes"][0]["dataVolume"]["name"].as_str().context("the VM has no disk")?.to_owned())
    }

    /// Waits until `vm-agent` answers at the address of the VM's pod.
    pub(super) async fn guest(&self) -> Result<Guest> {
        let find = async || {
            let pod = launcher(self.cluster, self.name, &self.node().await?).await?;
            let pod = self.cluster.api.get(&format!("{}/{pod}", path("pods"))).await?;
            let address = pod["status"]["podIP"].as_str().context("a pod without an address")?.parse()?;
            let guest = Guest::new(self.name, SocketAddr::new(address, AGENT_PORT));
            guest.try_run(&["true"], "", GREETING).await?;
            Ok(guest)
        };
        self.cluster.eventually("the guest answers", find).await
    }

    /// Runs a script in the guest, and returns the output.
    pub(crate) async fn sh(&self, script: &str) -> Result<String> {
        let shell = ["sh", "-ec", &format!("exec 2>&1; {script}")];
        let output = self.guest().await?.try_run(&shell, "", Duration::from_secs(COMMAND_S)).await?;
        ensure!(output.status == Some(0), "`{script}` failed in the guest: {}", output.stdout);
        Ok(output.stdout.trim_end().to_owned())
    }

    /// Runs a command of `records` for each disk.
    pub(crate) async fn records(&self, command: &str, disks: &[&str]) -> Result<String> {
        self.sh(&format!("for disk in {}; do records {command} $disk; done", disks.join(" "))).await
    }

    /// Starts a writer on each disk.
    pub(crate) async fn write(&self, disks: &[&str]) -> Result<()> {
        self.records("start", disks).await.map(drop)
    }

    pub(super) async fn acknowledged(&self, disks: &[&str]) -> Result<Vec<u64>> {
        let printed = self.records("count", disks).await?;
        printed.lines().map(|line| line.parse().with_context(|| printed.clone())).collect()
    }

    /// Waits until each disk has taken more records, and returns how many each has acknowledged. An error of a write fails it.
    pub(crate) async fn progress(&self, disks: &[&str]) -> Result<Vec<u64>> {
        self.cluster.progress(Duration::from_secs(3), async || self.acknowledged(disks).await).await
    }

    /// Fails unless the disks have these numbers of records.
    pub(crate) async fn check(&self, disks: &[&str], counts: &[u64]) -> Result<()> {
        ensure!(disks.len() == counts.len() && !counts.contains(&0), "nothing to check: {counts:?}");
        for (disk, count) in disks.iter().zip(counts) {
            let printed = self.sh(&format!("records check {disk} {count}")).await?;
            self.cluster.print(&format!("{disk}: {printed}"));
        }
        Ok(())
    }

    /// The guest goes on writing to the disks, finds all that it has written, and has seen no error. QEMU has never stopped it,
    /// except to migrate it.
    pub(crate) async fn verify(&self, disks: &[&str]) -> Result<()> {
        self.check(disks, &self.progress(disks).await?).await?;
        let errors = self.sh("dmesg | grep -i -e 'i/o error' -e 'fs error' || true").await?;
        ensure!(errors.is_empty(), "the guest's kernel reports {errors}");
        self.expect_never_paused()
    }

    /// Reads the logs of the VM's pods, of which KubeVirt keeps the last five.
    pub(super) fn expect_never_paused(&self) -> Result<()> {
        let selector = format!("--selector=vm.kubevirt.io/name={}", self.name);
        let log = self.cluster.in_namespace(&["logs", &selector, "--container=compute", "--tail=-1"])?;
        let states =
            Vec::from_iter(log.lines().filter_map(|line| Some(line.split_once("domain status: ")?.1)));
        ensure!(states.iter().any(|state| state.starts_with("Running")), "virt-launcher logs no states");
        let is_planned =
            |state: &str| ["reason: StartingUp", "reason: Migration"].iter().any(|why| state.contains(why));
        let pause = states.iter().find(|state| state.starts_with("Paused") && !is_planned(state));
        ensure!(pause.is_none(), "the guest was paused: {pause:?}");
        Ok(())
    }

    /// QEMU does not pause a guest whose write merely hangs. This looks at all writes since the writers' start.
    pub(super) async fn expect_no_stall(&self) -> Result<()> {
        let waits = self.sh("cat /run/*.log | grep ^waited | cut -d ' ' -f 3").await?;
        let waits = waits.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let Some(longest) = waits.into_iter().max().map(Duration::from_millis) else { return Ok(()) };
        ensure!(longest < STALL, "a write hung for {longest:.1?}");
        self.cluster.print(&format!("the guest's longest write took {longest:.1?}"));
        Ok(())
    }

    /// Calls an action of the VM, as `virtctl` does. Repeats it after a conflict with another one.
    pub(crate) async fn request(&self, action: &str, body: &Value) -> Result<()> {
        let path = format!(
            "/apis/subresources.kubevirt.io/v1/namespaces/{NAMESPACE}/virtualmachines/{}/{action}",
            self.name
        );
        let send = async || self.cluster.api.send("PUT", &path, Some(body)).await?.accepted().map(drop);
        self.cluster.eventually(&format!("KubeVirt accepts {action}"), send).await
    }

    pub(crate) async fn stop(&self) -> Result<()> {
        self.request("stop", &json!({})).await?;
        self.cluster.in_namespace(&["wait", "--for=delete", "vmi", self.name, WAIT]).map(drop)
    }

    pub(crate) async fn start(&self) -> Result<()> {
        self.request("start", &json!({})).await?;
        self.booted().await
    }

    /// Deletes the VM with its disk, and waits until both are gone.
    pub(super) fn delete(self) -> Result<()> {
        self.cluster.in_namespace(&["delete", "vm", self.name, "--cascade=foreground", WAIT]).map(drop)
    }

    /// Migrates the VM, and waits until the disks have left the source.
    pub(crate) async fn migrate(&self) -> Result<()> {
        let (source, begun) = (self.node().await?, Instant::now());
        self.start_migration().await?.reaches(&["Succeeded"]).await?;
        self.has_left(&source, begun).await
    }

    /// Waits until the VM and its disks are no longer on the node.
    pub(super) async fn has_left(&self, source: &str, begun: Instant) -> Result<()> {
        self.cluster.none_attached_to(source).await?;
        let target = self.node().await?;
        ensure!(target != source, "the VM is still on {source}");
        self.cluster
            .print(&format!("the VM has moved from {source} to {target} in {}", elapsed_since(begun)));
        handler::forget(self.cluster, self.name, source).await
    }

    pub(super) async fn start_migration(&self) -> Result<Migration<'a>> {
        let migration = json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration",
                               "metadata": {"generateName": "move-", "namespace": NAMESPACE}, "spec": {"vmiName": self.name}});
        let created = self.cluster.api.create(&migration, false).await?.accepted()?;
        let name = created["metadata"]["name"].as_str().context("a migration without a name")?;
        let path = format!("{}/{name}", collection("virtualmachineinstancemigrations"));
        Ok(Migration { cluster: self.cluster, path })
    }
}

/// A VirtualMachineInstanceMigration.
pub(super) struct Migration<'a> {
    cluster: &'a Cluster,
    path: String,
}

impl Migration<'_> {
    /// Waits for one of the phases. Fails as soon as the migration does.
    pub(super) async fn reaches(&self, phases: &[&str]) -> Result<()> {
        let settled = async || {
            let status = self.cluster.api.get(&self.path).await?["status"].take();
            ensure!(phases.iter().chain(&["Failed"]).any(|phase| status["phase"] == *phase), "{status}");
            Ok(status)
        };
        let status = self.cluster.eventually(&format!("the migration is {phases:?}"), settled).await?;
        ensure!(status["phase"] != "Failed", "{status}\n{}", self.log_of_target(&status));
        Ok(())
    }

    fn log_of_target(&self, status: &Value) -> String {
        let Some(pod) = status["migrationState"]["targetPod"].as_str() else { return "no target".into() };
        let log = self.cluster.in_namespace(&["logs", pod, "--container=compute", "--tail=30"]);
        log.unwrap_or_else(|error| format!("cannot read the log of {pod}: {error:#}"))
    }

    pub(super) async fn is_running(&self) -> Result<bool> {
        Ok(self.cluster.api.get(&self.path).await?["status"]["phase"] == "Running")
    }

    pub(super) async fn cancel(self) -> Result<()> {
        self.cluster.api.delete(&self.path).await.map(drop)
    }
}
