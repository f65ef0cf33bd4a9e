//! What the trash keeps of a volume's claim and VM. Old facts are good enough for that.
//!
//! Both are gone when the volume is deleted. So there are three sources, the freshest first: the objects, this replica's memory
//! of their deletion, and the note on the PersistentVolume.

use std::collections::BTreeMap;

use types::{TrashDetails, VM_STATE_LABEL, VmIdentity, VolumeDescription, VolumeId, VolumeParameters};

use super::Index;
use crate::facts::{
    Answer, ClaimFact, ClaimUse, DetailsJson, Key, Note, PodOwner, UnknownReason, VmiPhase, VolumeFact,
};

/// What `undelete` needs of a claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimDetails {
    /// [`TrashDetails`], in less than 20 KiB.
    pub json: String,
    /// The last VM that used the claim, as `NAMESPACE/NAME`.
    pub vm: Option<String>,
    /// See [`TrashDetails::is_superseded`].
    pub is_superseded: bool,
}

/// What was known of a claim when its deletion began, or when its VM was deleted.
#[derive(Debug, Clone, Default)]
pub(super) struct Remembered {
    vm: Option<User>,
    is_superseded: bool,
    details: Option<DetailsJson>,
}

/// A VM that names a claim.
#[derive(Debug, Clone)]
struct User {
    identity: VmIdentity,
    /// The claim's data belongs to this identity. A VM that has not run may be a successor, whose predecessor's claims are
    /// about to be collected as garbage.
    is_confirmed: bool,
}

impl User {
    fn confirmed(identity: VmIdentity) -> Self {
        Self { identity, is_confirmed: true }
    }

    fn or_older(self, older: Self) -> Self {
        let is_same_name = self.identity.name == older.identity.name;
        let is_uncertain = !self.is_confirmed || self.identity.firmware_uuid.is_none();
        if is_same_name && is_uncertain && older.identity.firmware_uuid.is_some() { older } else { self }
    }
}

/// The name of the VM that uses a claim now, by the claim's namespace and name.
type Users<'a> = BTreeMap<(&'a str, &'a str), &'a str>;

impl Index {
    /// Absent: nothing is known about the volume's claim.
    pub fn claim_details(&self, volume: &VolumeId) -> Answer<ClaimDetails> {
        Answer::of(self.find_claim_details(volume))
    }

    fn find_claim_details(&self, volume: &VolumeId) -> Result<Option<ClaimDetails>, UnknownReason> {
        let Some(claim) = self.find_claim(volume)? else { return Ok(None) };
        self.claims.has_started()?;
        let users = self.vms_by_claim(Some(&claim.namespace), Some(&claim.name));
        let note = self.volumes.last_in(Some(volume.as_str())).find_map(|fact| self.note_for(fact, &users));
        let Some(Note { used: ClaimUse { uid, vm, is_superseded }, details }) = note else { return Ok(None) };
        // The watch may not show the claim's deletion yet.
        let present =
            self.claims.last_of(&claim.namespace, &claim.name).filter(|it| it.uid == uid && !it.terminating);
        let is_superseded =
            is_superseded || present.zip(vm.as_ref()).is_some_and(|(it, vm)| self.has_newer_state(it, vm));
        let of_claim = details.and_then(|details| details.parse());
        let of_claim = of_claim.unwrap_or(TrashDetails { is_partial: true, ..TrashDetails::default() });
        let name = vm.as_ref().map(|vm| format!("{}/{}", claim.namespace, vm.name));
        let json = serde_json::to_string(&TrashDetails { vm, is_superseded, ..of_claim }).ok();
        Ok(json.map(|json| ClaimDetails { json, vm: name, is_superseded }))
    }

    /// Up to `limit` PersistentVolumes whose notes are missing or outdated, by name, with the right notes.
    pub(crate) fn notes_to_write(&self, limit: usize) -> Vec<(String, Note)> {
        if self.volumes.current().is_err() || self.claims.current().is_err() {
            return Vec::new();
        }
        let users = self.vms_by_claim(None, None);
        let outdated = |volume: &VolumeFact| {
            let note = self.note_for(volume, &users)?;
            let is_outdated = volume.note.as_ref().is_none_or(|written| note.differs_from(written));
            is_outdated.then(|| (volume.name.clone(), note))
        };
        self.volumes.last_in(None).filter_map(outdated).take(limit).collect()
    }

    /// The volume's description for its pool. Absent: no PersistentVolume names a claim for it. It reads no other volume's objects,
    /// so the VM is that of the note.
    pub fn description(&self, volume: &VolumeId, parameters: &VolumeParameters) -> Answer<VolumeDescription> {
        Answer::of(self.find_description(volume, parameters))
    }

