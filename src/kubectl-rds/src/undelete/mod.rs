//! `kubectl rds undelete`. The controllers bring the volume back, and the user's own rights make its objects.
//!
//! An entry stays listed until its claim is bound, and each step finds what an earlier run has made. So the command can be repeated.

mod arrivals;
mod choice;
mod objects;

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use jiff::Timestamp;
use proto::operator::v1::UndeleteReply;
use serde_json::json;

use crate::DRIVER;
use crate::kubectl::{Controller, Kubectl};
use crate::objects::{Claim, Object, PersistentVolume, StorageClass};
use choice::Wanted;

/// Below the time for which kubectl is awaited.
const CTL_DEADLINE: &str = "--deadline=25";
/// Kubernetes looks at a pending claim every 15 s.
const BINDING_TIMEOUT: Duration = Duration::from_secs(120);
const BINDING_POLL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Claims or VMs as NAMESPACE/NAME, or entries by their IDs
    #[arg(value_name = "NAME", required_unless_present = "all")]
    names: Vec<String>,
    /// The namespace that the claims were in
    #[arg(short, long)]
    namespace: Option<String>,
    /// All deleted claims of that namespace
    #[arg(long, requires = "namespace", conflicts_with = "names")]
    all: bool,
    /// Only what was deleted at this time or later, as in 2026-12-31T09:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Timestamp>,
    /// Only what was deleted before this time
    #[arg(long, value_name = "TIME")]
    before: Option<Timestamp>,
    /// Another name for the one claim
    #[arg(long, value_name = "NAME")]
    to_name: Option<String>,
    /// Another namespace for the claims
    #[arg(long, value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    /// Create a namespace that is missing
    #[arg(long)]
    create_namespace: bool,
    /// Another StorageClass; the volumes keep their parameters
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// For an entry whose claim is unknown: a Block claim gets ReadWriteMany, a Filesystem claim ReadWriteOnce
    #[arg(long, value_name = "MODE", value_parser = ["Block", "Filesystem"])]
    volume_mode: Option<String>,
    /// Check the names, namespaces and classes, and show what would come back
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let controller = kubectl.controller()?;
    let late = arrivals::await_them(kubectl, options)?;
    let all = choice::choose(&controller.ctl_strictly(&["trash", CTL_DEADLINE])?, options)?;
    choice::refuse_namesakes(&all, &late, options)?;
    let missing_namespaces = check(kubectl, &all, options).context("nothing was changed")?;
    if options.dry_run {
        return all.iter().try_for_each(|wanted| report(wanted, "would come back"));
    }
    for name in missing_namespaces {
        kubectl
            .create(&[json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})], &[])?;
    }
    // One that fails must not leave the others to expire.
    let begun = Vec::from_iter(all.iter().map(|wanted| bring_back(kubectl, &controller, wanted)));
    let (mut failures, until) = (Vec::new(), Instant::now() + BINDING_TIMEOUT);
    for (wanted, begun) in all.iter().zip(begun) {
        match begun.and_then(|()| finish(kubectl, &controller, wanted, until)) {
            Ok(()) => report(wanted, "is back")?,
            Err(error) => failures.push(format!("{wanted}: {error:#}")),
        }
    }
    if options.all {
        failures.extend(
            late.iter().map(|claim| format!("{claim}: not yet in the trash; `kubectl describe pv` says why")),
        );
    }
    ensure!(
        failures.is_empty(),
        "these claims are not back; remove the cause, and repeat the command for them\n{}",
        failures.join("\n")
    );
    Ok(())
}

fn report(wanted: &Wanted, what: &str) -> Result<()> {
    let size = text::units::size(wanted.entry.size_bytes);
    crate::print(&text::printable(&format!(
        "{wanted} {what}: {size}, class {:?}, deleted {:.0}, volume {}\n",
        wanted.class,
        choice::deleted_at(&wanted.entry),
        wanted.id()
    )))
}

