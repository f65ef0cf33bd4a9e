//! The snapshots that a schedule has made, and whether they are good.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use jiff::Timestamp;
use observer::{SUBJECT_ANNOTATION, TAKEN_ANNOTATION, vm_snapshot_uid};
use types::SCHEDULE_LABEL;

use crate::objects::{CLASSES, Metadata, SNAPSHOTS, Snapshot, SnapshotClass, VM_SNAPSHOTS, list};
use crate::run::Run;
use crate::selection::{Kind, Subject};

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
        let expendable = classes.iter().filter(|class| class.is_expendable());
        let expendable = BTreeSet::from_iter(expendable.map(|class| &class.metadata.name));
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
                let quality = quality(snapshot, &parts, &expendable);
                let one = Made {
                    name: name.clone(),
                    uid: uid.clone(),
                    taken,
                    quality,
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

fn quality(snapshot: &Snapshot, parts: &[&Snapshot], expendable: &BTreeSet<&String>) -> Quality {
    let Some(status) = &snapshot.status else { return Quality::Empty };
    if !snapshot.is_ready() {
        let has_data = status.creation_time.is_some() && status.phase.as_deref() != Some("Failed");
        return if has_data { Quality::Doubtful("it is not ready".to_owned()) } else { Quality::Empty };
    }
    if parts.is_empty() || status.indications.iter().flatten().any(|it| it == "PartialSnapshot") {
        return Quality::Doubtful("KubeVirt has left out a disk that has no VolumeSnapshotClass".to_owned());
    }
    let mut classes = parts.iter().filter_map(|part| part.spec.volume_snapshot_class_name.as_ref());
    match classes.find(|class| expendable.contains(class)) {
        Some(class) => Quality::Doubtful(format!(
            "its class {class} has reservedPercent, so the server may give it up; make another class the default"
        )),
        None => Quality::Good,
    }
}

impl Snapshot {
    pub(crate) fn is_ready(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.ready_to_use == Some(true))
    }
}
