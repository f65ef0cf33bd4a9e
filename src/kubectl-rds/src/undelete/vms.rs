//! What a VM needs besides its disks: one claim with its TPM and EFI state, and its firmware's UUID and serial number.
//!
//! libvirt finds the TPM's state by that UUID, and cloud-init repeats the first boot if it changes. KubeVirt gives each new VM
//! random ones.

use anyhow::{Result, ensure};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use types::VmIdentity;

use super::choice::Wanted;
use super::objects;
use super::places::{self, Place, Step};
use crate::kubectl::{Kubectl, OF_DRIVER};
use crate::objects::{Claim, REPLACED_STATE, REPLACED_UUID, VMIS, VMS, Vm, Vmi, WebhookConfiguration};
use crate::time;

/// A GitOps tool may create a VM again before the volumes of the deleted one have reached the trash.
const DELETION_LAG: SignedDuration = SignedDuration::from_mins(5);
const WEBHOOK: &str = "identity.vm.rds.csi.srvlab.io";

pub(super) struct Identity {
    namespace: String,
    former: VmIdentity,
    /// The UUID of the VM that has the name now.
    present_uuid: Option<String>,
    /// Whether the controllers' webhook would give the firmware to a new VM.
    has_webhook: bool,
    /// Whether the VM's present state goes into the trash.
    replaces_state: bool,
}

fn vm_named(kubectl: &Kubectl, namespace: &str, name: &str) -> Result<Option<Vm>> {
    kubectl.get_custom(&[&format!("{VMS}/{name}"), &format!("--namespace={namespace}")])
}

fn present_state(kubectl: &Kubectl, namespace: &str, vm: &str) -> Result<Option<Claim>> {
    Ok(kubectl
        .list(&["pvc", &format!("--namespace={namespace}")], |claim: &Claim| claim.is_state_of(vm))?
        .pop())
}

/// KubeVirt takes any claim with the label. So if the VM has one, a deleted state either goes into it, or stays in the trash.
pub(super) fn without_second_states(
    kubectl: &Kubectl,
    mut all: Vec<Wanted>,
    notes: &mut Vec<String>,
) -> Result<Vec<Wanted>> {
    // From the end, so that a removal moves no entry that is still to come.
    for index in (0..all.len()).rev() {
        let wanted = &all[index];
        let Some(vm) = wanted.state_of() else { continue };
        let Some(present) = present_state(kubectl, &wanted.namespace, vm)? else { continue };
        let is_begun = wanted.entry.left_ms.is_none();
        if is_begun || wanted.is_chosen_by_id || was_created_again(kubectl, wanted, vm, &all)? {
            all[index].name = present.metadata.name;
            continue;
        }
        notes.push(format!(
            "{wanted}: the VM {vm} has a later TPM and EFI state. To replace that: kubectl rds undelete {} --replace",
            wanted.id()
        ));
        all.remove(index);
    }
    Ok(all)
}

