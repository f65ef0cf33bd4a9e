//! `check --volume`: a real claim is written, snapshotted, and read on another node; with CDI, an image is imported.

mod qcow2;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::Options;
use super::facts::{CDI_CRD, Facts};
use super::report::{Report, Status, Verdict};
use crate::DRIVER;
use crate::json::partial;
use crate::kubectl::Kubectl;
use crate::objects::{
    Claim, Event, Object, PersistentVolume, Pod, SnapshotClass, StorageClass, Unread, VOLUME_SNAPSHOTS,
    VolumeSnapshot,
};
use crate::scratch::{ACCOUNT, STUCK, Scratch};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A step has this many times `--timeout`: it may need an attachment, a format, and the pull of an image.
const PATIENCE: u64 = 4;
/// XFS needs 300 MiB.
const SIZE: &str = "512Mi";
const SNAPSHOT_CLASSES: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";
const IMPORTED_TEXT: &str = "imported by rds-csi's check";
/// The claims.
const WRITTEN: &str = "written";
const RESTORED: &str = "restored";
const IMPORTED: &str = "imported";
const REMEDY: &str = "See `kubectl rds status`, the other lines of this report, and docs/troubleshooting.md. On a slow cluster, raise --timeout.";

partial! {
    "camelCase";

    struct DataVolumeStatus { phase: String }
}

/// Fails unless the class can be tried without leaving a volume behind.
pub(super) fn require_class(kubectl: &Kubectl, name: &str) -> Result<()> {
    let class: StorageClass = kubectl.get(&["storageclass", "--", name])?.with_context(|| {
        format!("--volume: there is no StorageClass {name}; install the driver first, or see `kubectl get storageclasses`")
    })?;
    ensure!(
        class.provisioner == DRIVER,
        "--volume: the StorageClass {name} belongs to {}",
        class.provisioner
    );
    ensure!(
        class.reclaim_policy.as_deref() != Some("Retain"),
        "--volume: the StorageClass {name} has reclaimPolicy Retain, so the volumes would stay; name a class with Delete"
    );
    Ok(())
}

/// Adds a row for each step. Everything is in a namespace that is removed afterwards.
pub(super) fn try_out(kubectl: &Kubectl, options: &Options, class: &str, facts: &Facts, report: &mut Report) {
    let mut add = |check, result: Result<String>| {
        let verdict: Verdict = match &result {
            Ok(message) => Status::Ok.with(message, ""),
            Err(error) => Status::Failed.with(format!("{error:#}"), REMEDY),
        };
        report.add(check, None, None, verdict);
    };
    let scratch = match Scratch::start(kubectl, "baseline") {
        Ok(scratch) => scratch,
        Err(error) => return add("volume", Err(error)),
    };
    let trial =
        Trial { kubectl, options, class, facts, namespace: format!("--namespace={}", scratch.namespace()) };
    let written = match trial.write() {
        Ok(written) => written,
        Err(error) => return add("volume", Err(error)),
    };
    add("volume", Ok(format!("a claim of {class} was created and written on {}", written.node)));
    add("volume-elsewhere", trial.read(WRITTEN, &written));
    add("volume-snapshot", trial.snapshot(&written));
    add("volume-import", trial.import());
}

struct Trial<'a> {
    kubectl: &'a Kubectl,
    options: &'a Options,
    class: &'a str,
    facts: &'a Facts,
    /// As a flag.
    namespace: String,
}

/// How a pod has ended.
struct Ended {
    node: String,
    output: String,
}

