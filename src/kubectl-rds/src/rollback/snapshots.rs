//! Lists the snapshots of a claim or a VM, and finds the data of a VolumeSnapshot.

use anyhow::{Context, Result, ensure};
use types::SCHEDULE_LABEL;

use crate::DRIVER;
use crate::kubectl::Kubectl;
use crate::objects::{
    Claim, Object, SNAPSHOT_CONTENTS, SnapshotContent, VOLUME_SNAPSHOTS, Vm, VmSnapshot, VolumeSnapshot,
};
use crate::replacement::Source;

pub(super) const VM_SNAPSHOTS: &str = "virtualmachinesnapshots.snapshot.kubevirt.io";

/// `taken_of` is the name that the claim had then. Its volume may be a new one: after a migration, or if it was created again.
pub(super) fn source(kubectl: &Kubectl, claim: &Claim, name: &str, taken_of: &str) -> Result<Source> {
    let namespace = claim.namespace();
    let snapshot: VolumeSnapshot = kubectl
        .get(&[&format!("{VOLUME_SNAPSHOTS}/{name}"), &format!("--namespace={namespace}")])?
        .with_context(|| format!("there is no VolumeSnapshot {name} in namespace {namespace}"))?;
    ensure!(
        ["", taken_of].contains(&snapshot.claim()),
        "the VolumeSnapshot {name} is of the claim {}, not of {taken_of}; restore it to a new claim instead",
        snapshot.claim()
    );
    ensure!(!snapshot.is_being_deleted(), "the VolumeSnapshot {name} is being deleted");
    ensure!(
        snapshot.status.ready_to_use,
        "the VolumeSnapshot {name} is not ready; `kubectl describe` says why"
    );
    let content = &snapshot.status.bound_volume_snapshot_content_name;
    let content: SnapshotContent =
        kubectl.get(&[&format!("{SNAPSHOT_CONTENTS}/{content}")])?.unwrap_or_default();
    ensure!(
        content.spec.volume_snapshot_ref.uid == snapshot.metadata.uid && content.spec.driver == DRIVER,
        "the VolumeSnapshot {name} has no VolumeSnapshotContent of {DRIVER}"
    );
    let mode = content.spec.source_volume_mode.as_str();
    ensure!(
        mode.is_empty() || (mode == "Block") == claim.is_block(),
        "the VolumeSnapshot {name} is of a claim with volumeMode {mode}, which {} does not have",
        claim.name()
    );
    let handle = content.status.snapshot_handle;
    Ok(if snapshot.claim().is_empty() { Source::Own(handle) } else { Source::Related(handle) })
}

pub(super) fn of_claim(kubectl: &Kubectl, claim: &Claim) -> Result<String> {
    let in_namespace = format!("--namespace={}", claim.namespace());
    let found = kubectl
        .list(&[VOLUME_SNAPSHOTS, &in_namespace], |one: &VolumeSnapshot| one.claim() == claim.name())?;
    let rows = found.iter().map(|one| row(one, &one.status.creation_time, one.status.ready_to_use));
    Ok(table(rows.collect(), &format!("The claim {} has no VolumeSnapshot", claim.name())))
}

pub(super) fn of_vm(kubectl: &Kubectl, vm: &Vm) -> Result<String> {
    let in_namespace = format!("--namespace={}", vm.namespace());
    let found =
        kubectl.list(&[VM_SNAPSHOTS, &in_namespace], |one: &VmSnapshot| one.spec.source.name == vm.name())?;
    let rows = found.iter().map(|one| row(one, &one.status.creation_time, one.status.ready_to_use));
    Ok(table(rows.collect(), &format!("The VM {} has no VirtualMachineSnapshot", vm.name())))
}

fn row<'a, Spec, Status>(snapshot: &'a Object<Spec, Status>, taken: &'a str, is_ready: bool) -> [&'a str; 3] {
    let taken = if is_ready && !snapshot.is_being_deleted() { taken } else { "not ready" };
    [taken, snapshot.name(), snapshot.label(SCHEDULE_LABEL).unwrap_or("-")]
}

/// Oldest first.
fn table(mut rows: Vec<[&str; 3]>, if_empty: &str) -> String {
    if rows.is_empty() {
        return format!("{if_empty}. `kubectl rds trash` lists the deleted ones.\n");
    }
    rows.sort_unstable();
    rows.insert(0, ["TAKEN", "SNAPSHOT", "SCHEDULE"]);
    let width = rows.iter().map(|[_, name, _]| name.len()).max().unwrap_or_default();
    let lines = rows.iter().map(|[taken, name, schedule]| format!("{name:width$}  {taken:20}  {schedule}\n"));
    String::from_iter(lines) + "Choose one with --to SNAPSHOT.\n"
}
