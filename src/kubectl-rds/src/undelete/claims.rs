//! Gives each claim its data.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use proto::operator::v1::UndeleteReply;
use serde_json::json;

use super::choice::Wanted;
use super::places::{self, Place, Step};
use super::{Cluster, cdi, objects, swap, vms};
use crate::kubectl::{self, CTL_DEADLINE, FIELD_MANAGER, Kubectl};
use crate::objects::{Claim, Labels};
use crate::replacement::{Replacement, Source, Target};

/// For each step, a remark for its report, or its failure.
pub(super) fn bring_back(cluster: Cluster<'_>, steps: &[Step]) -> Vec<Result<String>> {
    let mut outcomes = BTreeMap::new();
    for group in replaced_together(steps) {
        match replace(cluster, steps, &group) {
            Ok(kept) => outcomes
                .extend(group.into_iter().zip(kept).map(|(index, id)| (index, Ok(format!(" as {id}"))))),
            Err(error) => outcomes.extend(group.into_iter().map(|index| (index, Err(anyhow!("{error:#}"))))),
        }
    }
    // Out of the trash, a volume cannot expire, even if it does not get its claim now.
    let mut volumes = Vec::new();
    for (index, step) in steps.iter().enumerate().filter(|(_, step)| step.place != Place::Bound) {
        let words = ["undelete-volume", step.wanted.appliance(), step.wanted.id(), CTL_DEADLINE];
        match cluster.controller.ctl_strictly::<UndeleteReply>(&words) {
            Ok(volume) => volumes.push((index, step, volume)),
            Err(error) => drop(outcomes.insert(index, Err(error))),
        }
    }
    // A VM starts when it gets the last disk that it waits for. By then, it must have all its other data.
    volumes.sort_by_key(|(_, step, _)| (step.wanted.state_of().is_none(), step.place != Place::Unfit));
    for (index, step, volume) in volumes {
        let failed =
            outcomes.iter().find(|(at, one)| one.is_err() && group_of(&steps[**at]) == group_of(step));
        let outcome = match failed {
            Some((at, _)) => Err(anyhow!(
                "its VM would start without {}; to bring it back by itself, name its entry {}",
                steps[*at].wanted,
                step.wanted.id()
            )),
            None => begin(cluster, step, &volume).map(|()| String::new()),
        };
        outcomes.insert(index, outcome);
    }
    let until = kubectl::patience();
    let end = |(step, outcome): (&Step, Result<String>)| {
        let remark = outcome?;
        if step.place != Place::Bound {
            finish(cluster, &step.wanted, until)?;
        }
        Ok(remark)
    };
    steps.iter().zip(outcomes.into_values()).map(end).collect()
}

/// The namespace, and the VM or else the claim.
fn group_of(step: &Step) -> (&str, Result<&str, &str>) {
    (&step.wanted.namespace, step.wanted.vm().ok_or(&step.wanted.name))
}

/// The positions of the steps whose volumes get other data, for each VM or single claim.
pub(super) fn replaced_together(steps: &[Step]) -> Vec<Vec<usize>> {
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (index, step) in steps.iter().enumerate().filter(|(_, step)| step.place == Place::Bound) {
        groups.entry(group_of(step)).or_default().push(index);
    }
    groups.into_values().collect()
}

pub(super) fn replacement<'a>(cluster: Cluster<'a>, steps: &'a [Step], group: &[usize]) -> Replacement<'a> {
    let target = |Step { wanted, volume, .. }: &Step| Target {
        claim: wanted.name.clone(),
        volume: volume.clone(),
        source: Source::Related(wanted.id().to_owned()),
    };
    Replacement {
        kubectl: cluster.kubectl,
        controller: cluster.controller,
        namespace: group.first().map_or("", |index| &steps[*index].wanted.namespace),
        targets: group.iter().map(|index| target(&steps[*index])).collect(),
    }
}

/// Returns the entries with the successors' data.
fn replace(cluster: Cluster<'_>, steps: &[Step], group: &[usize]) -> Result<Vec<String>> {
    // First, as the replacement uses the entries up, and nothing is left to repeat.
    for index in group {
        annotate(cluster.kubectl, &steps[*index].wanted)?;
    }
    let done = replacement(cluster, steps, group).apply()?;
    for (index, done) in group.iter().zip(&done) {
        vms::note_replaced_state(cluster.kubectl, &steps[*index].wanted, &done.kept_entry_id)?;
    }
    Ok(done.into_iter().map(|done| done.kept_entry_id).collect())
}