impl Trial<'_> {
    fn write(&self) -> Result<Ended> {
        self.create(self.claim(WRITTEN, Value::Null))?;
        let script =
            "dd if=/dev/urandom of=/volume/data bs=1M count=4 conv=fsync 2>/dev/null; sha256sum /volume/data";
        self.run(self.pod("writer", script, Some((WRITTEN, false))))
    }

    /// On another node, if one reaches the volume.
    fn read(&self, claim: &str, written: &Ended) -> Result<String> {
        let mut pod = self.pod(&format!("reader-of-{claim}"), "sha256sum /volume/data", Some((claim, false)));
        let reach = self.volume()?.spec.node_affinity.required;
        let has_other = self.facts.nodes.iter().any(|node| {
            let takes_pods =
                node.is_ready() && node.spec.taints.iter().all(|taint| taint.effect == "PreferNoSchedule");
            node.name() != written.node && takes_pods && self.facts.has_plugin(node) && reach.admits(node)
        });
        if has_other {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [written.node]}]});
            pod["spec"]["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
        }
        let Ended { node, output } = self.run(pod)?;
        ensure!(output == written.output, "{node} reads other data than {} has written", written.node);
        Ok(format!(
            "{node} reads the same data{}",
            if has_other { "" } else { "; no other node can take the pod" }
        ))
    }

    fn volume(&self) -> Result<PersistentVolume> {
        let claim: Claim = self.get(&format!("pvc/{WRITTEN}"))?;
        self.get(&format!("pv/{}", claim.spec.volume_name))
    }

    fn snapshot(&self, written: &Ended) -> Result<String> {
        let volume = self.volume()?;
        if self.facts.settings.appliances.iter().any(|pool| pool.name == volume.appliance() && !pool.is_linux)
        {
            return Ok("not needed: the driver takes no snapshots on RouterOS".to_owned());
        }
        let is_usable = |class: &SnapshotClass| class.driver == DRIVER && class.deletion_policy == "Delete";
        let has_classes = self.facts.has_crd(SNAPSHOT_CLASSES).unwrap_or(true);
        let classes =
            if has_classes { self.kubectl.list(&[SNAPSHOT_CLASSES], is_usable)? } else { Vec::new() };
        // The name of the chart's class for backups is the longer one.
        let Some(class) = classes.iter().map(|class| &class.metadata.name).min_by_key(|name| name.len())
        else {
            return Ok(
                "not tried: the driver has no VolumeSnapshotClass with the deletionPolicy Delete".to_owned()
            );
        };
        self.create(json!({
            "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": WRITTEN},
            "spec": {"volumeSnapshotClassName": class, "source": {"persistentVolumeClaimName": WRITTEN}},
        }))?;
        self.wait("the snapshot is not ready, as without a snapshot controller", || {
            Ok(self
                .get::<VolumeSnapshot>(&format!("{VOLUME_SNAPSHOTS}/{WRITTEN}"))?
                .status
                .ready_to_use
                .then_some(()))
        })?;
        let source =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": WRITTEN});
        self.create(self.claim(RESTORED, source))?;
        Ok(format!("a snapshot was restored, and {}", self.read(RESTORED, written)?))
    }

    /// CDI chooses the volume's modes, as for a VM's disk.
    fn import(&self) -> Result<String> {
        if !self.facts.has_crd(CDI_CRD).unwrap_or(true) {
            return Ok("not needed: CDI is not installed".to_owned());
        }
        let escaped =
            String::from_iter(qcow2::image(IMPORTED_TEXT).iter().map(|byte| format!("\\{byte:03o}")));
        self.create(self.pod(
            "images",
            &format!("printf '{escaped}' >/tmp/disk.qcow2; exec httpd -f -p 8080 -h /tmp"),
            None,
        ))?;
        let address = self.wait("the pod that serves the image does not run", || {
            let pod = self.running_or_ended("images")?;
            Ok(pod.map(|pod| pod.status.pod_ip).filter(|address| !address.is_empty()))
        })?;
        let host = if address.contains(':') { format!("[{address}]") } else { address };
        self.create(json!({
            "apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "DataVolume",
            "metadata": {"name": IMPORTED, "annotations": {"cdi.kubevirt.io/storage.bind.immediate.requested": "true"}},
            "spec": {
                "source": {"http": {"url": format!("http://{host}:8080/disk.qcow2")}},
                "storage": {"storageClassName": self.class, "resources": {"requests": {"storage": SIZE}}},
            },
        }))?;
        self.wait("CDI has not imported the image", || {
            let found: Object<Unread, DataVolumeStatus> =
                self.get(&format!("datavolumes.cdi.kubevirt.io/{IMPORTED}"))?;
            Ok((found.status.phase == "Succeeded").then_some(()))
        })?;
        let is_block = self.get::<Claim>(&format!("pvc/{IMPORTED}"))?.is_block();
        let script =
            format!("head -c {} /volume{}", IMPORTED_TEXT.len(), if is_block { "" } else { "/disk.img" });
        let read = self.run(self.pod("reader-of-import", &script, Some((IMPORTED, is_block))))?;
        ensure!(
            read.output == IMPORTED_TEXT,
            "CDI reports a success, but the volume has other data than the image"
        );
        Ok(format!(
            "CDI has converted an image into a {} volume",
            if is_block { "block" } else { "file system" }
        ))
    }

    fn claim(&self, name: &str, source: Value) -> Value {
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"storageClassName": self.class, "accessModes": ["ReadWriteOnce"], "dataSource": source,
                     "resources": {"requests": {"storage": SIZE}}},
        })
    }

    /// It has the claim at `/volume`, as a block device if that says so.
    fn pod(&self, name: &str, script: &str, claim: Option<(&str, bool)>) -> Value {
        let mut pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {
                "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "enableServiceLinks": false,
                "activeDeadlineSeconds": 2 * PATIENCE * self.options.timeout,
                "serviceAccountName": ACCOUNT, "automountServiceAccountToken": false,
                "securityContext": {"fsGroup": 65534}, "nodeSelector": self.facts.settings.node_selector,
                "containers": [{
                    "name": "probe", "image": self.options.image, "imagePullPolicy": "IfNotPresent",
                    "command": ["sh", "-ec", format!("exec >/dev/termination-log 2>&1; {script}")],
                }],
            },
        });
        if let Some((claim, is_block)) = claim {
            let (list, path) =
                if is_block { ("volumeDevices", "devicePath") } else { ("volumeMounts", "mountPath") };
            pod["spec"]["volumes"] =
                json!([{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}]);
            pod["spec"]["containers"][0][list] = json!([{"name": "volume", path: "/volume"}]);
        }
        pod
    }

    /// Waits for its success. A pod that has ended gives its volume up.
    fn run(&self, pod: Value) -> Result<Ended> {
        let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        self.create(pod)?;
        let pod = self.wait(&format!("the pod {name} has not run"), || {
            Ok(self.running_or_ended(&name)?.filter(|pod| pod.status.phase == "Succeeded"))
        })?;
        Ok(Ended {
            output: pod.container_state().terminated.unwrap_or_default().message,
            node: pod.spec.node_name,
        })
    }

    /// `None` while it is pending. Fails if it has failed, or will not start.
    fn running_or_ended(&self, name: &str) -> Result<Option<Pod>> {
        let pod: Pod = self.get(&format!("pod/{name}"))?;
        let state = pod.container_state();
        ensure!(
            !STUCK.contains(&state.waiting.reason.as_str()),
            "the pod {name} does not start: {}",
            state.waiting.message
        );
        let output = state.terminated.unwrap_or_default().message;
        ensure!(
            pod.status.phase != "Failed",
            "the pod {name} has failed on {}: {output}{}",
            pod.spec.node_name,
            pod.status.message
        );
        Ok((pod.status.phase != "Pending").then_some(pod))
    }

    /// After the time limit, fails with `failure` and the last warning, which goes with the namespace.
    fn wait<T>(&self, failure: &str, look: impl Fn() -> Result<Option<T>>) -> Result<T> {
        let (begun, seconds) = (Instant::now(), PATIENCE * self.options.timeout);
        loop {
            if let Some(found) = look()? {
                return Ok(found);
            }
            if begun.elapsed().as_secs() >= seconds {
                let warnings =
                    self.kubectl.list(&["events", &self.namespace], Event::is_warning).unwrap_or_default();
                let last = warnings
                    .into_iter()
                    .max_by_key(|event| event.last_timestamp.clone().max(event.event_time.clone()));
                bail!(
                    "after {seconds} s, {failure}{}",
                    last.map(|event| format!(": {}", event.message)).unwrap_or_default()
                );
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn create(&self, object: Value) -> Result<()> {
        self.kubectl.create(&[object], &[&self.namespace])
    }

    fn get<T: serde::de::DeserializeOwned + Default>(&self, object: &str) -> Result<T> {
        self.kubectl.get(&[object, &self.namespace])?.with_context(|| format!("{object} was deleted"))
    }
}
