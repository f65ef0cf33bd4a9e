//! Parses API objects into facts. Fields that no fact needs are not parsed.

use std::collections::BTreeMap;
use std::time::Instant;

use kube::core::{ApiResource, GroupVersionKind, NotUsed, Object, ObjectMeta, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use thiserror::Error;
use types::NodeId;

mod claim;
pub(crate) mod kubevirt;
pub(crate) mod pod;
pub(crate) mod snapshots;

use crate::facts::{
    ClaimFact, ClaimRef, ContentFact, Fact, Kind, NamespaceFact, NodeFact, Note, PodFact, ScheduleFact,
    SettingsFact, SnapshotFact, VmFact, VmSnapshotFact, VmiFact, VmimFact, VolumeFact,
};
use crate::index::{Change, Health, Index, Table};
use crate::reader::{Item, ReadError};

/// The taint with which an administrator confirms that a node is off (KEP 2268).
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// Keeps new pods away from a node that was found dead.
pub const RECOVERY_TAINT: &str = "rds.csi.srvlab.io/recovering";

/// A watched kind.
pub(crate) trait Watched: Fact + Send + Sync + Sized + 'static {
    const KIND: Kind;
    /// API group, version and kind.
    const API: (&'static str, &'static str, &'static str);
    /// Whether the API server may not have the kind.
    const MAY_BE_ABSENT: bool = false;
    type Object: Resource<DynamicType = ApiResource>
        + Clone
        + std::fmt::Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static;

    /// `None` if the driver does not need the object.
    fn read(object: Self::Object, driver: &str) -> Option<Self>;
    fn table(index: &mut Index) -> &mut Table<Self>;

    fn parse(item: &Item) -> Result<Self::Object, ReadError> {
        item.parse()
    }

    /// Lets the index remember what it is about to lose.
    fn before(_index: &mut Index, _change: &Change<Self>) {}

    fn api_resource() -> ApiResource {
        let (group, version, kind) = Self::API;
        ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), Self::KIND.plural())
    }
}

fn name(metadata: &ObjectMeta) -> Option<String> {
    metadata.name.clone()
}

fn names(metadata: &ObjectMeta) -> Option<(String, String)> {
    Some((metadata.namespace.clone()?, metadata.name.clone()?))
}

/// A label or an annotation, unless it is empty.
fn value<'a>(map: Option<&'a BTreeMap<String, String>>, key: &str) -> Option<&'a String> {
    map?.get(key).filter(|value| !value.is_empty())
}

fn node_id(text: Option<&str>) -> Option<NodeId> {
    NodeId::parse(text?).ok()
}

/// `spec` of a Node.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct NodeSpec {
    #[serde(default)]
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Deserialize)]
struct Taint {
    key: String,
}

