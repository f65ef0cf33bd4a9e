//! Takes one snapshot, and waits for it.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use commands::output::print_progress;
use observer::{SUBJECT_ANNOTATION, TAKEN_ANNOTATION};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use types::SCHEDULE_LABEL;

use crate::made::{DISKS_ANNOTATION, name_of, names_and_uids, parts_of_vms};
use crate::objects::{SNAPSHOTS, Snapshot, SnapshotStatus, list};
use crate::run::Run;
use crate::selection::{Kind, Subject};

/// KubeVirt keeps the guest frozen for at most this long.
const FAILURE_DEADLINE: &str = "1m";
/// The driver's answers that a retry does not change. Other errors, such as that of an election, pass.
const REFUSALS: [&str; 4] = [
    "code = ResourceExhausted",
    "code = FailedPrecondition",
    "code = InvalidArgument",
    "code = Unimplemented",
];

impl Run {
    /// `disks` are those of a VM.
    pub(crate) async fn take(&self, subject: &Subject, disks: Option<&Vec<String>>) -> Result<()> {
        let (kind, namespace) = (subject.kind, &subject.namespace);
        let name = name_of(&self.schedule.name, subject, self.now);
        let mut manifest = self.manifest(subject, &name);
        if let Some(disks) = disks {
            manifest["metadata"]["annotations"][DISKS_ANNOTATION] = json!(disks.join(","));
        }
        let created = self.api.create(kind.snapshots(), namespace, &manifest).await;
        created.with_context(|| format!("cannot create a {}", kind.of_snapshot()))?;
        let (snapshot, why) = self.wait_for(subject, &name).await?;
        if snapshot.is_ready() {
            print_progress(&format!("created {} {namespace}/{name}\n", kind.of_snapshot()));
            return Ok(());
        }
        // At once: its guest is frozen, and the snapshotter would try again for ever.
        if let Err(error) = self.remove_failed(subject, &snapshot).await {
            bail!("{why}; {error:#}");
        }
        bail!(why)
    }

    fn manifest(&self, subject: &Subject, name: &str) -> Value {
        let spec = match subject.kind {
            Kind::Vm => json!({
                "source": {"apiGroup": "kubevirt.io", "kind": "VirtualMachine", "name": subject.name},
                "failureDeadline": FAILURE_DEADLINE,
            }),
            Kind::Claim => json!({
                "source": {"persistentVolumeClaimName": subject.name},
                "volumeSnapshotClassName": self.schedule.snapshot_class,
            }),
        };
        // Without an owner, it outlives its subject and the schedule.
        let metadata = json!({
            "namespace": subject.namespace,
            "name": name,
            "labels": {SCHEDULE_LABEL: self.schedule.name},
            "annotations": {TAKEN_ANNOTATION: self.now.to_string(), SUBJECT_ANNOTATION: subject.uid},
        });
        let (api_version, kind) = (subject.kind.snapshots().api_version, subject.kind.of_snapshot());
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
    }

    /// The snapshot once it is ready or given up, and what to say in the second case.
    async fn wait_for(&self, subject: &Subject, name: &str) -> Result<(Snapshot, String)> {
        let limits = self.schedule.limits;
        let end = Instant::now() + limits.snapshot;
        let mut last = "is the snapshot controller running?".to_owned();
        loop {
            sleep(limits.poll).await;
            let is_late = Instant::now() >= end;
            let snapshot: Snapshot =
                match self.api.get(subject.kind.snapshots(), &subject.namespace, name).await {
                    Ok(snapshot) => snapshot,
                    Err(error) if is_late => {
                        return Err(error).context(format!("cannot read the snapshot {name}"));
                    }
                    Err(_) => continue,
                };
            let status = snapshot.status.as_ref();
            // The reason is gone once KubeVirt has given up.
            let has_failed = snapshot.has_failed();
            last = status.and_then(|status| obstacle(status, has_failed)).unwrap_or(last);
            if REFUSALS.iter().any(|refusal| last.contains(refusal)) {
                let reason = last.split_once("desc = ").map_or(last.as_str(), |(_, reason)| reason);
                return Ok((snapshot, format!("the snapshot was refused: {reason}")));
            }
            if snapshot.is_ready() || has_failed || is_late {
                return Ok((snapshot, format!("the snapshot was not ready in time: {last}")));
            }
        }
    }

    async fn remove_failed(&self, subject: &Subject, snapshot: &Snapshot) -> Result<()> {
        let parts = match subject.kind {
            Kind::Claim => names_and_uids(&[snapshot]),
            Kind::Vm => {
                // They only get their mark. Without it, they go into the trash.
                let all = list(&self.api, SNAPSHOTS, &BTreeSet::from([subject.namespace.clone()])).await;
                let all: Vec<Snapshot> = all.unwrap_or_default();
                let parts = parts_of_vms(&all).remove(&(&subject.namespace, &snapshot.metadata.uid));
                names_and_uids(&parts.unwrap_or_default())
            }
        };
        self.delete(subject, &snapshot.metadata.name, &snapshot.metadata.uid, &parts).await
    }
}

/// The error, or what KubeVirt waits for.
fn obstacle(status: &SnapshotStatus, has_failed: bool) -> Option<String> {
    let error = status.error.as_ref().and_then(|error| error.message.clone());
    let progress = status.conditions.iter().flatten().find(|it| it.r#type == "Progressing" && !has_failed);
    error.or(progress.map(|progress| progress.reason.clone()))
}
