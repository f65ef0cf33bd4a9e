//! Which pods of a dead node are recovered, and why the others are not. No IO.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use state_machine::{NodeId, PodRef, VolumeId, Workload};

use super::Choice;
use super::api::{items, text};
use crate::facts::Key;
use crate::objects::pod::HOTPLUG_DISK;

/// A label or an annotation. On a pod, `true` says that its controller replaces it. Any other value opts out.
pub(super) const SWITCH: &str = "rds.csi.srvlab.io/recovery";
pub(super) const VMI: &str = "VirtualMachineInstance";
pub(super) const VM: &str = "VirtualMachine";
/// The controllers that replace a pod on another node. A Job may have used up its retries.
const REPLACING: [&str; 3] = ["StatefulSet", "ReplicaSet", "ReplicationController"];
/// The kinds of volumes through which a pod changes nothing that outlives it.
const HARMLESS: [&str; 6] = ["emptyDir", "configMap", "secret", "projected", "downwardAPI", "image"];

/// This driver's volumes, by the namespace and the name of their claims.
pub(super) type Volumes = BTreeMap<Key, VolumeId>;

/// A pod, with the objects that decide about it. One that does not exist is `Null`.
#[derive(Debug, Clone, Default)]
pub(super) struct PodFacts {
    pub(super) pod: Value,
    pub(super) namespace: Value,
    /// Only of a virt-launcher, like the following ones.
    pub(super) vmi: Value,
    pub(super) vm: Value,
    /// Of the VMI's last migration. Only [`Self::possible_successor`] needs it.
    pub(super) target_pod: Value,
}

pub(super) fn controller_of(object: &Value) -> &Value {
    let owners = items(&object["metadata"]["ownerReferences"]);
    owners.iter().find(|owner| owner["controller"] == true).unwrap_or(&Value::Null)
}

/// The node's pods that may have volumes of this driver. Those that share one are a group, and so is a VM's pod with its hotplug pods.
pub(super) fn groups<'a>(node: &NodeId, pods: &'a [Value], volumes: &Volumes) -> Vec<Vec<&'a Value>> {
    let mut groups: Vec<(BTreeSet<&str>, Vec<&Value>)> = Vec::new();
    for pod in pods.iter().filter(|pod| pod["spec"]["nodeName"] == node.as_str() && !has_ended(pod)) {
        let family = text(launcher_uid(pod).unwrap_or(&pod["metadata"]["uid"]));
        let ties = BTreeSet::from_iter(own_volumes(pod, volumes).map(VolumeId::as_str).chain([family]));
        let mut group = (ties.clone(), vec![pod]);
        for (more_ties, more_pods) in groups.extract_if(.., |(others, _)| !others.is_disjoint(&ties)) {
            group.0.extend(more_ties);
            group.1.extend(more_pods);
        }
        groups.push(group);
    }
    let groups = groups.into_iter().map(|(_, pods)| pods);
    // Only its VMI knows all hotplugged disks of a VM.
    let matters = |pod: &&Value| is_launcher(pod) || own_volumes(pod, volumes).next().is_some();
    groups.filter(|pods| pods.iter().any(matters)).collect()
}