impl Watched for NodeFact {
    const KIND: Kind = Kind::Node;
    const API: (&'static str, &'static str, &'static str) = ("", "v1", "Node");
    type Object = Object<NodeSpec, NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        Some(Self {
            name: name(&object.metadata)?,
            uid: object.metadata.uid?,
            out_of_service: object.spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE),
            has_recovery_taint: object.spec.taints.iter().any(|taint| taint.key == RECOVERY_TAINT),
            deleting: object.metadata.deletion_timestamp.is_some(),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.nodes
    }
}

/// `spec` of a PersistentVolume.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeSpec {
    csi: Option<CsiSource>,
    claim_ref: Option<ObjectName>,
    volume_mode: Option<String>,
    storage_class_name: Option<String>,
    access_modes: Option<Vec<String>>,
    mount_options: Option<Vec<String>>,
    persistent_volume_reclaim_policy: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CsiSource {
    driver: String,
    volume_handle: String,
}

#[derive(Debug, Clone, Deserialize)]
struct ObjectName {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
}

impl Watched for VolumeFact {
    const KIND: Kind = Kind::PersistentVolume;
    const API: (&'static str, &'static str, &'static str) = ("", "v1", "PersistentVolume");
    type Object = Object<VolumeSpec, NotUsed>;

    fn read(object: Self::Object, driver: &str) -> Option<Self> {
        let csi = object.spec.csi.filter(|csi| csi.driver == driver)?;
        let claim = object.spec.claim_ref.and_then(|claim| {
            let uid = claim.uid.filter(|uid| !uid.is_empty());
            Some(ClaimRef { namespace: claim.namespace?, name: claim.name?, uid })
        });
        let block = object.spec.volume_mode.as_deref() == Some("Block");
        Some(Self {
            handle: csi.volume_handle,
            name: name(&object.metadata)?,
            claim,
            block,
            class: object.spec.storage_class_name.unwrap_or_default(),
            access_modes: object.spec.access_modes.unwrap_or_default(),
            mount_options: object.spec.mount_options.unwrap_or_default(),
            is_retained: object.spec.persistent_volume_reclaim_policy.as_deref() != Some("Delete"),
            note: object.metadata.annotations.as_ref().and_then(Note::read),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.volumes
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClaimName {
    claim_name: String,
}

/// `status` of an object of which only the phase is needed.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct PhaseStatus {
    #[serde(default)]
    phase: String,
}

impl Watched for NamespaceFact {
    const KIND: Kind = Kind::Namespace;
    const API: (&'static str, &'static str, &'static str) = ("", "v1", "Namespace");
    type Object = Object<NotUsed, NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let terminating = object.metadata.deletion_timestamp.is_some();
        Some(Self { name: name(&object.metadata)?, terminating })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.namespaces
    }
}

/// Why a recorded object cannot be used.
#[derive(Debug, Error)]
pub enum RecordedError {
    #[error("objects of kind {0:?} are not watched")]
    Kind(String),
    #[error("cannot parse an object of {kind}")]
    Form { kind: Kind, source: serde_json::Error },
}

fn record<W: Watched>(index: &mut Index, driver: &str, object: &Value) -> Result<(), RecordedError> {
    let parsed =
        W::Object::deserialize(object).map_err(|source| RecordedError::Form { kind: W::KIND, source })?;
    if let Some(fact) = W::read(parsed, driver) {
        W::table(index).apply(Change::Updated(fact));
    }
    Ok(())
}

impl Index {
    /// An index of exactly these objects, given in the API's JSON, as if each kind had been listed at
    /// `as_of`.
    pub fn recorded(driver: &str, objects: &[Value], as_of: Instant) -> Result<Self, RecordedError> {
        let mut index = Self::new();
        for object in objects {
            let kind = object.get("kind").and_then(Value::as_str).unwrap_or_default();
            match kind {
                "Node" => record::<NodeFact>(&mut index, driver, object)?,
                "PersistentVolume" => record::<VolumeFact>(&mut index, driver, object)?,
                "PersistentVolumeClaim" => record::<ClaimFact>(&mut index, driver, object)?,
                "Pod" => record::<PodFact>(&mut index, driver, object)?,
                "VirtualMachineInstance" => record::<VmiFact>(&mut index, driver, object)?,
                "VirtualMachineInstanceMigration" => record::<VmimFact>(&mut index, driver, object)?,
                "KubeVirt" => record::<SettingsFact>(&mut index, driver, object)?,
                "Namespace" => record::<NamespaceFact>(&mut index, driver, object)?,
                "VirtualMachine" => record::<VmFact>(&mut index, driver, object)?,
                "VolumeSnapshot" => record::<SnapshotFact>(&mut index, driver, object)?,
                "VolumeSnapshotContent" => record::<ContentFact>(&mut index, driver, object)?,
                "VirtualMachineSnapshot" => record::<VmSnapshotFact>(&mut index, driver, object)?,
                "CronJob" => record::<ScheduleFact>(&mut index, driver, object)?,
                other => return Err(RecordedError::Kind(other.to_owned())),
            }
        }
        for kind in Kind::ALL {
            index.set_health(kind, Health::Current { as_of });
        }
        Ok(index)
    }
}
