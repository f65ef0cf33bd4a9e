//! Gives a new VM the firmware's UUID and serial number that it had before its claims were undeleted.
//!
//! KubeVirt's webhook, which is called after this one, gives it random ones otherwise. The VM would then find an empty TPM, and
//! cloud-init would repeat the first boot.

use serde::Deserialize;
use serde_json::{Value, json};
use tracing::info;
use types::VmIdentity;

use super::Shared;
use super::review::{AdmissionResponse, Reviewed};
use crate::objects::kubevirt::VmSpec;

const FIRMWARE: &str = "/spec/template/spec/domain/firmware";

#[derive(Debug, Deserialize)]
pub(super) struct Request {
    uid: String,
    #[serde(default)]
    namespace: String,
    /// Empty if the API server generates it.
    #[serde(default)]
    name: String,
    operation: String,
    object: Option<Vm>,
}

#[derive(Debug, Deserialize)]
struct Vm {
    #[serde(default)]
    spec: VmSpec,
}

impl Reviewed for Request {
    fn uid(&self) -> &str {
        &self.uid
    }

    fn namespace(&self) -> &str {
        &self.namespace
    }
}

impl Shared {
    pub(super) fn admit_vm(&self, review: Request) -> Result<AdmissionResponse, serde_json::Error> {
        let Request { uid, namespace, name, operation, object } = review;
        let Some(Vm { spec }) = object.filter(|vm| operation == "CREATE" && vm.spec.has_domain()) else {
            return Ok(AdmissionResponse::allowed(uid));
        };
        let former = self.observer.index().former_identity(&namespace, &name, &spec.claims());
        let patch = former.map(|former| patch(&spec, former)).unwrap_or_default();
        if patch.is_empty() {
            return Ok(AdmissionResponse::allowed(uid));
        }
        info!(
            namespace,
            vm = name,
            "giving a new VM the identity that it had before its claims were undeleted"
        );
        AdmissionResponse::patched(uid, &patch)
    }
}

/// What the manifest sets stays.
fn patch(spec: &VmSpec, former: VmIdentity) -> Vec<Value> {
    let given = spec.firmware().cloned().unwrap_or_default();
    let fields =
        [("uuid", given.uuid, former.firmware_uuid), ("serial", given.serial, former.firmware_serial)];
    let mut patch = Vec::new();
    for (field, given, former) in fields {
        if given.is_none_or(|given| given.is_empty()) && former.is_some() {
            patch.push(json!({"op": "add", "path": format!("{FIRMWARE}/{field}"), "value": former}));
        }
    }
    if !patch.is_empty() && spec.firmware().is_none() {
        patch.insert(0, json!({"op": "add", "path": FIRMWARE, "value": {}}));
    }
    patch
}
