//! `kubectl rds undelete`. The controllers bring the volume back, and the user's own rights make its objects.
//!
//! An entry stays listed until its claim is bound, and each step finds what an earlier run has made. So the command can be repeated.

mod arrivals;
mod cdi;
mod choice;
mod claims;
pub(crate) mod described;
mod objects;
mod places;
mod snapshots;
mod swap;
mod vms;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use clap::Args;
use jiff::Timestamp;
use proto::operator::v1::{ListTrashReply, TrashEntry};
use serde_json::json;
use types::TrashDetails;

use crate::kubectl::{CTL_DEADLINE, Controller, Kubectl};
use crate::objects::{Object, StorageClass};
use crate::{DRIVER, appliance_or_default, say};
use choice::Choice;
use places::{Place, Step};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Claims, VMs or snapshots as NAMESPACE/NAME, or entries by their IDs
    #[arg(value_name = "NAME", required_unless_present = "all")]
    names: Vec<String>,
    /// The namespace that the claims were in
    #[arg(short, long)]
    namespace: Option<String>,
    /// All deleted claims and snapshots of that namespace
    #[arg(long, requires = "namespace", conflicts_with = "names")]
    all: bool,
    /// Leave snapshots in the trash
    #[arg(long)]
    without_snapshots: bool,
    /// Put the data into a claim that was created again, and give a new VM the old firmware UUID; the claim's present data is kept
    #[arg(long)]
    replace: bool,
    /// Only what was deleted at this time or later, as in 2026-12-31T09:00Z
    #[arg(long, value_name = "TIME")]
    since: Option<Timestamp>,
    /// Only what was deleted before this time
    #[arg(long, value_name = "TIME")]
    before: Option<Timestamp>,
    /// Another name for the one claim or snapshot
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
    /// Check the names, namespaces, classes and successors, and show what would come back
    #[arg(long)]
    dry_run: bool,
}

/// The cluster that one command works on.
#[derive(Clone, Copy)]
struct Cluster<'a> {
    kubectl: &'a Kubectl,
    controller: &'a Controller<'a>,
}

/// What a command will do. To find it changes nothing.
struct Plan {
    new_namespaces: BTreeSet<String>,
    steps: Vec<Step>,
    vms: Vec<vms::Identity>,
    snapshots: Vec<snapshots::Wanted>,
    /// What cannot come back.
    failures: Vec<String>,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let controller = kubectl.controller()?;
    let cluster = Cluster { kubectl, controller: &controller };
    let late = arrivals::await_them(kubectl, options)?;
    let trash = controller.ctl_strictly(&["trash", CTL_DEADLINE])?;
    let choice = choice::choose(&trash, options, |entry| cluster.details(entry))?;
    choice::refuse_namesakes(&choice.claims, &late, options)?;
    let plan = Plan::of(cluster, choice, options).context("nothing was changed")?;
    let mut failures = if options.dry_run { plan.show()? } else { plan.carry_out(cluster)? };
    if options.all && !options.dry_run {
        failures.extend(
            late.iter().map(|claim| format!("{claim}: not yet in the trash; `kubectl describe pv` says why")),
        );
    }
    ensure!(
        failures.is_empty(),
        "these are not back; where you can remove the cause, repeat the command\n{}",
        failures.join("\n")
    );
    Ok(())
}

impl Plan {
    fn of(cluster: Cluster<'_>, choice: Choice, options: &Options) -> Result<Self> {
        let Choice { claims, snapshots, mut lost, mut notes } = choice;
        let claims = vms::without_second_states(cluster.kubectl, claims, &mut notes)?;
        notes.iter().for_each(|note| eprintln!("left in the trash: {}", text::printable(note)));
        let snapshots = snapshots::plan(cluster.kubectl, snapshots, options, &mut lost);
        ensure!(
            claims.len() + snapshots.len() + lost.len() > 0,
            "nothing else has that name; an ID selects any entry"
        );
        let namespaces =
            claims.iter().map(|one| &one.namespace).chain(snapshots.iter().map(|one| &one.namespace));
        let new_namespaces = missing_namespaces(cluster.kubectl, namespaces.collect(), options)?;
        let steps = places::find(cluster, claims, options)?;
        let classes = steps.iter().filter(|step| step.place != Place::Bound).map(|step| &step.wanted.class);
        for name in BTreeSet::from_iter(classes.filter(|name| !name.is_empty())) {
            ensure!(
                cluster.class(name)?.provisioner == DRIVER,
                "there is no StorageClass {name} of this driver; create it again, or name another one with --class"
            );
        }
        for step in steps.iter().filter(|step| step.wanted.keeps_id() && step.wanted.state_of().is_some()) {
            eprintln!(
                "warning: RouterOS has not kept the firmware UUID that {} belongs to. It is the directory's name below swtpm in that \
                 claim; set it in the VM's spec.template.spec.domain.firmware.uuid before the VM starts",
                step.wanted
            );
        }
        let vms = vms::identities(cluster.kubectl, &steps, options.replace)?;
        Ok(Self { new_namespaces, steps, vms, snapshots, failures: lost })
    }