    fn find_description(
        &self,
        volume: &VolumeId,
        parameters: &VolumeParameters,
    ) -> Result<Option<VolumeDescription>, UnknownReason> {
        self.volumes.current()?;
        let is_bound = self.existing_claim(volume)?.is_some();
        let mut facts = self.volumes.last_in(Some(volume.as_str()));
        let (Some(fact), Some(claim)) =
            (facts.find(|fact| fact.claim.is_some()), self.former_claim(volume).known())
        else {
            return Ok(None);
        };
        let note = self.note_for(fact, &Users::new());
        let details = note.as_ref().and_then(|note| note.details.as_ref()?.parse());
        let details = details.unwrap_or(TrashDetails { is_partial: true, ..TrashDetails::default() });
        let ClaimUse { vm, is_superseded, .. } = note.map(|note| note.used).unwrap_or_default();
        let present = self.claims.last_of(&claim.namespace, &claim.name).filter(|_| is_bound);
        let is_superseded =
            is_superseded || present.zip(vm.as_ref()).is_some_and(|(it, vm)| self.has_newer_state(it, vm));
        Ok(Some(VolumeDescription {
            parameters: parameters.clone(),
            is_bound,
            claim,
            is_retained: fact.is_retained,
            details: TrashDetails { vm, is_superseded, ..details },
        }))
    }

    /// The identity that the VM had before its claims were undeleted. `disks` are the claims that it names.
    pub(crate) fn former_identity(&self, namespace: &str, vm: &str, disks: &[String]) -> Option<VmIdentity> {
        let is_its =
            |claim: &&ClaimFact| claim.state_of.as_deref() == Some(vm) || disks.contains(&claim.name);
        let claims = self.claims.last_in(Some(namespace)).filter(|claim| !claim.terminating).filter(is_its);
        let formers =
            claims.filter_map(|claim| Some((claim.former_vm.as_deref()?, claim.state_of.is_none())));
        // If the claims differ, that with the TPM's state decides.
        let (former, _) =
            formers.filter(|(former, _)| former.name == vm).min_by_key(|(_, is_disk)| *is_disk)?;
        Some(former.clone())
    }

    fn note_for(&self, volume: &VolumeFact, users: &Users<'_>) -> Option<Note> {
        let bound = volume.claim.as_ref()?;
        let uid = bound.uid.as_ref()?;
        let claim = self.claims.last_of(&bound.namespace, &bound.name).filter(|claim| claim.uid == *uid);
        let remembered = self.remembered.get(uid);
        let written = volume.note.as_ref().filter(|note| note.used.uid == *uid);
        if claim.is_none() && remembered.is_none() {
            return written.cloned();
        }
        let vms = [
            claim.and_then(|claim| self.present_vm(claim, users)),
            remembered.and_then(|it| it.vm.clone()),
            written.and_then(|it| it.used.vm.clone()).map(User::confirmed),
            claim.and_then(|claim| claim.former_vm.as_deref().cloned()).map(User::confirmed),
        ];
        let details = [
            claim.and_then(|claim| claim.details.as_ref()),
            remembered.and_then(|it| it.details.as_ref()),
            written.and_then(|it| it.details.as_ref()),
        ];
        let mut details = details.into_iter().flatten().next().cloned();
        if written.is_none() {
            // They have to replace those of the volume's previous claim.
            details = details.or_else(DetailsJson::unknown);
        }
        let is_superseded =
            remembered.is_some_and(|it| it.is_superseded) || written.is_some_and(|it| it.used.is_superseded);
        Some(Note {
            used: ClaimUse {
                uid: uid.clone(),
                vm: vms.into_iter().flatten().reduce(User::or_older).map(|vm| vm.identity),
                is_superseded,
            },
            details,
        })
    }

    /// For the claims of one namespace or all, and with one name or any. Of several VMs, the first by name counts.
    fn vms_by_claim<'a>(&'a self, namespace: Option<&'a str>, only: Option<&str>) -> Users<'a> {
        let vms = self.vms.last_in(namespace).map(|vm| (&vm.namespace, &vm.identity.name, &vm.claims));
        let vmis = self.vmis.last_in(namespace).map(|vmi| (&vmi.namespace, &vmi.name, &vmi.claims));
        // Only the target's pod names the new claim for the VM's state during a migration.
        let pods = self.pods.last_in(namespace).filter_map(|pod| match &pod.owner {
            PodOwner::Vm(vm) if !pod.phase.has_ended() => Some((&pod.namespace, vm, &pod.claims)),
            PodOwner::Vm(_) | PodOwner::None | PodOwner::Launcher(_) => None,
        });
        let mut users = Users::new();
        for (namespace, vm, claims) in vms.chain(vmis).chain(pods) {
            for claim in claims.iter().filter(|claim| only.is_none_or(|only| only == *claim)) {
                users.entry((namespace, claim)).or_insert(vm);
            }
        }
        users
    }

