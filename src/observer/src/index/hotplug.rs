//! Collects the facts on which the hotplug guard and the mutation decide.
//!
//! The pod itself comes from the admission request, the rest from the watches. A broken watch makes only its
//! own part unknown. So does an unread object. Searches in a namespace skip such objects, because an unknown
//! result would switch the guard off for all VMs there.

use std::collections::{BTreeMap, BTreeSet};

use types::NodeId;

use super::Index;
use super::table::in_namespace;
use crate::facts::hotplug::{AttachmentPod, Claim, Facts, HoldTimes, OwnerPod, Request, Vmi};
use crate::facts::{
    Answer, ClaimRef, HotplugFact, MigrationPhase, PodFact, PodOwner, UnknownReason, VmiFact, VmiPhase,
};

impl Index {
    /// The facts for the decision on `request`, which deletes `deleted`.
    pub(crate) fn hotplug_facts(
        &self,
        deleted: &HotplugFact,
        request: Request,
        annotated_hold: Option<HoldTimes>,
        remembered_hold: Option<HoldTimes>,
    ) -> Facts {
        let pod = deleted.pod.clone();
        let launcher = self.launcher(deleted);
        let vmi = launcher.clone().and_then(|launcher| self.vmi_of(launcher));
        Facts {
            request,
            annotated_hold,
            remembered_hold,
            namespace_terminating: Answer::of(
                self.namespaces
                    .get(&pod.namespace, "")
                    .map(|found| found.map(|namespace| namespace.terminating)),
            ),
            owner: Answer::of(launcher.clone().map(|launcher| {
                launcher.map(|launcher| OwnerPod {
                    terminating: launcher.terminating,
                    phase: launcher.phase,
                    vmi_uid: launcher.vmi_uid.clone(),
                })
            })),
            migration_targets: Answer::of(vmi.clone().and_then(|vmi| self.migration_targets(vmi))),
            other_pods: Answer::of(self.other_attachment_pods(deleted, launcher)),
            vmi: Answer::of(vmi.map(|vmi| vmi.map(vmi_of_fact))),
            node: match &pod.node {
                Some(node) => self.node(node),
                None => Answer::Unknown(UnknownReason::Unclear("the pod has no node".to_owned())),
            },
            claims: self.hotplug_claims(&pod.namespace, pod.volumes.values()),
            pod,
        }
    }

