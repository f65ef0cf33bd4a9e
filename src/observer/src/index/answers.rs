//! Nodes, claims, and the pods that use a volume.

use std::collections::{BTreeMap, BTreeSet};

use types::{FormerClaim, NodeId, VolumeId};

use super::Index;
use super::table::in_namespace;
use crate::facts::{Answer, ClaimRef, Key, NodeSeen, PodFact, PodOwner, UnknownReason, VolumeFact};

/// A pod that uses a volume's claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSeen {
    pub namespace: String,
    pub name: String,
    /// `None` until the pod is scheduled.
    pub node: Option<NodeId>,
    /// It has a deletion timestamp.
    pub terminating: bool,
    /// The name of the VMI that it belongs to.
    pub vm: Option<String>,
}

/// The pods that use a volume's claim, ordered by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Users {
    /// All pods belong to one VM: its virt-launcher and hotplug pods.
    OneVm {
        /// The VMI's name.
        vm: String,
        pods: Vec<PodSeen>,
    },
    /// The pods belong to several VMs, or one of them to no VM.
    NotOneVm { pods: Vec<PodSeen> },
}

impl Users {
    /// The name of the VMI that all pods belong to.
    pub(super) fn vm(&self) -> Option<&str> {
        match self {
            Self::OneVm { vm, .. } => Some(vm),
            Self::NotOneVm { .. } => None,
        }
    }
}

impl Index {
    /// Absent: the Node object does not exist.
    pub fn node(&self, node: &NodeId) -> Answer<NodeSeen> {
        Answer::of(self.nodes.get(node.as_str(), "").map(|found| {
            found.map(|fact| NodeSeen {
                uid: fact.uid.clone(),
                out_of_service: fact.out_of_service,
                deleting: fact.deleting,
            })
        }))
    }

    /// By the last listing, which may be old.
    pub(crate) fn nodes_with_recovery_taint(&self) -> BTreeSet<NodeId> {
        let nodes = self.nodes.last_known().into_iter().flat_map(BTreeMap::values);
        nodes
            .filter(|node| node.has_recovery_taint)
            .filter_map(|node| NodeId::parse(&node.name).ok())
            .collect()
    }

    /// The driver's volumes, by the namespace and the name of their existing claims: those in these namespaces, and those in `also`.
    /// An unread claim counts as existing, so the caller has to ask [`Self::unread_claim`] too.
    pub(crate) fn volumes_by_claim(
        &self,
        namespaces: &BTreeSet<&str>,
        also: &BTreeSet<VolumeId>,
    ) -> Result<BTreeMap<Key, VolumeId>, UnknownReason> {
        self.claims.current()?;
        let bound = |volume: &VolumeFact| {
            let (id, claim) = (VolumeId::parse(&volume.handle).ok()?, volume.claim.as_ref()?);
            (namespaces.contains(claim.namespace.as_str()) || also.contains(&id)).then_some(())?;
            if let Ok(found) = self.claims.get(&claim.namespace, &claim.name) {
                found.filter(|existing| claim.uid.as_ref() == Some(&existing.uid))?;
            }
            Some(((claim.namespace.clone(), claim.name.clone()), id))
        };
        Ok(self.volumes.current()?.values().filter_map(bound).collect())
    }

    /// Why not all claims of the namespace are known.
    pub(crate) fn unread_claim(&self, namespace: &str) -> Option<UnknownReason> {
        self.claims.current_in(namespace).err()
    }

    /// Whether a PersistentVolume has this handle.
    pub fn persistent_volume(&self, volume: &VolumeId) -> Answer<()> {
        Answer::of(self.volumes.current().map(|volumes| with_handle(volumes, volume).next().map(drop)))
    }

    /// The claim that the volume is or was bound to, for events on it.
    ///
    /// The answer may come from old facts: a binding does not change while the volume exists.
    pub fn claim(&self, volume: &VolumeId) -> Answer<ClaimRef> {
        Answer::of(self.find_claim(volume))
    }

    /// The claim for which the provisioner asks, before there is a PersistentVolume. It reads all claims, and may use old facts.
    pub fn claim_of_new_volume(&self, volume: &VolumeId) -> Option<ClaimRef> {
        let uid = volume.as_str().strip_prefix("pvc-")?;
        let claim = self.claims.last_in(None).find(|claim| claim.uid == uid)?;
        Some(ClaimRef {
            namespace: claim.namespace.clone(),
            name: claim.name.clone(),
            uid: Some(claim.uid.clone()),
        })
    }

    /// The pods that use the volume's claim. Absent: none.
    pub fn users(&self, volume: &VolumeId) -> Answer<Users> {
        Answer::of(self.find_users(volume))
    }

    /// Whether a pod on `node` is known to need the volume. A pod that is being deleted does not.
    pub fn is_needed_on(&self, volume: &VolumeId, node: &NodeId) -> bool {
        match self.find_users_where(volume, |on| on == Some(node)) {
            Ok(Some(Users::OneVm { pods, .. } | Users::NotOneVm { pods })) => {
                pods.iter().any(|pod| !pod.terminating)
            }
            Ok(None) | Err(_) => false,
        }
    }

    /// The pods that decide whether `target` gets the volume while `holder` has it: those on these two nodes. A pod on
    /// another node, or on none, cannot write to the volume. All pods, if there is no holder or the two nodes have none.
    pub fn users_on(&self, volume: &VolumeId, holder: Option<&NodeId>, target: &NodeId) -> Answer<Users> {
        Answer::of(self.find_users_on(volume, holder, target))
    }

