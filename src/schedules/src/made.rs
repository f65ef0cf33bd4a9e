//! The snapshots that a schedule has made, and whether they are good.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use jiff::Timestamp;
use observer::{SUBJECT_ANNOTATION, TAKEN_ANNOTATION, vm_snapshot_uid};
use types::{SCHEDULE_LABEL, VM_STATE_LABEL};

use crate::objects::{CLASSES, Metadata, SNAPSHOTS, Snapshot, SnapshotClass, VM_SNAPSHOTS, list};
use crate::run::Run;
use crate::selection::{Kind, Subject};

/// On a VirtualMachineSnapshot: the names of the disks that the VM had, with commas.
pub(crate) const DISKS_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-disks";
/// With the schedule's name and the time, a snapshot's name stays below 253 bytes.
const MAX_SUBJECT_BYTES: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Quality {
    Good,
    /// It has data, but cannot be relied on, for this reason. That may pass.
    Doubtful(String),
    /// It has no data: it is being taken, or has failed.
    Empty,
}

#[derive(Debug)]
pub(crate) struct Made {
    pub(crate) name: String,
    pub(crate) uid: String,
    /// When its run began, in seconds since 1970.
    pub(crate) taken: i64,
    pub(crate) quality: Quality,
    /// A class of its parts that keeps their data after their deletion.
    pub(crate) retaining_class: Option<String>,
    /// The names and UIDs of its VolumeSnapshots; for a claim, its own.
    pub(crate) parts: Vec<(String, String)>,
}

pub(crate) fn name_of(schedule: &str, subject: &Subject, taken: i64) -> String {
    let time = Timestamp::from_second(taken).unwrap_or_default().strftime("%Y%m%d-%H%M%S");
    match subject.name.get(..MAX_SUBJECT_BYTES).filter(|start| *start != subject.name) {
        Some(start) => format!("{schedule}-{}-{:.8}-{time}", start.trim_end_matches('.'), subject.uid),
        None => format!("{schedule}-{}-{time}", subject.name),
    }
}

/// The VolumeSnapshots of VirtualMachineSnapshots, by their namespace and the UID of the latter.
pub(crate) fn parts_of_vms(snapshots: &[Snapshot]) -> BTreeMap<(&str, &str), Vec<&Snapshot>> {
    let mut parts = BTreeMap::<_, Vec<_>>::new();
    for snapshot in snapshots {
        if let Some(uid) = vm_snapshot_uid(&snapshot.metadata.name) {
            parts.entry((snapshot.metadata.namespace.as_str(), uid)).or_default().push(snapshot);
        }
    }
    parts
}

pub(crate) fn names_and_uids(parts: &[&Snapshot]) -> Vec<(String, String)> {
    parts.iter().map(|part| (part.metadata.name.clone(), part.metadata.uid.clone())).collect()
}

impl Run {
    /// The schedule's snapshots in its namespaces, without those that are being deleted.
    pub(crate) async fn made(&self) -> Result<BTreeMap<Subject, Vec<Made>>> {
        let namespaces = &self.schedule.selector.namespaces;
        // In this order, so that a ready snapshot of a VM is listed with all of its parts.
        let of_vms: Vec<Snapshot> = list(&self.api, VM_SNAPSHOTS, namespaces).await?;
        let of_claims: Vec<Snapshot> = list(&self.api, SNAPSHOTS, namespaces).await?;
        let classes: Vec<SnapshotClass> = list(&self.api, CLASSES, &BTreeSet::new()).await?;
        let mut parts_of_vms = parts_of_vms(&of_claims);
        let mut made = BTreeMap::<_, Vec<_>>::new();
        for (kind, snapshots) in [(Kind::Vm, &of_vms), (Kind::Claim, &of_claims)] {
            for snapshot in snapshots {
                let Some((subject, taken)) = recognise(&self.schedule.name, kind, snapshot) else { continue };
                let Metadata { namespace, name, uid, .. } = &snapshot.metadata;
                let parts = match kind {
                    Kind::Vm => parts_of_vms.remove(&(namespace, uid)).unwrap_or_default(),
                    Kind::Claim => vec![snapshot],
                };
                let retains = |class: &SnapshotClass| class.deletion_policy.as_deref() == Some("Retain");
                let one = Made {
                    name: name.clone(),
                    uid: uid.clone(),
                    taken,
                    quality: quality(snapshot, &parts, &classes),
                    retaining_class: class_where(&parts, &classes, retains),
                    parts: names_and_uids(&parts),
                };
                made.entry(subject).or_default().push(one);
            }
        }
        Ok(made)
    }
}