    /// The claims with these names.
    pub(crate) fn hotplug_claims<'a>(
        &self,
        namespace: &str,
        names: impl Iterator<Item = &'a String>,
    ) -> BTreeMap<String, Answer<Claim>> {
        let wanted: BTreeSet<&String> = names.collect();
        let volumes = match self.claims.current().and_then(|_| self.volumes.current()) {
            Ok(volumes) => volumes,
            Err(why) => {
                return wanted.into_iter().map(|name| (name.clone(), Answer::Unknown(why.clone()))).collect();
            }
        };
        // Volumes are not indexed by claim, so one pass over them serves all claims.
        let is_wanted =
            |claim: &ClaimRef| claim.namespace == namespace && wanted.iter().any(|name| **name == claim.name);
        let ours: BTreeMap<&String, _> = volumes
            .values()
            .filter_map(|volume| Some((volume.claim.as_ref().filter(|claim| is_wanted(claim))?, volume)))
            .map(|(claim, volume)| (&claim.name, (claim, volume)))
            .collect();
        let of = |name: &String| {
            let claim = match self.claims.get(namespace, name) {
                Ok(Some(claim)) => claim,
                Ok(None) => return Answer::Absent,
                Err(why) => return Answer::Unknown(why),
            };
            // A claim that was created again under the same name belongs to another volume.
            let volume = ours.get(name).filter(|(of, _)| of.uid.as_ref().is_none_or(|uid| *uid == claim.uid));
            Answer::Known(Claim {
                uid: claim.uid.clone(),
                bound: claim.bound,
                ours: volume.is_some(),
                block: volume.is_some_and(|(_, volume)| volume.block),
            })
        };
        wanted.into_iter().map(|name| (name.clone(), of(name))).collect()
    }

    /// KubeVirt's namespace, if it is known and is not `expected`.
    pub(crate) fn unexpected_kubevirt_namespace(&self, expected: &str) -> Option<String> {
        let found = self.settings.current().ok()?;
        let is_expected = found.values().any(|settings| settings.namespace == expected);
        found.values().map(|settings| settings.namespace.clone()).next().filter(|_| !is_expected)
    }

    pub(crate) fn attachment_pods(&self) -> Result<impl Iterator<Item = &HotplugFact>, UnknownReason> {
        Ok(self.pods.current()?.values().filter_map(|pod| pod.hotplug.as_deref()))
    }

    /// The attachment pod with the namespace, name and UID of `wanted`.
    pub(crate) fn attachment_pod(&self, wanted: &AttachmentPod) -> Answer<HotplugFact> {
        Answer::of(self.pods.get(&wanted.namespace, &wanted.name).map(|pod| {
            let found = pod?.hotplug.as_deref();
            found.filter(|found| found.pod.uid == wanted.uid).cloned()
        }))
    }

    /// The virt-launcher pod that owns the attachment pod.
    fn launcher(&self, attachment: &HotplugFact) -> Result<Option<&PodFact>, UnknownReason> {
        self.pods.current()?;
        let Some((name, uid)) = &attachment.owner else { return Ok(None) };
        let found = self.pods.get(&attachment.pod.namespace, name)?;
        Ok(found.filter(|pod| pod.uid == *uid))
    }

    fn vmi_of(&self, launcher: Option<&PodFact>) -> Result<Option<&VmiFact>, UnknownReason> {
        let Some(PodFact { namespace, owner: PodOwner::Vm(name), .. }) = launcher else { return Ok(None) };
        match self.vmis.get(namespace, name) {
            Ok(vmi) => Ok(vmi),
            // Without KubeVirt there are no virtual machines.
            Err(UnknownReason::NotInstalled(_)) => Ok(None),
            Err(why) => Err(why),
        }
    }

    /// The target nodes of the VMI's unfinished migrations. Before the hand-off the VMI does not have the
    /// target; the migration object or the node of the target's virt-launcher pod does.
    fn migration_targets(&self, vmi: Option<&VmiFact>) -> Result<Option<BTreeSet<NodeId>>, UnknownReason> {
        let Some(vmi) = vmi else { return Ok(None) };
        let unfinished: Vec<_> = in_namespace(self.vmims.current()?, &vmi.namespace)
            .filter(|vmim| vmim.vmi == vmi.name && vmim.phase == MigrationPhase::Unfinished)
            .collect();
        if unfinished.is_empty() {
            return Ok(None);
        }
        let state = vmi.migration.as_ref();
        let state = state.filter(|state| unfinished.iter().any(|vmim| vmim.uid == state.uid));
        let mut targets: BTreeSet<_> = unfinished.iter().filter_map(|vmim| vmim.target.clone()).collect();
        targets.extend(state.and_then(|state| state.target.clone()));
        let target_pods = in_namespace(self.pods.current()?, &vmi.namespace).filter(|pod| {
            let of = pod.migration.as_ref();
            of.is_some_and(|uid| unfinished.iter().any(|vmim| vmim.uid == *uid))
        });
        targets.extend(target_pods.filter_map(|pod| pod.node.clone()));
        Ok(Some(targets))
    }

    /// The other attachment pods that the VMI's virt-launcher pods own.
    fn other_attachment_pods(
        &self,
        deleted: &HotplugFact,
        launcher: Result<Option<&PodFact>, UnknownReason>,
    ) -> Result<Option<Vec<AttachmentPod>>, UnknownReason> {
        let owner = launcher?.map(|launcher| &launcher.owner);
        let Some(PodOwner::Vm(vm)) = owner else { return Ok(None) };
        // One pass over the namespace's pods: the VMI's launchers are complete only at its end.
        let (mut launchers, mut others) = (BTreeSet::new(), Vec::new());
        for pod in in_namespace(self.pods.current()?, &deleted.pod.namespace) {
            match (&pod.hotplug, &pod.owner) {
                (Some(hotplug), _) if pod.uid != deleted.pod.uid => others.push(hotplug),
                (Some(_), _) => {}
                (None, PodOwner::Vm(of)) if of == vm => {
                    launchers.insert(&pod.uid);
                }
                (None, PodOwner::Vm(_) | PodOwner::Launcher(_) | PodOwner::None) => {}
            }
        }
        others.retain(|other| other.owner.as_ref().is_some_and(|(_, uid)| launchers.contains(uid)));
        let found: Vec<_> = others.into_iter().map(|hotplug| hotplug.pod.clone()).collect();
        Ok((!found.is_empty()).then_some(found))
    }
}

fn vmi_of_fact(fact: &VmiFact) -> Vmi {
    Vmi {
        name: fact.name.clone(),
        uid: fact.uid.clone(),
        finished: fact.phase == VmiPhase::Final,
        deleting: fact.deleting,
        node: fact.node.clone(),
        spec_volumes: fact.spec_volumes.clone(),
        volume_status: fact.volume_status.clone(),
    }
}
