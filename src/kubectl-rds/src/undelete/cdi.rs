//! Keeps CDI from filling a claim that has its data back.
//!
//! CDI fills a claim in two ways. A populator fills a second claim, and hands its volume over only to a claim that has none. The
//! older way writes to the claim itself, whenever annotations ask for that and none says that it is done.

use anyhow::Result;
use types::DataSource;

use crate::kubectl::Kubectl;
use crate::objects::{Claim, Labels};

const GROUP: &str = "cdi.kubevirt.io";
/// With this, a DataVolume of that name takes the claim as it is.
const POPULATED_FOR: &str = "cdi.kubevirt.io/storage.populatedFor";
const POD_PHASE: &str = "cdi.kubevirt.io/storage.pod.phase";
const CLONE_PHASE: &str = "cdi.kubevirt.io/clonePhase";
const CLONE_REQUEST: &str = "k8s.io/CloneRequest";
const CLONE_DONE: &str = "k8s.io/CloneOf";
const CHECKPOINT: &str = "cdi.kubevirt.io/storage.checkpoint.";
const REQUESTS: [&str; 4] = [
    "cdi.kubevirt.io/storage.import.endpoint",
    "cdi.kubevirt.io/storage.import.source",
    "cdi.kubevirt.io/storage.upload.target",
    CLONE_REQUEST,
];

/// With a checkpoint, an import goes on whatever its phase is. With the list, CDI deletes a claim that has another volume.
pub(super) fn resumes_work(annotation: &str) -> bool {
    annotation.starts_with(CHECKPOINT) || annotation == "cdi.kubevirt.io/storage.persistentVolumeList"
}

/// The annotations that say that a claim is filled. The phase is always among them: a manifest may bring a request back.
pub(super) fn marks(claim: &str, annotations: &Labels, source: Option<&DataSource>) -> Labels {
    let mut marks = vec![(POPULATED_FOR, claim), (POD_PHASE, "Succeeded")];
    if annotations.contains_key(CLONE_REQUEST) {
        marks.push((CLONE_DONE, "true"));
    }
    if source.is_some_and(|source| source.kind == "VolumeCloneSource") {
        marks.push((CLONE_PHASE, "Succeeded"));
    }
    marks.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Whether a pod of CDI may exist or come that writes to the claim itself. No annotation stops one that exists.
pub(super) fn writes_to(claim: &Claim) -> bool {
    let has = |key: &str| claim.annotation(key).is_some();
    let has_more_stages = has(&format!("{CHECKPOINT}current")) && !has(&format!("{CHECKPOINT}done"));
    REQUESTS.into_iter().any(has) && (claim.annotation(POD_PHASE) != Some("Succeeded") || has_more_stages)
}

/// A populator removes its second claim only after it has handed that volume over.
pub(super) fn remove_second_claim(kubectl: &Kubectl, bound: &Claim) -> Result<()> {
    if bound.spec.data_source_ref.as_ref().and_then(|source| source.api_group.as_deref()) != Some(GROUP) {
        return Ok(());
    }
    let (claim, namespace) =
        (format!("pvc/prime-{}", bound.metadata.uid), format!("--namespace={}", bound.namespace()));
    kubectl.run(&["delete", &claim, &namespace, "--ignore-not-found", "--wait=false"]).map(drop)
}
