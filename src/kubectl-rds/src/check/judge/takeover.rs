//! The rule for volumes that exist before the node plugins do, as those of the Go driver. It runs while that driver still works.

use std::collections::BTreeSet;

use super::ok;
use crate::check::facts::Facts;
use crate::check::report::Status::{Failed, Warning};
use crate::check::report::Verdict;
use crate::objects::PersistentVolume;

/// In a message.
const NAMED: usize = 5;

/// Empty if there is nothing to take over. `adopt` compares the volumes with the server.
pub(super) fn existing_volumes(facts: &Facts) -> Vec<Verdict> {
    let volumes = Vec::from_iter(facts.persistent_volumes.iter().flatten().filter(|one| one.is_of_driver()));
    let has_plugins = facts.installation.as_ref().is_some_and(|one| !one.objects.daemon_sets.is_empty());
    if volumes.is_empty() || has_plugins {
        return Vec::new();
    }
    let mut verdicts = Vec::new();
    let is_unusable = |one: &&&PersistentVolume| {
        let is_shared = one.spec.access_modes.iter().any(|mode| mode == "ReadWriteMany");
        one.spec.volume_mode != "Block"
            && (is_shared || !["", "ext4", "xfs"].contains(&one.spec.csi.fs_type.as_str()))
    };
    if let Some(names) = list(volumes.iter().filter(is_unusable).map(|one| one.name())) {
        verdicts.push(Failed.with(
            format!("these cannot be adopted, as their file system is not ext4 or XFS, or is ReadWriteMany: {names}"),
            "Copy their data to new claims first, while the earlier driver still serves them.",
        ));
    }
    let is_missing = |class: &&str| {
        !class.is_empty() && facts.settings.classes.as_ref().is_some_and(|all| !all.contains(*class))
    };
    if let Some(names) =
        list(volumes.iter().map(|one| one.spec.storage_class_name.as_str()).filter(is_missing))
    {
        verdicts.push(Warning.with(
            format!("volumes have classes that these values lack: {names}. Without its class, a claim cannot be expanded"),
            "Add the classes to the values, unless they exist apart from the earlier driver's chart.",
        ));
    }
    // Without an address, these are only the chart's defaults.
    let is_routeros =
        facts.settings.appliances.iter().all(|one| !one.is_linux && !one.management_address.is_empty());
    match facts.snapshots.as_ref().map(|all| list(all.iter().map(String::as_str))) {
        Ok(Some(names)) if is_routeros => verdicts.push(Failed.with(
            format!("Kubernetes could not delete these snapshots after the move: {names}"),
            "If they are the Go driver's, delete their VolumeSnapshots while it runs. On hardware, its snapshots were empty.",
        )),
        Err(gap) if is_routeros => verdicts.push(super::unknown(gap)),
        Ok(_) | Err(_) => {}
    }
    if verdicts.is_empty() {
        verdicts.push(ok(format!(
            "Kubernetes has nothing against the adoption of the volumes ({})",
            volumes.len()
        )));
    }
    verdicts
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names = BTreeSet::from_iter(names);
    let more = if names.len() > NAMED { format!(" and {} more", names.len() - NAMED) } else { String::new() };
    (!names.is_empty()).then(|| Vec::from_iter(names.iter().copied().take(NAMED)).join(", ") + &more)
}
