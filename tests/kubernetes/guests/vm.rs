//! The VM of `examples/cloud-vm`, with the tests' guest. The script `records` writes and checks its disks.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::installation::disk_source;
use crate::cluster::{Cluster, NAMESPACE, WAIT, elapsed_since};
use crate::kubevirt::{collection, launcher, vmi_of};
use crate::program::tree;

/// The name in the example.
pub(crate) const VM: &str = "cloud";
/// For `records`, a file of the disk from which the guest boots.
pub(crate) const ROOT: &str = "root";

pub(crate) struct Vm<'a> {
    cluster: &'a Cluster,
}

impl<'a> Vm<'a> {
    /// Applies the example with another source of the disk, and waits until the guest has booted.
    pub(crate) async fn create(cluster: &'a Cluster) -> Result<Self> {
        Self::with_size(cluster, None).await
    }

    /// `None` keeps the size of the example's disk.
    pub(crate) async fn with_size(cluster: &'a Cluster, size: Option<&str>) -> Result<Self> {
        let example = fs::read_to_string(tree().join("examples/cloud-vm/example.yaml"))?;
        let mut object: Value = serde_saphyr::from_str(&example)?;
        object["metadata"]["namespace"] = json!(NAMESPACE);
        let disk = &mut object["spec"]["dataVolumeTemplates"][0]["spec"];
        disk["source"] = disk_source();
        if let Some(size) = size {
            disk["storage"]["resources"]["requests"]["storage"] = json!(size);
        }
        // The guest does not react to its power button.
        object["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(0);
        cluster.api.create(&object, false).await?.accepted()?;
        let vm = Self { cluster };
        vm.booted().await?;
        Ok(vm)
    }

    async fn booted(&self) -> Result<()> {
        let begun = Instant::now();
        let answer = async || self.sh("uname -r; cat /sys/block/vda/queue/logical_block_size").await;
        let printed = self.cluster.eventually_slowly("the guest answers", answer).await?;
        let (kernel, sector) = printed.split_once('\n').context("no sector size")?;
        ensure!(sector == "512", "the guest's sectors have {sector} bytes");
        self.cluster.print(&format!("the guest runs Linux {kernel} after {}", elapsed_since(begun)));
        Ok(())
    }

    pub(crate) async fn node(&self) -> Result<String> {
        let vmi = vmi_of(self.cluster, VM).await?;
        Ok(vmi["status"]["nodeName"].as_str().context("the VM has no node")?.to_owned())
    }

    /// Runs a script in the guest, through its agent, and returns the output.
    pub(crate) async fn sh(&self, script: &str) -> Result<String> {
        let pod = launcher(self.cluster, VM, &self.node().await?).await?;
        let ask = |command: &str, arguments: &Value| -> Result<Value> {
            let request = json!({"execute": command, "arguments": arguments}).to_string();
            let virsh = ["virsh", "qemu-agent-command", "--block", &format!("{NAMESPACE}_{VM}"), &request];
            let printed = self
                .cluster
                .in_namespace(&[&["exec", &pod, "--container=compute", "--"], &virsh[..]].concat())?;
            Ok(serde_json::from_str::<Value>(&printed)?["return"].take())
        };
        let shell = json!({"path": "/bin/sh", "arg": ["-ec", format!("exec 2>&1; {script}")], "capture-output": true});
        let process = ask("guest-exec", &shell)?;
        let ended = self.cluster.eventually("a script ends in the guest", async || {
            let status = ask("guest-exec-status", &process);
            ensure!(!matches!(&status, Ok(status) if status["exited"] != true), "it is running");
            Ok(status)
        });
        let status = ended.await??;
        let printed =
            String::from_utf8(BASE64_STANDARD.decode(status["out-data"].as_str().unwrap_or_default())?)?;
        ensure!(status["exitcode"] == 0, "`{script}` failed in the guest: {printed}");
        Ok(printed.trim_end().to_owned())
    }

    /// Runs a command of `records` for each disk.
    pub(crate) async fn records(&self, command: &str, disks: &[&str]) -> Result<String> {
        self.sh(&format!("for disk in {}; do records {command} $disk; done", disks.join(" "))).await
    }

    /// Starts a writer on each disk.
    pub(crate) async fn write(&self, disks: &[&str]) -> Result<()> {
        self.records("start", disks).await.map(drop)
    }

    async fn acknowledged(&self, disks: &[&str]) -> Result<Vec<u64>> {
        let printed = self.records("count", disks).await?;
        printed.lines().map(|line| line.parse().with_context(|| printed.clone())).collect()
    }

    /// Waits until each disk has taken more records, and returns how many each has acknowledged. An error of a write fails it.
    pub(crate) async fn progress(&self, disks: &[&str]) -> Result<Vec<u64>> {
        self.cluster.progress(Duration::ZERO, async || self.acknowledged(disks).await).await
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
        let selector = format!("--selector=vm.kubevirt.io/name={VM}");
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

    /// Calls an action of the VM, as `virtctl` does. Repeats it after a conflict with another one.
    pub(crate) async fn request(&self, action: &str, body: &Value) -> Result<()> {
        let path =
            format!("/apis/subresources.kubevirt.io/v1/namespaces/{NAMESPACE}/virtualmachines/{VM}/{action}");
        let send = async || self.cluster.api.send("PUT", &path, Some(body)).await?.accepted().map(drop);
        self.cluster.eventually(&format!("KubeVirt accepts {action}"), send).await
    }

    pub(crate) async fn stop(&self) -> Result<()> {
        self.request("stop", &json!({})).await?;
        self.cluster.in_namespace(&["wait", "--for=delete", "vmi", VM, WAIT]).map(drop)
    }

    pub(crate) async fn start(&self) -> Result<()> {
        self.request("start", &json!({})).await?;
        self.booted().await
    }

    /// Migrates the VM, and runs `meanwhile` once the migration exists. Waits until the disks have left the source.
    pub(crate) async fn migrate(&self, meanwhile: impl AsyncFnOnce() -> Result<()>) -> Result<()> {
        let (source, begun) = (self.node().await?, Instant::now());
        let migration = json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration",
                               "metadata": {"generateName": "move-", "namespace": NAMESPACE}, "spec": {"vmiName": VM}});
        let created = self.cluster.api.create(&migration, false).await?.accepted()?;
        let name = created["metadata"]["name"].as_str().context("a migration without a name")?;
        meanwhile().await?;
        let path = format!("{}/{name}", collection("virtualmachineinstancemigrations"));
        let ended = self.cluster.eventually("the migration ends", async || {
            let status = self.cluster.api.get(&path).await?["status"].take();
            ensure!(status["phase"] == "Succeeded" || status["phase"] == "Failed", "{status}");
            Ok(status)
        });
        let status = ended.await?;
        ensure!(status["phase"] == "Succeeded", "{status}");
        self.cluster.none_attached_to(&source).await?;
        let target = self.node().await?;
        ensure!(target != source, "the VM is still on {source}");
        self.cluster
            .print(&format!("the VM has moved from {source} to {target} in {}", elapsed_since(begun)));
        Ok(())
    }
}
