//! Which pods of a dead node are recovered, and why the others are not. No IO.

use std::collections::{BTreeMap, BTreeSet};

use types::{NodeId, PodRef, VolumeId, Workload};

use super::Choice;
use super::objects::{Metadata, Namespace, Pod, PodVolume, VMI, Vm, Vmi};
use crate::facts::Key;

/// A label or an annotation. On a pod, `true` says that its controller replaces it. Any other value opts out.
pub(super) const SWITCH: &str = "rds.csi.srvlab.io/recovery";
/// The controllers that replace a pod on another node. A Job may have used up its retries.
const REPLACING: [&str; 3] = ["StatefulSet", "ReplicaSet", "ReplicationController"];

/// This driver's volumes, by the namespace and the name of their claims.
pub(super) type Volumes = BTreeMap<Key, VolumeId>;

/// For each namespace with objects that are too large to read, a sentence that names one of them.
pub(super) type Unread = BTreeMap<String, String>;

/// A pod, with the objects that decide about it, as far as they exist.
#[derive(Debug, Clone, Default)]
pub(super) struct PodFacts {
    pub(super) pod: Pod,
    pub(super) namespace: Option<Namespace>,
    /// Only of a virt-launcher, like the following ones.
    pub(super) vmi: Option<Vmi>,
    pub(super) vm: Option<Vm>,
    /// Of the VMI's last migration. Only [`Self::possible_successor`] needs it.
    pub(super) target_pod: Option<Pod>,
}

/// What the pods of a group have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Tie<'a> {
    Volume(&'a VolumeId),
    /// A pod's namespace and UID. A tenant can name any UID as an owner, also one of another namespace.
    Family(&'a str, &'a str),
}

/// The node's pods that may have volumes of this driver. Those that share one are a group, and so is a VM's pod with its hotplug pods.
pub(super) fn groups<'a>(node: &NodeId, pods: &'a [Pod], volumes: &Volumes) -> Vec<Vec<&'a Pod>> {
    let mut groups: Vec<(BTreeSet<Tie<'_>>, Vec<&Pod>)> = Vec::new();
    for pod in pods.iter().filter(|pod| pod.spec.node_name == node.as_str() && !pod.has_ended()) {
        let family = Tie::Family(&pod.metadata.namespace, pod.launcher_uid().unwrap_or(&pod.metadata.uid));
        let ties = BTreeSet::from_iter(own_volumes(pod, volumes).map(Tie::Volume).chain([family]));
        let mut group = (ties.clone(), vec![pod]);
        for (more_ties, more_pods) in groups.extract_if(.., |(others, _)| !others.is_disjoint(&ties)) {
            group.0.extend(more_ties);
            group.1.extend(more_pods);
        }
        groups.push(group);
    }
    let groups = groups.into_iter().map(|(_, pods)| pods);
    // Only its VMI knows all hotplugged disks of a VM.
    let matters = |pod: &&Pod| pod.is_launcher() || own_volumes(pod, volumes).next().is_some();
    groups.filter(|pods| pods.iter().any(matters)).collect()
}

/// A cut ends the I/O of a whole group, so one pod's obstacle holds for all.
pub(super) fn choose(group: &[PodFacts], volumes: &Volumes) -> Choice {
    let mut choice = Choice { workload: Workload::default(), obstacle: None };
    for facts in group {
        let Metadata { namespace, name, uid, .. } = facts.pod.metadata.clone();
        let obstacle =
            facts.opt_out().or_else(|| facts.foreign_volume(volumes)).or_else(|| facts.no_replacement());
        choice.obstacle = choice.obstacle.or(obstacle.map(|why| format!("pod {name} {why}")));
        choice.workload.pods.insert(PodRef { namespace, name, uid });
        choice.workload.volumes.extend(own_volumes(&facts.pod, volumes).cloned());
        for claim in facts.vmi.iter().flat_map(Vmi::hotplugged_claims) {
            let claim = (facts.pod.metadata.namespace.clone(), claim.clone());
            if let Some(id) = volumes.get(&claim) {
                choice.workload.volumes.insert(id.clone());
            } else {
                choice
                    .obstacle
                    .get_or_insert(format!("its VM has the claim {}, which this driver cannot cut", claim.1));
            }
        }
    }
    choice
}

/// The `attached` volumes that none of the `choices` has, each with its claim.
pub(super) fn without_pods<'a>(
    attached: &BTreeSet<VolumeId>,
    choices: &[Choice],
    volumes: &'a Volumes,
) -> Vec<(&'a Key, &'a VolumeId)> {
    let needed = BTreeSet::from_iter(choices.iter().flat_map(|choice| &choice.workload.volumes));
    volumes.iter().filter(|(_, id)| attached.contains(id) && !needed.contains(id)).collect()
}