    pub(super) fn find_users_on(
        &self,
        volume: &VolumeId,
        holder: Option<&NodeId>,
        target: &NodeId,
    ) -> Result<Option<Users>, UnknownReason> {
        let is_on_either = |node: Option<&NodeId>| node == holder || node == Some(target);
        match holder.map(|_| self.find_users_where(volume, is_on_either)) {
            None | Some(Ok(None)) => self.find_users(volume),
            Some(found) => found,
        }
    }

    pub(super) fn find_claim(&self, volume: &VolumeId) -> Result<Option<ClaimRef>, UnknownReason> {
        let found = bound_claim(with_handle(self.volumes.last_known()?, volume))?;
        if found.is_none() {
            self.volumes.current()?;
        }
        Ok(found)
    }

    /// What the volume's PersistentVolume says about its claim, which may be gone.
    pub fn former_claim(&self, volume: &VolumeId) -> Answer<FormerClaim> {
        Answer::of(self.find_claim(volume).map(|claim| {
            let ClaimRef { namespace, name, .. } = claim?;
            let bound =
                with_handle(self.volumes.last_known().ok()?, volume).find(|fact| fact.claim.is_some())?;
            let VolumeFact { class, access_modes, block: is_block, mount_options, .. } = bound.clone();
            Some(FormerClaim { namespace, name, class, access_modes, is_block, mount_options })
        }))
    }

    /// The claim that the volume is bound to, if that claim still exists.
    pub(super) fn existing_claim(&self, volume: &VolumeId) -> Result<Option<ClaimRef>, UnknownReason> {
        self.claims.current()?;
        let Some(claim) = bound_claim(with_handle(self.volumes.current()?, volume))? else { return Ok(None) };
        // A claim that was deleted and created again under the same name belongs to another volume.
        let exists = self
            .claims
            .get(&claim.namespace, &claim.name)?
            .is_some_and(|fact| claim.uid.as_ref().is_none_or(|uid| *uid == fact.uid));
        Ok(exists.then_some(claim))
    }

    pub(super) fn find_users(&self, volume: &VolumeId) -> Result<Option<Users>, UnknownReason> {
        self.find_users_where(volume, |_| true)
    }

    /// The users on the nodes that `counts` accepts.
    pub(super) fn find_users_where(
        &self,
        volume: &VolumeId,
        counts: impl Fn(Option<&NodeId>) -> bool,
    ) -> Result<Option<Users>, UnknownReason> {
        self.pods.current()?;
        let Some(claim) = self.existing_claim(volume)? else { return Ok(None) };
        let all = self.pods.current_in(&claim.namespace)?;
        let mut pods = Vec::new();
        let mut vms = BTreeSet::new();
        let mut unresolved = None;
        let uses_claim = |pod: &&PodFact| !pod.phase.has_ended() && pod.claims.contains(&claim.name);
        for pod in
            in_namespace(all, &claim.namespace).filter(uses_claim).filter(|pod| counts(pod.node.as_ref()))
        {
            let vm = match &pod.owner {
                PodOwner::None => None,
                PodOwner::Vm(vm) => Some(vm.clone()),
                PodOwner::Launcher(uid) => {
                    match in_namespace(all, &claim.namespace).find(|launcher| launcher.uid == *uid) {
                        Some(PodFact { owner: PodOwner::Vm(vm), .. }) => Some(vm.clone()),
                        Some(_) | None => {
                            unresolved = Some(pod.name.clone());
                            continue;
                        }
                    }
                }
            };
            vms.insert(vm.clone());
            pods.push(PodSeen {
                namespace: pod.namespace.clone(),
                name: pod.name.clone(),
                node: pod.node.clone(),
                terminating: pod.terminating,
                vm,
            });
        }
        let mut vms = vms.into_iter();
        match (vms.next(), vms.next(), unresolved) {
            // Several users are certain, whichever VM the unresolved pod belongs to.
            (Some(_), Some(_), _) | (Some(None), None, _) => Ok(Some(Users::NotOneVm { pods })),
            (_, None, Some(pod)) => Err(UnknownReason::Unclear(format!(
                "pod {}/{pod} uses the claim, but its owner, a virt-launcher pod, does not exist",
                claim.namespace
            ))),
            (Some(Some(vm)), None, None) => Ok(Some(Users::OneVm { vm, pods })),
            (None, _, _) => Ok(None),
        }
    }
}

/// The PersistentVolumes with this handle. There is more than one only if an administrator created one by
/// hand.
fn with_handle<'a>(
    facts: &'a BTreeMap<Key, VolumeFact>,
    volume: &VolumeId,
) -> impl Iterator<Item = &'a VolumeFact> {
    let handle = volume.as_str().to_owned();
    facts
        .range((handle.clone(), String::new())..)
        .take_while(move |((of, _), _)| *of == handle)
        .map(|(_, fact)| fact)
}

fn bound_claim<'a>(volumes: impl Iterator<Item = &'a VolumeFact>) -> Result<Option<ClaimRef>, UnknownReason> {
    let mut claims: Vec<_> = volumes.filter_map(|volume| volume.claim.as_ref()).collect();
    claims.dedup();
    match claims.as_slice() {
        [] => Ok(None),
        [claim] => Ok(Some((*claim).clone())),
        [one, other, ..] => Err(UnknownReason::Unclear(format!(
            "PersistentVolumes of this volume are bound to {one} and to {other}"
        ))),
    }
}