    fn present_vm(&self, claim: &ClaimFact, users: &Users<'_>) -> Option<User> {
        // The VM that names a claim which is being deleted may be a successor, with another identity.
        if claim.terminating {
            return None;
        }
        let user = users.get(&(claim.namespace.as_str(), claim.name.as_str())).copied();
        let name = claim.state_of.as_deref().or(user)?;
        let vmi = self.vmis.last_of(&claim.namespace, name);
        let defined = self.vms.last_of(&claim.namespace, name).map(|vm| &vm.identity);
        // Before KubeVirt 1.6, only the VMI has a UUID.
        let mut identities = vmi.map(|vmi| &vmi.identity).into_iter().chain(defined);
        let identity = identities.find(|identity| identity.firmware_uuid.is_some()).cloned();
        let identity =
            identity.unwrap_or_else(|| VmIdentity { name: name.to_owned(), ..VmIdentity::default() });
        let has_run = vmi.is_some_and(|vmi| vmi.phase != VmiPhase::Starting);
        Some(User { is_confirmed: has_run || claim.former_vm.as_deref() == Some(&identity), identity })
    }

    /// Before a VM or a VMI leaves the index.
    pub(crate) fn remember_vm(&mut self, (namespace, name): &Key) {
        let of_vm = self.vms.last_of(namespace, name).into_iter().flat_map(|vm| &vm.claims);
        let of_vmi = self.vmis.last_of(namespace, name).into_iter().flat_map(|vmi| &vmi.claims);
        let states =
            self.claims.last_in(Some(namespace)).filter(|claim| claim.state_of.as_ref() == Some(name));
        let claims = Vec::from_iter(of_vm.chain(of_vmi).chain(states.map(|claim| &claim.name)).cloned());
        self.remember_vms_of(namespace, &claims);
    }

    /// Before a pod leaves the index.
    pub(crate) fn remember_vm_of_pod(&mut self, (namespace, name): &Key) {
        let Some(pod) = self.pods.last_of(namespace, name) else { return };
        if matches!(pod.owner, PodOwner::Vm(_)) {
            self.remember_vms_of(namespace, &pod.claims.clone());
        }
    }

    fn remember_vms_of(&mut self, namespace: &str, claims: &[String]) {
        for name in claims {
            if let Some((uid, remembered)) = self.with_present_vm(namespace, name) {
                self.remembered.insert(uid, remembered);
            }
        }
    }

    /// Before a claim's deletion begins, and before the claim leaves the index.
    pub(crate) fn remember_claim(&mut self, namespace: &str, name: &str) {
        let Some((uid, mut remembered)) = self.with_present_vm(namespace, name) else { return };
        let Some(claim) = self.claims.last_of(namespace, name) else { return };
        if !claim.terminating {
            remembered.is_superseded =
                remembered.vm.as_ref().is_some_and(|vm| self.has_newer_state(claim, &vm.identity));
        }
        remembered.details.clone_from(&claim.details);
        self.remembered.insert(uid, remembered);
    }

    /// The claim's UID, and its memory with the VM that uses it now. `None` for the claim of another driver.
    fn with_present_vm(&self, namespace: &str, name: &str) -> Option<(String, Remembered)> {
        let claim = self.claims.last_of(namespace, name).filter(|claim| claim.details.is_some())?;
        let mut remembered = self.remembered.get(&claim.uid).cloned().unwrap_or_default();
        let present = self.present_vm(claim, &self.vms_by_claim(Some(namespace), Some(name)));
        remembered.vm = [present, remembered.vm].into_iter().flatten().reduce(User::or_older);
        Some((claim.uid.clone(), remembered))
    }

    /// After a migration, KubeVirt labels the target's claim and then deletes the source's. The target of a failed one has no label.
    fn has_newer_state(&self, claim: &ClaimFact, vm: &VmIdentity) -> bool {
        let is_labelled = claim.state_of.is_some();
        if !is_labelled && !claim.name.starts_with(VM_STATE_LABEL) {
            return false;
        }
        let mut others = self.claims.last_in(Some(&claim.namespace)).filter(|other| other.uid != claim.uid);
        others.any(|other| {
            let is_state = !other.terminating && other.state_of.as_ref() == Some(&vm.name);
            is_state && (!is_labelled || other.created >= claim.created)
        })
    }
}