    /// Returns the failures.
    fn show(self) -> Result<Vec<String>> {
        self.steps.iter().try_for_each(|step| say(&step.report("would come back")))?;
        self.snapshots.iter().try_for_each(|snapshot| say(&snapshot.report("would come back")))?;
        self.vms.iter().try_for_each(|vm| say(&vm.report("would get")))?;
        Ok(self.failures)
    }

    /// Returns the failures. One must not leave the other entries to expire.
    fn carry_out(mut self, cluster: Cluster<'_>) -> Result<Vec<String>> {
        for name in &self.new_namespaces {
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            cluster.kubectl.create(&[namespace], &[])?;
        }
        // Before a VM has its disks, and starts.
        for vm in &self.vms {
            vm.restore(cluster.kubectl)?;
            say(&vm.report("has got"))?;
        }
        for (step, outcome) in self.steps.iter().zip(claims::bring_back(cluster, &self.steps)) {
            match outcome {
                Ok(remark) => say(&(step.report("is back") + &remark))?,
                Err(error) => self.failures.push(format!("{}: {error:#}", step.wanted)),
            }
        }
        for snapshot in &self.snapshots {
            match snapshot.bring_back(cluster) {
                Ok(()) => say(&snapshot.report("is back"))?,
                Err(error) => self.failures.push(format!("{snapshot}: {error:#}")),
            }
        }
        Ok(self.failures)
    }
}

fn missing_namespaces(
    kubectl: &Kubectl,
    names: BTreeSet<&String>,
    options: &Options,
) -> Result<BTreeSet<String>> {
    let mut missing = BTreeSet::new();
    for name in names {
        let found: Option<Object> = kubectl.get(&[&format!("namespace/{name}")])?;
        ensure!(
            !found.as_ref().is_some_and(Object::is_being_deleted),
            "namespace {name} is still being deleted; wait for that, or add --to-namespace"
        );
        ensure!(
            found.is_some() || options.create_namespace,
            "namespace {name} does not exist; add --create-namespace, or --to-namespace"
        );
        missing.extend(found.is_none().then(|| name.clone()));
    }
    Ok(missing)
}

impl Cluster<'_> {
    /// Empty if there is no such class.
    fn class(self, name: &str) -> Result<StorageClass> {
        if name.is_empty() {
            return Ok(StorageClass::default());
        }
        Ok(self.kubectl.get(&[&format!("storageclass/{name}")])?.unwrap_or_default())
    }

    /// Empty for an entry of release 0.4.0.
    fn details(self, entry: &TrashEntry) -> Result<TrashDetails> {
        // Such a controller does not know the flag.
        if entry.kind.is_empty() {
            return Ok(TrashDetails::default());
        }
        let reply: ListTrashReply =
            self.controller.ctl_strictly(&["trash", "--details", &entry.id, CTL_DEADLINE])?;
        let found = reply.entries.iter().find(|one| one.id == entry.id);
        let found = found
            .with_context(|| format!("the entry {} is no longer listed; repeat the command", entry.id))?;
        if found.details.is_empty() {
            return Ok(TrashDetails::default());
        }
        // The data matters more than its labels.
        let document = serde_json::from_str(&found.details).unwrap_or_default();
        Ok(crate::json::parse_or_warn(&format!("the entry {}", entry.id), document))
    }

    /// The entry has its objects, and can go.
    fn finish(self, entry: &TrashEntry) -> Result<()> {
        let pool = appliance_or_default(&entry.appliance);
        self.controller.ctl_json(&["undelete-volume", pool, &entry.id, "--finish", CTL_DEADLINE]).map(drop)
    }
}