/// The subject and the time. A copy of the manifest has another name, and a restored object no source.
fn recognise(schedule: &str, kind: Kind, snapshot: &Snapshot) -> Option<(Subject, i64)> {
    let metadata = &snapshot.metadata;
    if metadata.labels.get(SCHEDULE_LABEL)? != schedule || metadata.deletion_timestamp.is_some() {
        return None;
    }
    let subject = Subject {
        kind,
        namespace: metadata.namespace.clone(),
        name: snapshot.spec.source.name.clone()?,
        uid: metadata.annotations.get(SUBJECT_ANNOTATION)?.clone(),
    };
    let taken = metadata.annotations.get(TAKEN_ANNOTATION)?.parse::<u32>().ok()?.into();
    (name_of(schedule, &subject, taken) == metadata.name).then_some((subject, taken))
}

/// The name of a class of these parts that meets the condition.
fn class_where(
    parts: &[&Snapshot],
    classes: &[SnapshotClass],
    holds: fn(&SnapshotClass) -> bool,
) -> Option<String> {
    let mut names = classes.iter().filter(|class| holds(class)).map(|class| &class.metadata.name);
    names
        .find(|name| parts.iter().any(|part| part.spec.volume_snapshot_class_name.as_ref() == Some(name)))
        .cloned()
}

fn quality(snapshot: &Snapshot, parts: &[&Snapshot], classes: &[SnapshotClass]) -> Quality {
    let Some(status) = snapshot.status.as_ref().filter(|_| !snapshot.has_failed()) else {
        return Quality::Empty;
    };
    if !snapshot.is_ready() && status.creation_time.is_none() {
        return Quality::Empty;
    }
    let is_usable = |part: &&Snapshot| part.is_ready() && part.metadata.deletion_timestamp.is_none();
    if !snapshot.is_ready() || parts.is_empty() || !parts.iter().all(is_usable) {
        return Quality::Doubtful("it is not ready, or lacks a VolumeSnapshot".to_owned());
    }
    if let Some(disk) = snapshot.excluded_disk() {
        return Quality::Doubtful(format!(
            "KubeVirt has left out the disk {disk}, which has no VolumeSnapshotClass"
        ));
    }
    match class_where(parts, classes, SnapshotClass::is_expendable) {
        Some(class) => Quality::Doubtful(format!(
            "its class {class} has reservedPercent, so the server may give it up; make another class the default"
        )),
        None => Quality::Good,
    }
}

impl Snapshot {
    /// KubeVirt has given it up and deletes its data, also if it still calls it ready.
    pub(crate) fn has_failed(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Failed"))
    }

    pub(crate) fn is_ready(&self) -> bool {
        !self.has_failed() && self.status.as_ref().is_some_and(|status| status.ready_to_use == Some(true))
    }

    /// Before 1.9, KubeVirt does not say that a snapshot is partial.
    fn excluded_disk(&self) -> Option<&String> {
        let excluded = self.status.as_ref()?.snapshot_volumes.as_ref()?.excluded_volumes.as_ref()?;
        let disks = self.metadata.annotations.get(DISKS_ANNOTATION)?;
        excluded
            .iter()
            .find(|name| name.starts_with(VM_STATE_LABEL) || disks.split(',').any(|disk| disk == *name))
    }
}
