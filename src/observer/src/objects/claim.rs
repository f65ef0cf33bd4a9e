//! PersistentVolumeClaims.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::core::Object;
use serde::Deserialize;
use types::{DataSource, TrashDetails, VM_IDENTITY_ANNOTATION, VM_STATE_LABEL};

use super::{PhaseStatus, Watched, names, value};
use crate::facts::{ClaimFact, DetailsJson, Kind};
use crate::index::{Change, Index, Table};
use crate::reader::{Item, ReadError, is_unused_beside_metadata};

const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The prefixes of annotations that describe one binding, and would be wrong on a new claim.
const OF_THE_BINDING: [&str; 4] =
    ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/", VM_IDENTITY_ANNOTATION];
const MAX_IDENTITY_BYTES: usize = 1 << 10;

/// `spec` of a claim.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    resources: Option<Resources>,
    data_source: Option<DataSource>,
    data_source_ref: Option<DataSource>,
    volume_attributes_class_name: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct Resources {
    requests: Option<Requests>,
}

#[derive(Debug, Clone, Deserialize)]
struct Requests {
    storage: Option<Quantity>,
}

fn details(claim: Object<ClaimSpec, PhaseStatus>, driver: &str) -> Option<DetailsJson> {
    let mut annotations = claim.metadata.annotations.unwrap_or_default();
    if annotations.get(PROVISIONER).is_some_and(|provisioner| provisioner != driver) {
        return None;
    }
    annotations.retain(|key, _| !OF_THE_BINDING.iter().any(|prefix| key.starts_with(prefix)));
    DetailsJson::bounded(TrashDetails {
        labels: claim.metadata.labels.unwrap_or_default(),
        annotations,
        requested: claim.spec.resources.and_then(|resources| Some(resources.requests?.storage?.0)),
        data_source: claim.spec.data_source,
        data_source_ref: claim.spec.data_source_ref,
        attributes_class: claim.spec.volume_attributes_class_name.filter(|name| !name.is_empty()),
        ..TrashDetails::default()
    })
}

impl Watched for ClaimFact {
    const KIND: Kind = Kind::Claim;
    const API: (&'static str, &'static str, &'static str) = ("", "v1", "PersistentVolumeClaim");
    type Object = Object<ClaimSpec, PhaseStatus>;

    fn read(object: Self::Object, driver: &str) -> Option<Self> {
        let metadata = &object.metadata;
        let (namespace, name) = names(metadata)?;
        let former_vm = value(metadata.annotations.as_ref(), VM_IDENTITY_ANNOTATION)
            .filter(|text| text.len() <= MAX_IDENTITY_BYTES)
            .and_then(|text| serde_json::from_str(text).ok());
        Some(Self {
            namespace,
            name,
            uid: metadata.uid.clone()?,
            bound: object.status.as_ref().is_some_and(|status| status.phase == "Bound"),
            terminating: metadata.deletion_timestamp.is_some(),
            created: metadata.creation_timestamp.as_ref().map(|time| time.0.into()),
            state_of: value(metadata.labels.as_ref(), VM_STATE_LABEL).cloned(),
            former_vm,
            details: details(object, driver),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.claims
    }

    fn parse(item: &Item) -> Result<Self::Object, ReadError> {
        item.parse_without(is_unused_beside_metadata)
    }

    fn before(index: &mut Index, change: &Change<Self>) {
        if let Change::Updated(Self { namespace, name, terminating: true, .. })
        | Change::Deleted((namespace, name)) = change
        {
            index.remember_claim(namespace, name);
        }
    }
}
