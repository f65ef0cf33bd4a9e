//! The undoing of a VM's last rollback. The trash says which claims that has changed.

use anyhow::{Context, Result, ensure};
use proto::operator::v1::{ListTrashReply, TrashEntry, Volume};

use super::vm::Disks;
use super::{Plan, volume_of};
use crate::entries::{self, Kind};
use crate::kubectl::{CTL_DEADLINE, Controller, Kubectl};
use crate::replacement::{Source, Target};

pub(super) fn plan(kubectl: &Kubectl, disks: &Disks<'_>) -> Result<Plan> {
    let controller = kubectl.controller()?;
    let trash: ListTrashReply = controller.ctl_strictly(&["trash", CTL_DEADLINE])?;
    entries::require_all_pools(&trash)?;
    let newest = trash
        .entries
        .iter()
        .filter(|entry| !entry.rollback_id.is_empty() && claim_of(disks, entry).is_some())
        .max_by_key(|entry| entry.deleted_unix_ms)
        .context("the trash has nothing that a rollback of this VM has replaced; it may have expired")?;
    let mut plan = Plan { namespace: disks.vm.namespace().to_owned(), ..Plan::default() };
    plan.targets = running(kubectl, &controller, disks)?;
    if !plan.targets.is_empty() {
        return Ok(plan);
    }
    let members =
        Vec::from_iter(trash.entries.iter().filter(|entry| entry.rollback_id == newest.rollback_id));
    ensure!(
        members.len() >= newest.rollback_volumes as usize,
        "the last rollback has changed {} claims, and the trash has the data of only {}; undo single claims with `rollback pvc`",
        newest.rollback_volumes,
        members.len()
    );
    for entry in members {
        match claim_of(disks, entry) {
            Some(name) if disks.is_excepted(name) => {
                plan.notes.push(format!("{name} stays as it is: --except names it"))
            }
            Some(name) => plan.targets.push(target(kubectl, disks, name, entry)?),
            None => plan
                .notes
                .push(format!("the entry {} stays in the trash: the VM no longer has its claim", entry.id)),
        }
    }
    ensure!(!plan.targets.is_empty(), "--except names all claims of the last rollback");
    Ok(plan)
}

/// The VM's present claim for the data of an entry.
fn claim_of<'a>(disks: &'a Disks<'_>, entry: &TrashEntry) -> Option<&'a str> {
    let names = entry.names.as_ref().filter(|names| names.namespace == disks.vm.namespace())?;
    if entries::state_of(entry) == Some(disks.vm.name()) {
        return disks.state().map(|state| state.name());
    }
    disks.names().get(names.claim.as_str()).copied()
}

fn target(kubectl: &Kubectl, disks: &Disks<'_>, name: &str, entry: &TrashEntry) -> Result<Target> {
    let leave = || format!("{name} cannot go back; to leave it as it is, add --except {name}");
    entries::require_data(entry).with_context(leave)?;
    ensure!(Kind::of(entry) == Kind::Replaced, "the rollback of {name} is not complete; repeat it first");
    let volume = volume_of(kubectl, disks.claim(name)?).with_context(leave)?;
    let source = if volume == entry.former_id { Source::Undo } else { Source::Related(entry.id.clone()) };
    Ok(Target { claim: name.to_owned(), volume, source })
}

/// The targets of an interrupted undoing, which has used up some of its entries, and made others.
fn running(kubectl: &Kubectl, controller: &Controller<'_>, disks: &Disks<'_>) -> Result<Vec<Target>> {
    let mut targets = Vec::new();
    for name in disks.names() {
        // Such a claim is in no rollback.
        let Ok(volume) = disks.claim(name).and_then(|claim| volume_of(kubectl, claim)) else { continue };
        let found: Volume = controller.ctl_strictly(&["volume", CTL_DEADLINE, "--", &volume])?;
        let Some(source) = found.rolling_back_to else { continue };
        let entry = source
            .strip_prefix("entry ")
            .with_context(|| format!("the rollback of {name} is not complete; repeat it first"))?;
        targets.push(Target { claim: name.to_owned(), volume, source: Source::Related(entry.to_owned()) });
    }
    Ok(targets)
}
