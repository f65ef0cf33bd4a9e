//! VolumeSnapshots and their contents, VirtualMachineSnapshots, and the CronJobs of schedules.

use std::time::{Duration, SystemTime};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::core::{NotUsed, Object, ObjectMeta};
use serde::Deserialize;
use types::{SCHEDULE_LABEL, SNAPSHOT_OF_ANNOTATION, TrashDetails};

use super::{ObjectName, Watched, name, names, value};
use crate::facts::{ContentFact, DetailsJson, Kind, ScheduleFact, SnapshotFact, VmSnapshotFact};
use crate::index::{Change, Index, Table};
use crate::reader::{Item, ReadError, is_unused_beside_metadata};

/// On a snapshot that a schedule has made: when, in seconds since 1970.
pub const TAKEN_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-taken";
/// On the same: the UID of its claim or VM.
pub const SUBJECT_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-subject";
/// On a VolumeSnapshot that a schedule is about to delete: when it was marked, in seconds since 1970.
pub const EXPIRED_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-expired";
/// On a schedule's CronJob: why its last run failed.
pub const FAILURE_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-failure";
/// On the same, from the chart: the seconds between two runs.
const PERIOD_ANNOTATION: &str = "rds.csi.srvlab.io/schedule-period";
/// All of the above begin with this.
const OF_SCHEDULES: &str = "rds.csi.srvlab.io/schedule-";

/// A deletion that comes later after the mark is not that of the schedule, whose run was interrupted in between.
const MARK_LASTS: Duration = Duration::from_secs(600);

const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";

/// The UID of the VirtualMachineSnapshot for which KubeVirt has made the VolumeSnapshot with this name.
pub fn vm_snapshot_uid(volume_snapshot: &str) -> Option<&str> {
    Some(volume_snapshot.strip_prefix("vmsnapshot-")?.split_once("-volume-")?.0)
}

fn schedule(metadata: &ObjectMeta) -> Option<String> {
    value(metadata.labels.as_ref(), SCHEDULE_LABEL).cloned()
}

fn seconds(metadata: &ObjectMeta, annotation: &str) -> Option<Duration> {
    value(metadata.annotations.as_ref(), annotation)?
        .parse::<u32>()
        .ok()
        .map(|it| Duration::from_secs(it.into()))
}

fn time(time: Option<&Time>) -> Option<SystemTime> {
    time.map(|time| time.0.into())
}

/// `spec` of a VolumeSnapshotContent.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContentSpec {
    driver: String,
    source: Handle,
    volume_snapshot_class_name: Option<String>,
    volume_snapshot_ref: Option<ObjectName>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Handle {
    snapshot_handle: Option<String>,
}

impl Watched for ContentFact {
    const KIND: Kind = Kind::SnapshotContent;
    const API: (&'static str, &'static str, &'static str) = (SNAPSHOT_GROUP, "v1", "VolumeSnapshotContent");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<ContentSpec, Handle>;

    fn read(object: Self::Object, driver: &str) -> Option<Self> {
        if object.spec.driver != driver {
            return None;
        }
        let snapshot = object.spec.volume_snapshot_ref?;
        Some(Self {
            handle: object
                .spec
                .source
                .snapshot_handle
                .or(object.status.unwrap_or_default().snapshot_handle)?,
            name: name(&object.metadata)?,
            class: object.spec.volume_snapshot_class_name,
            namespace: snapshot.namespace?,
            snapshot: snapshot.name?,
            snapshot_uid: snapshot.uid.filter(|uid| !uid.is_empty()),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.contents
    }
}

/// `spec` of a VolumeSnapshot.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct SnapshotSpec {
    source: Option<SnapshotSource>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotSource {
    persistent_volume_claim_name: Option<String>,
}

fn is_expired(metadata: &ObjectMeta) -> bool {
    let Some(marked) = seconds(metadata, EXPIRED_ANNOTATION) else { return false };
    let deleted = time(metadata.deletion_timestamp.as_ref());
    deleted.is_some_and(|deleted| deleted <= SystemTime::UNIX_EPOCH + marked + MARK_LASTS)
}

/// Without the marks of a schedule, which would delete an undeleted snapshot again.
fn details(metadata: ObjectMeta) -> Option<DetailsJson> {
    let mut labels = metadata.labels.unwrap_or_default();
    labels.remove(SCHEDULE_LABEL);
    let mut annotations = metadata.annotations.unwrap_or_default();
    annotations.retain(|key, _| !key.starts_with(OF_SCHEDULES));
    DetailsJson::bounded(TrashDetails { labels, annotations, ..TrashDetails::default() })
}

impl Watched for SnapshotFact {
    const KIND: Kind = Kind::Snapshot;
    const API: (&'static str, &'static str, &'static str) = (SNAPSHOT_GROUP, "v1", "VolumeSnapshot");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<SnapshotSpec, NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        let source = object.spec.source.and_then(|source| source.persistent_volume_claim_name);
        let former_source = value(object.metadata.annotations.as_ref(), SNAPSHOT_OF_ANNOTATION).cloned();
        Some(Self {
            namespace,
            name,
            uid: object.metadata.uid.clone()?,
            claim: source.or(former_source.map(types::truncate)),
            schedule: schedule(&object.metadata),
            is_expired: is_expired(&object.metadata),
            details: details(object.metadata),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.snapshots
    }

    fn parse(item: &Item) -> Result<Self::Object, ReadError> {
        item.parse_without(is_unused_beside_metadata)
    }
}

impl Watched for VmSnapshotFact {
    const KIND: Kind = Kind::VmSnapshot;
    const API: (&'static str, &'static str, &'static str) =
        ("snapshot.kubevirt.io", "v1beta1", "VirtualMachineSnapshot");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<NotUsed, NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        Some(Self { namespace, name, schedule: schedule(&object.metadata), uid: object.metadata.uid? })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.vm_snapshots
    }

    fn before(index: &mut Index, change: &Change<Self>) {
        if let Change::Deleted(key) = change {
            index.remember_vm_snapshot(key);
        }
    }
}

/// `spec` of a CronJob.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct CronJobSpec {
    suspend: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CronJobStatus {
    active: Option<Vec<NotUsed>>,
    last_schedule_time: Option<Time>,
    last_successful_time: Option<Time>,
}

impl Watched for ScheduleFact {
    const KIND: Kind = Kind::Schedule;
    const API: (&'static str, &'static str, &'static str) = ("batch", "v1", "CronJob");
    type Object = Object<CronJobSpec, CronJobStatus>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let metadata = &object.metadata;
        let (namespace, name) = names(metadata)?;
        let status = object.status.unwrap_or_default();
        Some(Self {
            namespace,
            name,
            schedule: schedule(metadata)?,
            period: seconds(metadata, PERIOD_ANNOTATION)?,
            created: time(metadata.creation_timestamp.as_ref()),
            is_suspended: object.spec.suspend == Some(true),
            is_running: status.active.is_some_and(|jobs| !jobs.is_empty()),
            last_start: time(status.last_schedule_time.as_ref()),
            last_success: time(status.last_successful_time.as_ref()),
            failure: value(metadata.annotations.as_ref(), FAILURE_ANNOTATION).cloned().map(types::truncate),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.schedules
    }
}
