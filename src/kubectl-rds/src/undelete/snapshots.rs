//! Brings a snapshot back as a pre-provisioned VolumeSnapshot. One that cannot come back never holds up the claims.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, ensure};
use proto::operator::v1::{TrashEntry, UndeleteSnapshotReply};
use serde_json::{Value, json};
use types::{SNAPSHOT_OF_ANNOTATION, SnapshotNames, TrashDetails};

use super::{Cluster, Options, choice, objects};
use crate::json::partial;
use crate::kubectl::{CTL_DEADLINE, Kubectl};
use crate::objects::{SNAPSHOT_CONTENTS, SnapshotClass, SnapshotContent, VOLUME_SNAPSHOTS, VolumeSnapshot};
use crate::{DRIVER, appliance_or_default, entries, time};

const API: &str = "snapshot.storage.k8s.io/v1";
const CLASSES: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";

partial! {
    "snake_case";

    /// Of a [`types::TrashLabel`].
    struct Label { snapshots: BTreeMap<String, SnapshotNames> }
}

pub(super) struct Wanted {
    entry: TrashEntry,
    details: TrashDetails,
    former: SnapshotNames,
    pub(super) namespace: String,
    name: String,
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot {}/{}", self.namespace, self.name)
    }
}

/// Adds those that cannot come back to `failures`.
pub(super) fn plan(
    kubectl: &Kubectl,
    chosen: Vec<(TrashEntry, TrashDetails)>,
    options: &Options,
    failures: &mut Vec<String>,
) -> Vec<Wanted> {
    let mut by_name = BTreeMap::<_, Vec<Wanted>>::new();
    for (entry, details) in chosen {
        match Wanted::of(entry, details, options) {
            Ok(wanted) => by_name.entry(wanted.to_string()).or_default().push(wanted),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    let mut all = Vec::new();
    for (name, same) in by_name {
        match check(kubectl, &same) {
            Ok(()) => all.extend(same),
            Err(error) => failures.push(format!("{name}: {error:#}")),
        }
    }
    all
}

fn check(kubectl: &Kubectl, same: &[Wanted]) -> Result<()> {
    let ids = Vec::from_iter(same.iter().map(|one| one.entry.id.as_str())).join(", ");
    ensure!(
        same.len() == 1,
        "several entries have that name: {ids}; choose by their IDs, or with --since and --before"
    );
    for wanted in same {
        entries::require_data(&wanted.entry)?;
        wanted.own_snapshot(kubectl)?;
    }
    Ok(())
}

impl Wanted {
    fn of(entry: TrashEntry, details: TrashDetails, options: &Options) -> Result<Self> {
        let mut label: Label = serde_json::from_str(&entry.label).unwrap_or_default();
        let listed = entry.snapshot_names.as_ref();
        let unknown =
            || format!("the VolumeSnapshot of {} is unknown; add --to-namespace and --to-name", entry.id);
        let namespace = options
            .to_namespace
            .as_ref()
            .or(listed.map(|names| &names.namespace))
            .with_context(unknown)?
            .clone();
        let name =
            options.to_name.as_ref().or(listed.map(|names| &names.name)).with_context(unknown)?.clone();
        choice::check_names(&namespace, &name)?;
        let former = label.snapshots.remove(&entry.former_id).unwrap_or_default();
        Ok(Self { entry, details, former, namespace, name })
    }

    pub(super) fn report(&self, what: &str) -> String {
        let taken = time(self.entry.taken_unix_ms());
        format!("{self} {what}: {}, taken {taken}", text::units::size(self.entry.size_bytes))
    }

    /// No tenant knew the entry's ID before, and the old content may still be there.
    fn content_name(&self) -> String {
        format!("snapcontent-{}", self.entry.id.trim_start_matches("pvc-"))
    }

    /// `None` if the name is free.
    fn own_snapshot(&self, kubectl: &Kubectl) -> Result<Option<VolumeSnapshot>> {
        let found: Option<VolumeSnapshot> = kubectl.get(&[
            &format!("{VOLUME_SNAPSHOTS}/{}", self.name),
            &format!("--namespace={}", self.namespace),
        ])?;
        let is_own = |one: &VolumeSnapshot| {
            one.spec.source.volume_snapshot_content_name == self.content_name() && !one.is_being_deleted()
        };
        ensure!(
            found.as_ref().is_none_or(is_own),
            "a VolumeSnapshot of that name exists; undelete the entry {} with --to-name",
            self.entry.id
        );
        Ok(found)
    }

    /// The VolumeSnapshot comes first, so that the content can name its UID.
    pub(super) fn bring_back(&self, cluster: Cluster<'_>) -> Result<()> {
        let kubectl = cluster.kubectl;
        let pool = appliance_or_default(&self.entry.appliance);
        let back: UndeleteSnapshotReply =
            cluster.controller.ctl_strictly(&["undelete-snapshot", pool, &self.entry.id, CTL_DEADLINE])?;
        let class = self.class(kubectl)?;
        if self.own_snapshot(kubectl)?.is_none() {
            kubectl.create(&[self.snapshot(class.as_ref())], &[])?;
        }
        let snapshot = self.own_snapshot(kubectl)?.context("something has deleted the new VolumeSnapshot")?;
        match kubectl.get::<SnapshotContent>(&[&format!("{SNAPSHOT_CONTENTS}/{}", self.content_name())])? {
            None => kubectl.create(&[self.content(&snapshot, &back.snapshot_id, class.as_ref())], &[])?,
            Some(content) => {
                let bound = content.spec.volume_snapshot_ref;
                let (namespace, name) = (bound.namespace, bound.name);
                ensure!(
                    bound.uid == snapshot.metadata.uid,
                    "an earlier run has given it to the VolumeSnapshot {namespace}/{name}; repeat the command with those names"
                );
            }
        }
        cluster.finish(&self.entry)
    }

    /// `None` if the class is unknown or gone.
    fn class(&self, kubectl: &Kubectl) -> Result<Option<SnapshotClass>> {
        let Some(name) = &self.former.class else { return Ok(None) };
        Ok(kubectl
            .get::<SnapshotClass>(&[&format!("{CLASSES}/{name}")])?
            .filter(|class| class.driver == DRIVER))
    }

    fn snapshot(&self, class: Option<&SnapshotClass>) -> Value {
        let (labels, mut annotations) = (&self.details.labels, self.details.annotations.clone());

        let claim = self.former.claim.as_ref().or(self.entry.names.as_ref().map(|names| &names.claim));
        annotations.extend(claim.map(|claim| (SNAPSHOT_OF_ANNOTATION.to_owned(), claim.clone())));
        let metadata = json!({"namespace": self.namespace, "name": self.name, "labels": labels, "annotations": annotations});
        let spec = json!({
            "source": {"volumeSnapshotContentName": self.content_name()},
            "volumeSnapshotClassName": class.and(self.former.class.as_ref()),
        });
        json!({"apiVersion": API, "kind": "VolumeSnapshot", "metadata": metadata, "spec": objects::without_nulls(spec)})
    }

    fn content(&self, snapshot: &VolumeSnapshot, handle: &str, class: Option<&SnapshotClass>) -> Value {
        let mode = &self.entry.volume_mode;
        let spec = objects::without_nulls(json!({
            "driver": DRIVER,
            "deletionPolicy": class.map_or("Retain", |class| &class.deletion_policy),
            "volumeSnapshotClassName": class.and(self.former.class.as_ref()),
            "source": {"snapshotHandle": handle},
            "sourceVolumeMode": (!mode.is_empty()).then_some(mode),
            "volumeSnapshotRef": {"namespace": self.namespace, "name": self.name, "uid": snapshot.metadata.uid},
        }));
        json!({"apiVersion": API, "kind": "VolumeSnapshotContent", "metadata": {"name": self.content_name()}, "spec": spec})
    }
}
