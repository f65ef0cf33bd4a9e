//! What has the name of a deleted claim now, and so how the data gets there. A *successor* is a claim that was created again.

use anyhow::{Context, Result, bail, ensure};
use proto::operator::v1::Volume;
use text::units;

use super::choice::Wanted;
use super::{Cluster, Options, cdi, claims, swap};
use crate::kubectl::{CTL_DEADLINE, Kubectl};
use crate::objects::{Claim, PersistentVolume};
use crate::{DRIVER, appliance_or_default, quantity, replacement, time};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The name is free, or an earlier run has given its claim this volume.
    Own,
    /// A successor without a volume, which gets this one.
    Pending,
    /// A successor whose volume gets the data.
    Bound,
    /// A successor whose volume cannot get the data, as it is smaller or in another pool. It gets this volume instead.
    Unfit,
}

pub(super) struct Step {
    pub(super) wanted: Wanted,
    pub(super) place: Place,
    /// The claim of that name before the command.
    pub(super) claim: Option<Claim>,
    /// The ID of its volume; empty without one.
    pub(super) volume: String,
}

impl Step {
    pub(super) fn report(&self, what: &str) -> String {
        let Self { wanted, .. } = self;
        let (size, deleted) = (units::size(wanted.entry.size_bytes), time(wanted.entry.deleted_unix_ms));
        let volume = if self.place == Place::Bound { &self.volume } else { wanted.id() };
        let remark = match self.place {
            Place::Own if wanted.details.is_partial => {
                "; some labels or annotations were too large to keep".to_owned()
            }
            Place::Own => String::new(),
            Place::Pending => "; into the pending claim".to_owned(),
            Place::Bound => "; into the present claim, whose data is kept in the trash".to_owned(),
            Place::Unfit => {
                format!("; into the present claim, whose data is kept as the claim {}", swap::keeper(wanted))
            }
        };
        format!(
            "{wanted} {what}: {size}, class {:?}, deleted {deleted}, volume {volume}{remark}",
            wanted.class
        )
    }
}

/// Fails if a claim cannot get its data.
pub(super) fn find(cluster: Cluster<'_>, all: Vec<Wanted>, options: &Options) -> Result<Vec<Step>> {
    let steps = all.into_iter().map(|wanted| step(cluster, wanted, options)).collect::<Result<Vec<_>>>()?;
    for group in claims::replaced_together(&steps) {
        let replacement = claims::replacement(cluster, &steps, &group);
        replacement::refuse_users(&replacement.users(&replacement.plan()?)?)?;
    }
    Ok(steps)
}

pub(super) fn claim_of(kubectl: &Kubectl, wanted: &Wanted) -> Result<Option<Claim>> {
    kubectl.get(&[&format!("pvc/{}", wanted.name), &format!("--namespace={}", wanted.namespace)])
}

pub(super) fn volume_of(kubectl: &Kubectl, claim: &Claim) -> Result<Option<PersistentVolume>> {
    match claim.spec.volume_name.as_str() {
        "" => Ok(None),
        name => kubectl.get(&[&format!("pv/{name}")]),
    }
}

pub(super) fn name_is_taken(wanted: &Wanted) -> String {
    format!(
        "a claim {wanted} exists; add --replace to put the deleted data into it, or add --to-name or --to-namespace. The \
         deleted one is the entry {}",
        wanted.id()
    )
}