/// Otherwise the VM has only gone on with another claim after a migration.
fn was_created_again(kubectl: &Kubectl, state: &Wanted, name: &str, all: &[Wanted]) -> Result<bool> {
    let Some(vm) = vm_named(kubectl, &state.namespace, name)? else { return Ok(false) };
    if state.identity().is_some_and(|former| former.firmware_uuid.as_ref() != Some(&vm.firmware().uuid)) {
        return Ok(true);
    }
    // Its manifest may set the UUID, or an interrupted run has.
    let created: Timestamp = vm.metadata.creation_timestamp.parse().unwrap_or_default();
    if time(state.entry.deleted_unix_ms).duration_since(created) > DELETION_LAG {
        return Ok(false);
    }
    let is_disk = |one: &&Wanted| {
        one.namespace == state.namespace && one.vm() == Some(name) && one.state_of().is_none()
    };
    for disk in all.iter().filter(is_disk) {
        if places::claim_of(kubectl, disk)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Those that a VM is to get, now or when it is created. Fails if one cannot get it.
pub(super) fn identities(kubectl: &Kubectl, steps: &[Step], may_replace: bool) -> Result<Vec<Identity>> {
    let mut found: Vec<Identity> = Vec::new();
    // The states come first, and decide.
    for Step { wanted, place, .. } in steps {
        let (namespace, Some(former)) = (&wanted.namespace, wanted.identity()) else { continue };
        let name = &former.name;
        if found.iter().any(|one| one.namespace == *namespace && one.former.name == *name) {
            continue;
        }
        let vm = vm_named(kubectl, namespace, name)?;
        if let Some(vm) = &vm
            && !may_get_identity(kubectl, vm, wanted)?
        {
            continue;
        }
        let identity = Identity {
            namespace: namespace.clone(),
            former: former.clone(),
            replaces_state: wanted.state_of().is_some() && *place == Place::Bound,
            has_webhook: vm.is_none() && has_webhook(kubectl, namespace),
            present_uuid: vm.map(|vm| vm.firmware().uuid.clone()),
        };
        ensure!(
            may_replace || !identity.needs_change(),
            "the VM {namespace}/{name} was created again, with another firmware UUID; add --replace to give it the old one, \
             or add --to-name or --to-namespace"
        );
        if identity.present_uuid.is_some() {
            identity.refuse_other_instance(kubectl)?;
        }
        found.push(identity);
    }
    Ok(found)
}

/// Not if it is another VM of that name, or keeps a TPM that depends on its present UUID.
fn may_get_identity(kubectl: &Kubectl, vm: &Vm, wanted: &Wanted) -> Result<bool> {
    if wanted.state_of().is_some() {
        return Ok(true);
    }
    let has_disk = vm.volumes().iter().any(|volume| volume.claim() == Some(&wanted.name));
    Ok(has_disk && present_state(kubectl, &wanted.namespace, vm.name())?.is_none())
}

/// Ties the VM's replaced UUID to the entry with the replaced state, so that the undoing of a later rollback is not refused.
pub(super) fn note_replaced_state(kubectl: &Kubectl, state: &Wanted, entry: &str) -> Result<()> {
    let (namespace, Some(name)) = (&state.namespace, state.state_of()) else { return Ok(()) };
    let vm = vm_named(kubectl, namespace, name)?.unwrap_or_default();
    if vm.annotation(REPLACED_UUID).is_none() || vm.annotation(REPLACED_STATE).is_some() {
        return Ok(());
    }
    let change = json!({"metadata": {"annotations": {REPLACED_STATE: entry}}});
    kubectl.patch(&[&format!("{VMS}/{name}"), &format!("--namespace={namespace}")], &change)
}

/// It only decides a remark, so a user who may not list webhooks gets the careful one.
fn has_webhook(kubectl: &Kubectl, namespace: &str) -> bool {
    let found = kubectl.list::<WebhookConfiguration>(&["mutatingwebhookconfigurations", OF_DRIVER], |_| true);
    found.unwrap_or_default().iter().flat_map(|one| &one.webhooks).any(|webhook| {
        let mut excluded = webhook.namespace_selector.match_expressions.iter().flat_map(|term| &term.values);
        webhook.name == WEBHOOK && !excluded.any(|name| name == namespace)
    })
}

impl Identity {
    fn needs_change(&self) -> bool {
        self.present_uuid.is_some() && self.present_uuid != self.former.firmware_uuid
    }

    /// An instance keeps the UUID with which it was started, even while it only waits for its claims.
    fn refuse_other_instance(&self, kubectl: &Kubectl) -> Result<()> {
        let (namespace, name) = (&self.namespace, &self.former.name);
        let vmi: Option<Vmi> =
            kubectl.get_custom(&[&format!("{VMIS}/{name}"), &format!("--namespace={namespace}")])?;
        ensure!(
            vmi.is_none_or(|vmi| Some(vmi.spec.domain.firmware.uuid) == self.former.firmware_uuid),
            "the VM {namespace}/{name} is started, with another firmware UUID; stop it, and repeat the command. Pause a GitOps \
             tool that would start it again"
        );
        Ok(())
    }

    pub(super) fn restore(&self, kubectl: &Kubectl) -> Result<()> {
        if !self.needs_change() {
            return Ok(());
        }
        let VmIdentity { name, firmware_uuid, firmware_serial } = &self.former;
        let firmware = objects::without_nulls(json!({"uuid": firmware_uuid, "serial": firmware_serial}));
        let mut change = json!({"spec": {"template": {"spec": {"domain": {"firmware": firmware}}}}});
        if self.replaces_state {
            change["metadata"] =
                json!({"annotations": {REPLACED_UUID: self.present_uuid, REPLACED_STATE: null}});
        }
        kubectl.patch(&[&format!("{VMS}/{name}"), &format!("--namespace={}", self.namespace)], &change)?;
        self.refuse_other_instance(kubectl)
    }

    pub(super) fn report(&self, gets: &str) -> String {
        let vm = format!("VM {}/{}", self.namespace, self.former.name);
        let mut firmware =
            format!("the firmware UUID {}", self.former.firmware_uuid.as_deref().unwrap_or_default());
        if let Some(serial) = &self.former.firmware_serial {
            firmware += &format!(" and serial {serial}");
        }
        match &self.present_uuid {
            None if self.has_webhook => {
                format!("{vm} had {firmware}, and gets that when it is created again")
            }
            None => format!(
                "{vm} had {firmware}; set that in its manifest, as no webhook does: docs/trash.md#vms"
            ),
            Some(present) if self.needs_change() => format!("{vm} {gets} {firmware}, in place of {present}"),
            Some(_) => format!("{vm} still has {firmware}"),
        }
    }
}
