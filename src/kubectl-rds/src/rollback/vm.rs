//! Pairs the claims that a VM has now with those in a VirtualMachineSnapshot.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use types::VM_STATE_LABEL;

use super::snapshots::{self, VM_SNAPSHOTS};
use super::{Options, Plan, volume_of};
use crate::kubectl::Kubectl;
use crate::objects::{Claim, VMS, Vm, VmSnapshot, VmSnapshotContent, VmVolume, VolumeBackup};
use crate::place;
use crate::replacement::Target;

const VM_SNAPSHOT_CONTENTS: &str = "virtualmachinesnapshotcontents.snapshot.kubevirt.io";

pub(super) struct Disks<'a> {
    pub(super) vm: Vm,
    /// Of the VM's namespace.
    claims: Vec<Claim>,
    except: &'a [String],
}

impl<'a> Disks<'a> {
    pub(super) fn of(kubectl: &Kubectl, options: &Options, except: &'a [String]) -> Result<Self> {
        let (name, namespace) = (&options.name, options.namespace.as_deref());
        let vm: Vm = kubectl
            .get(&[&format!("{VMS}/{name}"), &format!("--namespace={}", namespace.unwrap_or_default())])?
            .with_context(|| format!("there is no VM {name} in {}", place(namespace)))?;
        let claims = kubectl.list(&["pvc", &format!("--namespace={}", vm.namespace())], |_| true)?;
        let disks = Self { vm, claims, except };
        let states = disks.claims.iter().filter(|claim| claim.is_state_of(name)).count();
        ensure!(
            states < 2,
            "{states} claims have the label {VM_STATE_LABEL}={name}; delete all but the current one"
        );
        for claim in except {
            ensure!(disks.names().contains(claim.as_str()), "--except: the VM {name} has no claim {claim}");
        }
        Ok(disks)
    }

    /// Also those that are hotplugged for good. KubeVirt's snapshots leave out the others.
    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.vm.volumes().iter().filter_map(VmVolume::claim).chain(self.state().map(Claim::name)).collect()
    }

    pub(super) fn state(&self) -> Option<&Claim> {
        self.claims.iter().find(|claim| claim.is_state_of(self.vm.name()))
    }

    pub(super) fn claim(&self, name: &str) -> Result<&Claim> {
        let found = self.claims.iter().find(|claim| claim.name() == name);
        found.with_context(|| {
            format!("the claim {name} does not exist; `kubectl rds undelete` may bring it back")
        })
    }

    pub(super) fn is_excepted(&self, claim: &str) -> bool {
        self.except.iter().any(|one| one == claim)
    }

    pub(super) fn back_to(&self, kubectl: &Kubectl, snapshot: &str) -> Result<Plan> {
        let content = self.content(kubectl, snapshot)?;
        let mut plan = Plan { namespace: self.vm.namespace().to_owned(), ..Plan::default() };
        for name in self.names() {
            if self.is_excepted(name) {
                plan.notes.push(format!("{name} stays as it is: --except names it"));
                continue;
            }
            let target = self.target(kubectl, name, &content);
            match target.with_context(|| {
                format!("{name} cannot go back; to leave it as it is, add --except {name}")
            })? {
                Some(target) => plan.targets.push(target),
                None => plan.notes.push(format!("{name} stays as it is: it was added after the snapshot")),
            }
        }
        let then = content.spec.source.virtual_machine.volumes().iter().filter_map(VmVolume::claim);
        for name in then.filter(|name| !self.names().contains(name)) {
            plan.notes.push(format!("{name} stays as it is: the VM no longer has it"));
        }
        ensure!(
            self.state().is_some() || state_in(&content).is_none(),
            "the snapshot has a TPM or EFI state, and the VM has no claim for it; start the VM once, or undelete that claim"
        );
        ensure!(!plan.targets.is_empty(), "the snapshot {snapshot} has none of these claims");
        Ok(plan)
    }

    fn content(&self, kubectl: &Kubectl, name: &str) -> Result<VmSnapshotContent> {
        let in_namespace = format!("--namespace={}", self.vm.namespace());
        let snapshot: VmSnapshot =
            kubectl.get(&[&format!("{VM_SNAPSHOTS}/{name}"), &in_namespace])?.with_context(|| {
                format!("there is no VirtualMachineSnapshot {name}; without --to, the command lists them")
            })?;
        let source = &snapshot.spec.source.name;
        ensure!(source == self.vm.name(), "the snapshot {name} is of the VM {source}");
        ensure!(!snapshot.is_being_deleted(), "the snapshot {name} is being deleted");
        ensure!(
            snapshot.status.ready_to_use,
            "the snapshot {name} is not ready; `kubectl describe vmsnapshot` says why"
        );
        let content = &snapshot.status.virtual_machine_snapshot_content_name;
        kubectl
            .get(&[&format!("{VM_SNAPSHOT_CONTENTS}/{content}"), &in_namespace])?
            .with_context(|| format!("the snapshot {name} has lost its VirtualMachineSnapshotContent"))
    }

    /// `None` if the VM did not have the disk then.
    fn target(&self, kubectl: &Kubectl, name: &str, content: &VmSnapshotContent) -> Result<Option<Target>> {
        let is_state = self.state().is_some_and(|state| state.name() == name);
        let backup =
            if is_state { self.backup_of_state(content)? } else { self.backup_of_disk(name, content)? };
        let Some(backup) = backup else { return Ok(None) };
        let (claim, taken_of) = (self.claim(name)?, backup.persistent_volume_claim.name());
        let volume = volume_of(kubectl, claim)?;
        let source = snapshots::source(kubectl, claim, &backup.volume_snapshot_name, taken_of)?;
        Ok(Some(Target { claim: name.to_owned(), volume, source }))
    }

    fn backup_of_state<'c>(&self, content: &'c VmSnapshotContent) -> Result<Option<&'c VolumeBackup>> {
        let backup = state_in(content).context("the snapshot has no TPM or EFI state")?;
        // libvirt finds the TPM's state by this UUID.
        let (then, now) = (&content.spec.source.virtual_machine.firmware().uuid, &self.vm.firmware().uuid);
        ensure!(
            then.is_empty() || then == now,
            "the snapshot's TPM belongs to another firmware; set the VM's spec.template.spec.domain.firmware.uuid to {then}"
        );
        Ok(Some(backup))
    }

    fn backup_of_disk<'c>(
        &self,
        name: &str,
        content: &'c VmSnapshotContent,
    ) -> Result<Option<&'c VolumeBackup>> {
        let backup =
            content.spec.volume_backups.iter().find(|one| one.persistent_volume_claim.name() == name);
        if backup.is_some() {
            return Ok(backup);
        }
        let disk = self.vm.volumes().iter().find(|one| one.claim() == Some(name)).map(|one| &one.name);
        for then in content.spec.source.virtual_machine.volumes() {
            let Some(claim) = then.claim() else { continue };
            ensure!(claim != name, "KubeVirt has left it out of the snapshot");
            // As after a VirtualMachineRestore or a migration of the storage.
            ensure!(
                Some(&then.name) != disk,
                "at the snapshot, the disk {} had the claim {claim}",
                then.name
            );
        }
        Ok(None)
    }
}

/// KubeVirt adds it under a name that no volume of the VM has.
fn state_in(content: &VmSnapshotContent) -> Option<&VolumeBackup> {
    let volumes = content.spec.source.virtual_machine.volumes();
    content.spec.volume_backups.iter().find(|backup| volumes.iter().all(|one| one.name != backup.volume_name))
}