fn step(cluster: Cluster<'_>, mut wanted: Wanted, options: &Options) -> Result<Step> {
    let found = claim_of(cluster.kubectl, &wanted)?;
    refuse_former_volume(cluster.kubectl, &wanted)?;
    refuse_other_claim(cluster.kubectl, &wanted, found.as_ref())?;
    let is_swapping = wanted.entry.left_ms.is_none() && swap::begun(cluster.kubectl, &wanted)?.is_some();
    let Some(claim) = found else {
        return Ok(Step { wanted, place: Place::Own, claim: None, volume: String::new() });
    };
    ensure!(
        !claim.is_being_deleted(),
        "a claim {wanted} is still being deleted; wait for that, or add --to-name"
    );
    let volume = volume_of(cluster.kubectl, &claim)?;
    let id = volume.as_ref().map(|volume| volume.spec.csi.volume_handle.clone()).unwrap_or_default();
    // An earlier run has given the claim this volume. On RouterOS, where the ID is not new, a restore of Kubernetes may have.
    let place = if claim.spec.volume_name == wanted.id() || id == wanted.id() {
        ensure!(
            !wanted.keeps_id() || claim.is_block() == (wanted.volume_mode == "Block"),
            "a claim {wanted} names the volume, but lacks its volumeMode {}; delete that claim",
            wanted.volume_mode
        );
        Place::Own
    } else if is_swapping && !claim.spec.volume_name.is_empty() {
        Place::Unfit
    } else {
        ensure!(options.replace, name_is_taken(&wanted));
        of_successor(cluster, &wanted, &claim, volume.as_ref())
            .with_context(|| format!("the claim {wanted}"))?
    };
    wanted.class.clone_from(&claim.spec.storage_class_name);
    Ok(Step { wanted, place, claim: Some(claim), volume: id })
}

fn of_successor(
    cluster: Cluster<'_>,
    wanted: &Wanted,
    claim: &Claim,
    volume: Option<&PersistentVolume>,
) -> Result<Place> {
    let (mode, size) = (&wanted.volume_mode, wanted.entry.size_bytes);
    ensure!(
        claim.is_block() == (mode == "Block"),
        "it lacks the volumeMode {mode} of the deleted one; add --to-name"
    );
    ensure!(
        !cdi::writes_to(claim),
        "CDI is still filling it; wait for that, or pause what creates it, delete its DataVolume, and repeat the command"
    );
    if claim.spec.volume_name.is_empty() {
        let request = &claim.spec.resources.requests.storage;
        ensure!(
            quantity::bytes(request).is_some_and(|bytes| bytes <= size),
            "it requests {request}, and the deleted volume has {}; wait until it is bound, or create it with that size",
            units::size(size)
        );
        return Ok(Place::Pending);
    }
    let Some(volume) = volume.filter(|volume| volume.is_of_driver() && volume.is_bound_to(claim)) else {
        bail!("it is not bound to a volume of {DRIVER}; delete it, or add --to-name")
    };
    let handle = &volume.spec.csi.volume_handle;
    let present: Volume = cluster.controller.ctl_strictly(&["volume", CTL_DEADLINE, "--", handle])?;
    let is_in_trash = wanted.entry.left_ms.is_some();
    // RouterOS cannot replace a volume's data.
    if is_in_trash
        && !wanted.keeps_id()
        && appliance_or_default(&present.appliance) == wanted.appliance()
        && present.size_bytes >= size
    {
        return Ok(Place::Bound);
    }
    replacement::refuse_users(&replacement::users(cluster.kubectl, &wanted.namespace, &[&wanted.name])?)?;
    Ok(Place::Unfit)
}

/// The provisioner would delete the volume again, as long as its former PersistentVolume exists.
fn refuse_former_volume(kubectl: &Kubectl, wanted: &Wanted) -> Result<()> {
    if !wanted.keeps_id() {
        return Ok(());
    }
    let is_leaving = |one: &PersistentVolume| {
        let is_released =
            one.is_being_deleted() || ["Released", "Failed"].contains(&one.status.phase.as_str());
        is_released && one.is_of_driver() && one.spec.csi.volume_handle == wanted.id()
    };
    match kubectl.list(&["persistentvolumes"], is_leaving)?.first() {
        Some(former) => bail!(
            "the PersistentVolume {} of {wanted} is still being deleted; wait until it is gone",
            former.name()
        ),
        None => Ok(()),
    }
}

/// Fails if an earlier run has given the volume to another claim.
fn refuse_other_claim(kubectl: &Kubectl, wanted: &Wanted, claim: Option<&Claim>) -> Result<()> {
    let Some(volume) = kubectl.get::<PersistentVolume>(&[&format!("pv/{}", wanted.id())])? else {
        return Ok(());
    };
    let (namespace, name) = volume.claim();
    ensure!(
        claim.is_some_and(|claim| volume.is_bound_to(claim)),
        "an earlier run has given {} to the claim {namespace}/{name}; repeat the command with those names. If that claim \
         is gone, delete the PersistentVolume first",
        wanted.id()
    );
    Ok(())
}