/// Returns the namespaces that are to be created.
fn check<'a>(kubectl: &Kubectl, all: &'a [Wanted], options: &Options) -> Result<BTreeSet<&'a str>> {
    let mut missing = BTreeSet::new();
    for name in BTreeSet::from_iter(all.iter().map(|wanted| wanted.namespace.as_str())) {
        let found: Option<Object> = kubectl.get(&[&format!("namespace/{name}")])?;
        ensure!(
            !found.as_ref().is_some_and(Object::is_being_deleted),
            "namespace {name} is still being deleted; wait for that, or add --to-namespace"
        );
        ensure!(
            found.is_some() || options.create_namespace,
            "namespace {name} does not exist; add --create-namespace, or --to-namespace"
        );
        missing.extend(found.is_none().then_some(name));
    }
    for name in BTreeSet::from_iter(all.iter().map(|wanted| &wanted.class).filter(|name| !name.is_empty())) {
        ensure!(
            class(kubectl, name)?.provisioner == DRIVER,
            "there is no StorageClass {name} of this driver; create it again, or name another one with --class"
        );
    }
    for wanted in all {
        let claim = own_claim(kubectl, wanted)?;
        has_own_volume(kubectl, wanted, claim.as_ref())?;
    }
    Ok(missing)
}

/// Empty if there is no such class.
fn class(kubectl: &Kubectl, name: &str) -> Result<StorageClass> {
    if name.is_empty() {
        return Ok(StorageClass::default());
    }
    Ok(kubectl.get(&[&format!("storageclass/{name}")])?.unwrap_or_default())
}

/// `None` if the name is free. Only an earlier run can have made a claim for this volume, whose ID no tenant knew before.
fn own_claim(kubectl: &Kubectl, wanted: &Wanted) -> Result<Option<Claim>> {
    let claim: Option<Claim> =
        kubectl.get(&[&format!("pvc/{}", wanted.name), &format!("--namespace={}", wanted.namespace)])?;
    ensure!(
        claim.as_ref().is_none_or(|claim| claim.spec.volume_name == wanted.id() && !claim.is_being_deleted()),
        "a claim {wanted} exists, and is never replaced; stop what has created it again and delete it, or add --to-name or \
         --to-namespace. The deleted one is the entry {}",
        wanted.id()
    );
    Ok(claim)
}

fn has_own_volume(kubectl: &Kubectl, wanted: &Wanted, claim: Option<&Claim>) -> Result<bool> {
    let Some(volume) = kubectl.get::<PersistentVolume>(&[&format!("pv/{}", wanted.id())])? else {
        return Ok(false);
    };
    let (namespace, name) = volume.claim();
    ensure!(
        claim
            .zip(volume.spec.claim_ref.as_ref())
            .is_some_and(|(claim, bound)| claim.metadata.uid == bound.uid),
        "an earlier run has given {} to the claim {namespace}/{name}; repeat the command with those names. If that claim \
         is gone, delete the PersistentVolume first",
        wanted.id()
    );
    Ok(true)
}

/// The claim comes first, so that the PersistentVolume can name its UID: no other claim of that name can get the data.
fn bring_back(kubectl: &Kubectl, controller: &Controller<'_>, wanted: &Wanted) -> Result<()> {
    let volume: UndeleteReply =
        controller.ctl_strictly(&["undelete-volume", wanted.appliance(), wanted.id(), CTL_DEADLINE])?;
    if own_claim(kubectl, wanted)?.is_none() {
        kubectl.create(&[objects::claim(wanted, &volume)], &[])?;
    }
    let claim = own_claim(kubectl, wanted)?.context("something has deleted the new claim")?;
    if !has_own_volume(kubectl, wanted, Some(&claim))? {
        kubectl.create(
            &[objects::persistent_volume(wanted, &volume, &claim, &class(kubectl, &wanted.class)?)],
            &[],
        )?;
    }
    Ok(())
}

fn finish(kubectl: &Kubectl, controller: &Controller<'_>, wanted: &Wanted, until: Instant) -> Result<()> {
    while own_claim(kubectl, wanted)?.is_none_or(|claim| claim.status.phase != "Bound") {
        ensure!(
            Instant::now() < until,
            "Kubernetes has not bound the claim; `kubectl describe pvc` says why"
        );
        sleep(BINDING_POLL);
    }
    controller
        .ctl_json(&["undelete-volume", wanted.appliance(), wanted.id(), "--finish", CTL_DEADLINE])
        .map(drop)
}
