//! Takes its volume from a successor, and gives that volume a claim of its own, the *keeper*.
//!
//! A bound claim cannot name another PersistentVolume. But Kubernetes binds it again to a new one of the same name. The trash
//! would not do for the successor's data: its pool or class may have none.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::choice::Wanted;
use super::{Cluster, objects, places};
use crate::kubectl::{self, Kubectl};
use crate::objects::{Claim, PersistentVolume, VolumeAttachment};
use crate::replacement;

/// These wait for the claim's deletion. The attacher's finalizer stays: it means that a node may have the volume.
const NEEDLESS_FINALIZERS: [&str; 2] =
    ["kubernetes.io/pv-protection", "external-provisioner.volume.kubernetes.io/finalizer"];
/// Leaves room for the rest of the keeper's name.
const MAX_STEM_BYTES: usize = 230;

/// The name of the keeper.
pub(super) fn keeper(wanted: &Wanted) -> String {
    let stem = wanted.name.get(..MAX_STEM_BYTES).unwrap_or(&wanted.name).trim_end_matches('.');
    let tag = String::from_iter(wanted.id().trim_start_matches("pvc-").chars().take(8));
    format!("replaced-{stem}-{tag}")
}

fn kept_volume(wanted: &Wanted) -> String {
    format!("replaced-by-{}", wanted.id())
}

/// The PersistentVolume of the keeper, if an earlier run has made it. Fails if that run was for another claim.
pub(super) fn begun(kubectl: &Kubectl, wanted: &Wanted) -> Result<Option<PersistentVolume>> {
    let found: Option<PersistentVolume> = kubectl.get(&[&format!("pv/{}", kept_volume(wanted))])?;
    if let Some((namespace, name)) = found.as_ref().map(PersistentVolume::claim) {
        ensure!(
            namespace == wanted.namespace && name == keeper(wanted),
            "an earlier run has begun to give {} to the claim whose data is now {namespace}/{name}; repeat that command",
            wanted.id()
        );
    }
    Ok(found)
}

/// Afterwards the claim's PersistentVolume does not exist. At each moment, some PersistentVolume names the successor's volume.
pub(super) fn release(cluster: Cluster<'_>, wanted: &Wanted, claim: &Claim) -> Result<()> {
    let kubectl = cluster.kubectl;
    let (present, kept) = (format!("pv/{}", claim.spec.volume_name), format!("pv/{}", kept_volume(wanted)));
    let policy = |name: &str| json!({"spec": {"persistentVolumeReclaimPolicy": name}});
    if let Some(volume) = kubectl.get::<Value>(&[&present])? {
        await_detachment(kubectl, claim)?;
        keep(kubectl, wanted, claim, &volume["spec"])?;
        kubectl.patch(&[&present], &policy("Retain"))?;
        kubectl.run(&["delete", &present, "--wait=false"])?;
        remove_finalizers(kubectl, &present)?;
    }
    // Only then does Kubernetes copy the new volume's size to the claim.
    let is_lost = || Ok(places::claim_of(kubectl, wanted)?.is_none_or(|claim| claim.status.phase == "Lost"));
    ensure!(
        kubectl::wait(kubectl::patience(), is_lost)?,
        "Kubernetes has not removed {present}; `kubectl describe {present}` shows its finalizers"
    );
    kubectl.patch(&[&kept], &policy(objects::reclaim_policy(&cluster.class(&wanted.class)?)))
}

fn await_detachment(kubectl: &Kubectl, claim: &Claim) -> Result<()> {
    let is_its = |one: &VolumeAttachment| one.spec.source.persistent_volume_name == claim.spec.volume_name;
    let is_detached = kubectl::wait(kubectl::patience(), || {
        replacement::refuse_users(&replacement::users(kubectl, claim.namespace(), &[claim.name()])?)?;
        Ok(kubectl.list(&["volumeattachments"], is_its)?.is_empty())
    })?;
    ensure!(is_detached, "its volume is still attached; `kubectl rds explain pvc` says why");
    Ok(())
}

fn keep(kubectl: &Kubectl, wanted: &Wanted, claim: &Claim, spec: &Value) -> Result<()> {
    let (name, volume_name) = (keeper(wanted), kept_volume(wanted));
    let find =
        || kubectl.get::<Claim>(&[&format!("pvc/{name}"), &format!("--namespace={}", claim.namespace())]);
    if find()?.is_none() {
        let request = objects::without_nulls(json!({
            "volumeName": volume_name,
            "storageClassName": claim.spec.storage_class_name,
            "volumeAttributesClassName": spec["volumeAttributesClassName"],
            "accessModes": spec["accessModes"],
            "volumeMode": spec["volumeMode"],
            "resources": {"requests": spec["capacity"]},
        }));
        let metadata = json!({"namespace": claim.namespace(), "name": name});
        kubectl.create(&[json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": request})], &[])?;
    }
    let keeper = find()?.with_context(|| format!("something has deleted the claim {name}"))?;
    ensure!(keeper.spec.volume_name == volume_name, "another claim has the name {name}");
    if let Some(kept) = begun(kubectl, wanted)? {
        ensure!(
            spec["csi"]["volumeHandle"] == kept.spec.csi.volume_handle,
            "the claim has got another volume since an earlier run; delete the claim {name} and its PersistentVolume first"
        );
        return Ok(());
    }
    let mut spec = spec.clone();
    spec["claimRef"] = objects::reference_to(&keeper);
    // While two PersistentVolumes name the volume, neither may delete it.
    spec["persistentVolumeReclaimPolicy"] = json!("Retain");
    kubectl.create(&[objects::named_volume(&volume_name, spec)], &[])
}

/// The attacher refuses a PersistentVolume that is being deleted. The version ensures that none has begun unnoticed.
fn remove_finalizers(kubectl: &Kubectl, name: &str) -> Result<()> {
    let mut outcome = Ok(());
    kubectl::wait(kubectl::patience(), || {
        let Some(volume) = kubectl.get::<PersistentVolume>(&[name])? else { return Ok(true) };
        let mut finalizers = volume.metadata.finalizers;
        finalizers.retain(|finalizer| !NEEDLESS_FINALIZERS.contains(&finalizer.as_str()));
        let metadata = json!({"resourceVersion": volume.metadata.resource_version, "finalizers": finalizers});
        outcome = kubectl.patch(&[name], &json!({"metadata": metadata}));
        Ok(!outcome.as_ref().is_err_and(|error| error.to_string().contains("(Conflict)")))
    })?;
    outcome
}