/// A cut ends the I/O of a whole group, so one pod's obstacle holds for all.
pub(super) fn choose(group: &[PodFacts], volumes: &Volumes) -> Choice {
    let mut choice = Choice { workload: Workload::default(), obstacle: None };
    for facts in group {
        let [namespace, name, uid] =
            ["namespace", "name", "uid"].map(|field| text(&facts.pod["metadata"][field]).to_owned());
        let obstacle =
            facts.opt_out().or_else(|| facts.foreign_volume(volumes)).or_else(|| facts.no_replacement());
        choice.obstacle = choice.obstacle.or(obstacle.map(|why| format!("pod {name} {why}")));
        choice.workload.pods.insert(PodRef { namespace, name, uid });
        choice.workload.volumes.extend(own_volumes(&facts.pod, volumes).cloned());
        for claim in facts.hotplugged_claims() {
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
pub(super) fn choose_without_pod(volume: &VolumeId, claim: &Key, namespace: Value) -> Choice {
    let opt_out = PodFacts { namespace, ..PodFacts::default() }.opt_out();
    Choice {
        workload: Workload { volumes: [volume.clone()].into(), ..Workload::default() },
        obstacle: opt_out.map(|why| format!("claim {}/{} {why}", claim.0, claim.1)),
    }
}

impl PodFacts {
    /// A guest keeps such a disk also when its hotplug pod is gone. The status still has one that is being removed.
    fn hotplugged_claims(&self) -> impl Iterator<Item = Key> {
        let wanted = items(&self.vmi["spec"]["volumes"])
            .iter()
            .flat_map(|volume| {
                [(&volume["persistentVolumeClaim"], "claimName"), (&volume["dataVolume"], "name")]
            })
            .filter(|(source, _)| source["hotpluggable"] == true)
            .map(|(source, field)| &source[field]);
        let present = items(&self.vmi["status"]["volumeStatus"])
            .iter()
            .filter(|status| status["hotplugVolume"].is_object())
            .map(|status| &status["persistentVolumeClaimInfo"]["claimName"]);
        let namespace = text(&self.pod["metadata"]["namespace"]);
        wanted.chain(present).filter_map(|claim| Some((namespace.to_owned(), claim.as_str()?.to_owned())))
    }

    fn opt_out(&self) -> Option<String> {
        let objects =
            [("pod", &self.pod), ("namespace", &self.namespace), ("VMI", &self.vmi), ("VM", &self.vm)];
        let (kind, _) =
            objects.into_iter().find(|(_, object)| switches(object).any(|value| value != "true"))?;
        Some(format!("has opted out, with {SWITCH} on the {kind}"))
    }

    fn foreign_volume(&self, volumes: &Volumes) -> Option<String> {
        let is_foreign = |volume: &&Value| {
            HARMLESS.iter().all(|kind| volume[kind].is_null())
                && own_volume(&self.pod, volume, volumes).is_none()
                && !is_read_only(&self.pod, volume)
        };
        let volume = items(&self.pod["spec"]["volumes"]).iter().find(is_foreign)?;
        Some(format!("may write to its volume {}, which this driver cannot cut", text(&volume["name"])))
    }

    fn no_replacement(&self) -> Option<String> {
        match text(&controller_of(&self.pod)["kind"]) {
            "" => Some("has no controller that would start it again".to_owned()),
            VMI => self.obstacle_of_vm(),
            _ if launcher_uid(&self.pod).is_some() => None,
            kind if REPLACING.contains(&kind) || switches(&self.pod).any(|value| value == "true") => None,
            kind => Some(format!(
                "belongs to a {kind}, which may not start it again; if it does, label the pod {SWITCH}=true"
            )),
        }
    }

    fn obstacle_of_vm(&self) -> Option<String> {
        if self.is_elsewhere(&self.vmi["status"]["nodeName"]) {
            // The side of a migration without the guest. KubeVirt ends a VMI only if the pod on the VMI's own node goes.
            return None;
        }
        let spec = &self.vm["spec"];
        let restarts = ["Always", "RerunOnFailure"].contains(&text(&spec["runStrategy"]))
            || spec["running"] == true
            || controller_of(&self.vmi)["kind"] == "VirtualMachineInstanceReplicaSet";
        (!restarts).then(|| "has no VirtualMachine with the runStrategy Always or RerunOnFailure".to_owned())
    }

    /// The node that may have taken over the guest before KubeVirt has noticed. Deleting this pod would end the guest there.
    pub(super) fn possible_successor(&self) -> Option<&str> {
        let migration = &self.vmi["status"]["migrationState"];
        // Only the source reports that a begun migration has failed.
        let is_target_gone =
            has_ended(&self.target_pod) || self.target_pod.is_null() && migration["targetPod"].is_string();
        let is_open = !self.is_elsewhere(&self.vmi["status"]["nodeName"])
            && self.is_elsewhere(&migration["targetNode"])
            && migration["failed"] != true
            && !is_target_gone;
        is_open.then(|| text(&migration["targetNode"]))
    }

    /// Whether this is the name of another node than the pod's.
    fn is_elsewhere(&self, node: &Value) -> bool {
        !["", text(&self.pod["spec"]["nodeName"])].contains(&text(node))
    }
}

fn is_launcher(pod: &Value) -> bool {
    controller_of(pod)["kind"] == VMI
}

fn has_ended(pod: &Value) -> bool {
    ["Succeeded", "Failed"].contains(&text(&pod["status"]["phase"]))
}

/// `None` unless this is a hotplug pod.
fn launcher_uid(pod: &Value) -> Option<&Value> {
    let owner = controller_of(pod);
    (pod["metadata"]["labels"]["kubevirt.io"] == HOTPLUG_DISK && owner["kind"] == "Pod")
        .then(|| &owner["uid"])
}

fn switches(object: &Value) -> impl Iterator<Item = &str> {
    ["labels", "annotations"].into_iter().filter_map(|map| object["metadata"][map][SWITCH].as_str())
}

fn own_volumes<'a>(pod: &Value, volumes: &'a Volumes) -> impl Iterator<Item = &'a VolumeId> {
    items(&pod["spec"]["volumes"]).iter().filter_map(|volume| own_volume(pod, volume, volumes))
}

fn own_volume<'a>(pod: &Value, volume: &Value, volumes: &'a Volumes) -> Option<&'a VolumeId> {
    let claim = if volume["ephemeral"].is_null() {
        volume["persistentVolumeClaim"]["claimName"].as_str()?.to_owned()
    } else {
        format!("{}-{}", text(&pod["metadata"]["name"]), text(&volume["name"]))
    };
    volumes.get(&(text(&pod["metadata"]["namespace"]).to_owned(), claim))
}

/// A volume that no container names counts as writable: KubeVirt reaches those of hotplug pods through the host.
fn is_read_only(pod: &Value, volume: &Value) -> bool {
    let containers = ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|kind| items(&pod["spec"][kind]));
    let uses = containers
        .flat_map(|container| ["volumeMounts", "volumeDevices"].map(|kind| items(&container[kind])));
    let uses = Vec::from_iter(uses.flatten().filter(|one| one["name"] == volume["name"]));
    volume.as_object().into_iter().flatten().any(|(_, source)| source["readOnly"] == true)
        || !uses.is_empty() && uses.iter().all(|one| one["readOnly"] == true)
}