/// The VM may not exist yet.
fn annotate(kubectl: &Kubectl, wanted: &Wanted) -> Result<()> {
    let Some(identity) = objects::identity(wanted) else { return Ok(()) };
    patch(kubectl, wanted, &json!({"metadata": {"annotations": Labels::from([identity])}}))
}

fn patch(kubectl: &Kubectl, wanted: &Wanted, change: &serde_json::Value) -> Result<()> {
    kubectl.patch(&[&format!("pvc/{}", wanted.name), &format!("--namespace={}", wanted.namespace)], change)
}

/// The claim comes first, so that the PersistentVolume can name its UID: no other claim of that name can get the data.
fn begin(cluster: Cluster<'_>, step: &Step, volume: &UndeleteReply) -> Result<()> {
    let (kubectl, wanted) = (cluster.kubectl, &step.wanted);
    match (&step.claim, step.place) {
        (None, _) => {
            ensure!(places::claim_of(kubectl, wanted)?.is_none(), places::name_is_taken(wanted));
            kubectl.create(&[objects::claim(wanted, volume)], &[FIELD_MANAGER])?;
            disown(kubectl, wanted)?;
        }
        (Some(claim), Place::Pending) => reserve(kubectl, wanted, claim)?,
        (Some(claim), Place::Unfit) => {
            annotate(kubectl, wanted)?;
            swap::release(cluster, wanted, claim)?;
        }
        (Some(_), Place::Own | Place::Bound) => {}
    }
    let claim = places::claim_of(kubectl, wanted)?.context("something has deleted the claim")?;
    let is_same = step.claim.as_ref().is_some_and(|before| before.metadata.uid == claim.metadata.uid);
    ensure!(claim.spec.volume_name == wanted.id() || is_same, places::name_is_taken(wanted));
    match places::volume_of(kubectl, &claim)? {
        Some(found) => {
            ensure!(found.spec.csi.volume_handle == wanted.id(), "the claim has got another volume")
        }
        None => {
            let class = cluster.class(&wanted.class)?;
            kubectl.create(&[objects::persistent_volume(wanted, volume, &claim, &class)], &[])?;
        }
    }
    Ok(())
}

/// Otherwise a server-side apply of the old manifest conflicts with the claim's creator. An empty list would not do: Kubernetes
/// then invents a manager for all fields.
pub(super) fn disown(kubectl: &Kubectl, wanted: &Wanted) -> Result<()> {
    let only_volume = json!({"manager": "rds-csi", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
                             "fieldsV1": {"f:spec": {"f:volumeName": {}}}});
    patch(kubectl, wanted, &json!({"metadata": {"managedFields": [only_volume]}}))
}

/// Kubernetes refuses this if the claim has got a volume meanwhile, or is another one. Afterwards it binds no other volume.
pub(super) fn reserve(kubectl: &Kubectl, wanted: &Wanted, claim: &Claim) -> Result<()> {
    let mut annotations =
        cdi::marks(claim.name(), &claim.metadata.annotations, claim.spec.data_source_ref.as_ref());
    annotations.extend(objects::identity(wanted));
    let metadata = json!({"uid": claim.metadata.uid, "annotations": annotations});
    patch(kubectl, wanted, &json!({"metadata": metadata, "spec": {"volumeName": wanted.id()}}))
}

fn finish(cluster: Cluster<'_>, wanted: &Wanted, until: Instant) -> Result<()> {
    let mut claim = Claim::default();
    let is_bound = kubectl::wait(until, || {
        claim = places::claim_of(cluster.kubectl, wanted)?.context("something has deleted the claim")?;
        Ok(claim.status.phase == "Bound")
    })?;
    ensure!(is_bound, "Kubernetes has not bound the claim; `kubectl describe pvc` says why");
    let volume = places::volume_of(cluster.kubectl, &claim)?.unwrap_or_default();
    ensure!(volume.spec.csi.volume_handle == wanted.id(), places::name_is_taken(wanted));
    cdi::remove_second_claim(cluster.kubectl, &claim)?;
    cluster.finish(&wanted.entry)
}