/// Its pod has ended or was deleted by force, and the next one would wait for the dead node's kubelet.
pub(super) fn choose_without_pod(volume: &VolumeId, claim: &Key, namespace: Option<Namespace>) -> Choice {
    let opt_out = PodFacts { namespace, ..PodFacts::default() }.opt_out();
    Choice {
        workload: Workload { volumes: [volume.clone()].into(), ..Workload::default() },
        obstacle: opt_out.map(|why| format!("claim {}/{} {why}", claim.0, claim.1)),
    }
}

/// An object that was not read may use any claim of its namespace, or opt out.
pub(super) fn leave_unread_alone(choices: &mut [Choice], unread: &Unread, volumes: &Volumes) {
    for ((namespace, _), volume) in volumes {
        let Some(why) = unread.get(namespace) else { continue };
        for choice in choices.iter_mut().filter(|choice| choice.workload.volumes.contains(volume)) {
            choice.obstacle = Some(why.clone());
        }
    }
}

impl PodFacts {
    fn opt_out(&self) -> Option<String> {
        let objects = [
            ("pod", Some(&self.pod.metadata)),
            ("namespace", self.namespace.as_ref().map(|namespace| &namespace.metadata)),
            ("VMI", self.vmi.as_ref().map(|vmi| &vmi.metadata)),
            ("VM", self.vm.as_ref().map(|vm| &vm.metadata)),
        ];
        let opts_out = |object: &Metadata| object.switches().any(|value| value != "true");
        let (kind, _) = objects.into_iter().find(|(_, object)| object.is_some_and(opts_out))?;
        Some(format!("has opted out, with {SWITCH} on the {kind}"))
    }

    fn foreign_volume(&self, volumes: &Volumes) -> Option<String> {
        let is_foreign = |volume: &&PodVolume| {
            own_volume(&self.pod, volume, volumes).is_none() && self.pod.may_leave_changes_in(volume)
        };
        let volume = self.pod.spec.volumes.iter().find(is_foreign)?;
        Some(format!("may write to its volume {}, which this driver cannot cut", volume.name))
    }

    fn no_replacement(&self) -> Option<String> {
        let is_vouched_for = self.pod.metadata.switches().any(|value| value == "true");
        match self.pod.metadata.controller().map(|owner| owner.kind.as_str()) {
            None => Some("has no controller that would start it again".to_owned()),
            Some(VMI) => self.obstacle_of_vm(),
            Some(_) if self.pod.launcher_uid().is_some() => None,
            Some(kind) if REPLACING.contains(&kind) || is_vouched_for => None,
            Some(kind) => Some(format!(
                "belongs to a {kind}, which may not start it again; if it does, label the pod {SWITCH}=true"
            )),
        }
    }

    fn obstacle_of_vm(&self) -> Option<String> {
        // The side of a migration without the guest. KubeVirt ends a VMI only if the pod on the VMI's own node goes.
        let lacks_guest = self.vmi.as_ref().is_some_and(|vmi| self.is_elsewhere(&vmi.status.node_name));
        let is_replica =
            |vmi: &Vmi| vmi.metadata.controller_of_kind("VirtualMachineInstanceReplicaSet").is_some();
        let restarts =
            self.vm.as_ref().is_some_and(Vm::restarts) || self.vmi.as_ref().is_some_and(is_replica);
        (!lacks_guest && !restarts)
            .then(|| "has no VirtualMachine with the runStrategy Always or RerunOnFailure".to_owned())
    }

    /// The node that may have taken over the guest before KubeVirt has noticed. Deleting this pod would end the guest there.
    pub(super) fn possible_successor(&self) -> Option<&str> {
        let status = &self.vmi.as_ref()?.status;
        let migration = &status.migration_state;
        // Only the source reports that a begun migration has failed.
        let is_target_gone = self.target_pod.as_ref().map_or(migration.target_pod.is_some(), Pod::has_ended);
        let is_open = !self.is_elsewhere(&status.node_name)
            && self.is_elsewhere(&migration.target_node)
            && !migration.failed
            && !is_target_gone;
        is_open.then_some(&migration.target_node)
    }

    /// Whether this is the name of another node than the pod's.
    fn is_elsewhere(&self, node: &str) -> bool {
        !node.is_empty() && node != self.pod.spec.node_name
    }
}

fn own_volumes<'a>(pod: &Pod, volumes: &'a Volumes) -> impl Iterator<Item = &'a VolumeId> {
    pod.spec.volumes.iter().filter_map(|volume| own_volume(pod, volume, volumes))
}

fn own_volume<'a>(pod: &Pod, volume: &PodVolume, volumes: &'a Volumes) -> Option<&'a VolumeId> {
    volumes.get(&(pod.metadata.namespace.clone(), pod.claim_of(volume)?))
}
