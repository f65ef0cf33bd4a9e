//! Collects the facts, and derives from them which node has which role.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context, Result};
use proto::operator::v1::{ListOrphansReply, Pair};
use proto::status::Report;
use serde::de::DeserializeOwned;

use super::Options;
use super::helm::Given;
use super::manifests::Manifests;
use super::neighbours::Neighbours;
use super::pods::{self, Pods};
use super::probe::{Answer, Probe, appliances_per_probe};
use super::settings::{Appliance, Settings, is_selected};
use crate::json::partial;
use crate::kubectl::{Kubectl, OF_DRIVER};
use crate::objects::{
    CdiStatus, Node, Object, PersistentVolume, Pod, SNAPSHOT_CONTENTS, SnapshotContent, StorageClass, Taint,
    Toleration, Unread, Vmi, VolumeAttachment,
};
use crate::{DEFAULT_APPLIANCE, DRIVER, pair};

/// A fact, or why it is unknown.
pub(super) type Known<T> = Result<T, Gap>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Gap {
    ProbeTimeout {
        seconds: u64,
    },
    /// Mostly the words of kubectl or of a kubelet.
    Other(String),
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ProbeTimeout { seconds } => write!(f, "the probe did not finish within {seconds} s"),
            Self::Other(why) => f.write_str(why),
        }
    }
}

impl From<String> for Gap {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}

impl From<&str> for Gap {
    fn from(why: &str) -> Self {
        Self::Other(why.to_owned())
    }
}

partial! {
    "camelCase";

    struct Version { git_version: String }
}

/// Values of the chart's label for components.
pub(super) const CONTROLLER: &str = "controller";
pub(super) const NODE_PLUGIN: &str = "node";

pub(super) const KUBEVIRT_CRD: &str = "kubevirts.kubevirt.io";
pub(super) const CDI_CRD: &str = "cdis.cdi.kubevirt.io";
const VMI_CRD: &str = "virtualmachineinstances.kubevirt.io";

#[derive(Debug)]
pub(super) struct Facts {
    pub(super) settings: Settings,
    pub(super) namespace: String,
    pub(super) version: Known<String>,
    pub(super) nodes: Vec<Node>,
    /// The names of the CustomResourceDefinitions.
    pub(super) crds: Known<Vec<String>>,
    pub(super) kubevirt_namespaces: Known<Vec<String>>,
    /// Those that run.
    pub(super) cdi_versions: Known<Vec<String>>,
    /// They are listed only after the installation.
    pub(super) neighbours: Known<Neighbours>,
    pub(super) persistent_volumes: Known<Vec<PersistentVolume>>,
    /// The names of the driver's VolumeSnapshotContents. They are listed only while it has no node plugins.
    pub(super) snapshots: Known<Vec<String>>,
    /// That of `raftData.storageClassName`; empty if there is no such class.
    pub(super) ledger_provisioner: Known<String>,
    /// The VirtualMachineInstances. They are listed only if there is a pair.
    pub(super) vmis: Known<Vec<Vmi>>,
    /// The level of Pod Security that refuses the node plugin.
    pub(super) refusal: Known<Option<String>>,
    pub(super) has_namespace: bool,
    pub(super) installation: Option<Installation>,
    /// The answers of the probes in the nodes' network, by node.
    pub(super) on_hosts: BTreeMap<String, Known<Answer>>,
    /// The same from the pods' network.
    pub(super) in_pods: BTreeMap<String, Known<Answer>>,
}

#[derive(Debug)]
pub(super) struct Installation {
    /// The StatefulSet, the DaemonSet, and their pods.
    pub(super) objects: Manifests,
    /// From `ctl status`.
    pub(super) status: Known<Report>,
    /// The names in its settings. The given values may add others.
    pub(super) appliances: Vec<String>,
    /// From `ctl orphans`; `None` if the leader reaches no appliance.
    pub(super) orphans: Option<ListOrphansReply>,
    /// The names of the PersistentVolumes that are attached.
    pub(super) attached: Known<BTreeSet<String>>,
    /// Why the API server does not reach the webhooks' port. `None` if they are off, or no controller is ready.
    pub(super) webhook: Option<Known<Option<String>>>,
}

/// Where nodes reach a controller.
#[derive(Debug)]
pub(super) struct Gateway {
    pub(super) pod: String,
    pub(super) address: String,
    pub(super) port: u64,
}

pub(super) fn known<T>(result: Result<T>) -> Known<T> {
    result.map_err(|error| format!("{error:#}").into())
}

/// The objects of a CustomResourceDefinition; none if it is not installed.
pub(super) fn all_of<T: DeserializeOwned + Default>(
    kubectl: &Kubectl,
    crds: &Known<Vec<String>>,
    crd: &str,
) -> Known<Vec<T>> {
    if crds.clone()?.iter().any(|name| name == crd) {
        known(kubectl.list(&[crd, "--all-namespaces"], |_| true))
    } else {
        Ok(Vec::new())
    }
}

pub(super) fn of_component<'a, Spec, Status>(
    objects: &'a [Object<Spec, Status>],
    component: &'a str,
) -> impl Iterator<Item = &'a Object<Spec, Status>> {
    objects.iter().filter(move |one| one.label("app.kubernetes.io/component") == Some(component))
}

impl Installation {
    pub(super) fn leader_reaches(&self, appliance: &str) -> bool {
        self.appliances.iter().any(|name| name == appliance)
            && self.orphans.as_ref().is_some_and(|reply| !reply.problems.contains_key(appliance))
    }

    /// Those of the controllers that are ready.
    pub(super) fn gateways(&self) -> Vec<Gateway> {
        let gateway = |pod: &Pod| {
            let port = port_of(pod, "gateway")?;
            Some(Gateway { pod: pod.name().to_owned(), address: pod.status.pod_ip.clone(), port })
        };
        of_component(&self.objects.pods, CONTROLLER)
            .filter(|pod| pod.is_ready())
            .filter_map(gateway)
            .collect()
    }

    /// From `ctl status`.
    pub(super) fn pair(&self, appliance: &str) -> Option<&Pair> {
        pair::find(&self.status.as_ref().ok()?.appliances, appliance)
    }

    /// With its settings.
    fn find(kubectl: &Kubectl, namespace: &str) -> Result<Option<(Self, Settings)>> {
        let mut objects = Manifests::read(kubectl.list_json(&[
            "statefulsets,daemonsets,pods",
            "--namespace",
            namespace,
            OF_DRIVER,
        ])?);
        let Some(controllers) = objects.stateful_sets.first() else { return Ok(None) };
        objects.config_maps.extend(kubectl.get(&[
            "configmap",
            controllers.name(),
            "--namespace",
            namespace,
        ])?);
        let settings = Settings::read(&objects)?;
        let controller = known(kubectl.controller());
        let status: Known<Report> = controller
            .as_ref()
            .map_err(Clone::clone)
            .and_then(|controller| known(controller.ctl(&["status"])));
        let has_leader = status.as_ref().is_ok_and(|status| status.reply.leader_id.is_some());
        let is_attached = |one: &VolumeAttachment| one.spec.attacher == DRIVER && one.status.attached;
        let attached = known(kubectl.list(&["volumeattachments"], is_attached))
            .map(|all| all.into_iter().map(|one| one.spec.source.persistent_volume_name).collect());
        let orphans = match &controller {
            Ok(controller) if has_leader => controller.ctl(&["orphans"]).ok(),
            Ok(_) | Err(_) => None,
        };
        let appliances = settings.appliances.iter().map(|one| one.name.clone()).collect();
        let webhook = settings.kubevirt_namespace.as_ref().and_then(|_| try_webhooks(kubectl, &objects));
        Ok(Some((Self { objects, status, appliances, orphans, attached, webhook }, settings)))
    }
}

fn port_of(pod: &Pod, name: &str) -> Option<u64> {
    let mut ports = pod.spec.containers.iter().flat_map(|container| &container.ports);
    ports.find(|port| port.name == name).map(|port| port.container_port)
}

/// Through the API server's proxy, which takes the way of a webhook's call. Any answer of a controller is a success.
fn try_webhooks(kubectl: &Kubectl, objects: &Manifests) -> Option<Known<Option<String>>> {
    let ready = of_component(&objects.pods, CONTROLLER).filter(|pod| pod.is_ready());
    let ask = |pod: &Pod| {
        let (namespace, name, port) = (pod.namespace(), pod.name(), port_of(pod, "webhook")?);
        let path = format!("--raw=/api/v1/namespaces/{namespace}/pods/https:{name}:{port}/proxy/");
        let Err(error) = kubectl.run(&["get", &path, "--request-timeout=15s"]) else { return Some(Ok(None)) };
        let error = format!("{error:#}");
        let has_any = |words: &[&str]| words.iter().any(|word| error.contains(word));
        Some(if has_any(&["(NotFound)", "(MethodNotAllowed)"]) {
            Ok(None)
        } else if has_any(&["error trying to reach", "ServiceUnavailable", "Timeout", "deadline exceeded"]) {
            Ok(Some(format!("{name}: {}", error.lines().last().unwrap_or_default())))
        } else {
            Err(error.into())
        })
    };
    ready.filter_map(ask).reduce(|first, next| if first == Ok(None) { next } else { first })
}

impl Facts {
    /// Changes nothing.
    pub(super) fn of_cluster(kubectl: &Kubectl, given: Option<&Given<'_>>) -> Result<Self> {
        let nodes: Vec<Node> = kubectl.list(&["nodes"], |_| true).context("cannot list the nodes")?;
        let namespace = kubectl.driver_namespace()?;
        let (installation, installed) =
            Installation::find(kubectl, &namespace).context("cannot read the installation")?.unzip();
        let version = kubectl
            .run(&["get", "--raw=/version"])
            .and_then(|text| Ok(serde_json::from_str::<Version>(&text)?));
        let crds = known(kubectl.run(&["get", "customresourcedefinitions", "--output=name"])).map(|text| {
            Vec::from_iter(text.lines().filter_map(|line| Some(line.split_once('/')?.1.to_owned())))
        });
        let settings = match given {
            Some(given) => given.apply_to(installed.as_ref())?,
            None => installed.map_or_else(|| Settings::read(&Manifests::default()), Ok)?,
        };
        let kubevirts = all_of::<Object>(kubectl, &crds, KUBEVIRT_CRD);
        let cdis = all_of::<Object<Unread, CdiStatus>>(kubectl, &crds, CDI_CRD);
        let vmis = if settings.has_pair() { all_of(kubectl, &crds, VMI_CRD) } else { Ok(Vec::new()) };
        let has_plugins = installation.as_ref().is_some_and(|one| !one.objects.daemon_sets.is_empty());
        let snapshots: Known<Vec<SnapshotContent>> =
            if has_plugins { Ok(Vec::new()) } else { all_of(kubectl, &crds, SNAPSHOT_CONTENTS) };
        let own_name = |one: SnapshotContent| (one.spec.driver == DRIVER).then_some(one.metadata.name);
        let ledger_class = match settings.ledger_class.as_str() {
            "" => Ok(None),
            name => known(kubectl.get::<StorageClass>(&["storageclass", "--", name])),
        };
        Ok(Self {
            settings,
            ledger_provisioner: ledger_class.map(|class| class.unwrap_or_default().provisioner),
            vmis,
            neighbours: if installation.is_some() {
                Neighbours::find(kubectl, &crds)
            } else {
                Ok(Neighbours::default())
            },
            snapshots: snapshots.map(|all| all.into_iter().filter_map(own_name).collect()),
            cdi_versions: cdis.map(|all| all.into_iter().map(|one| one.status.observed_version).collect()),
            version: known(version).map(|version| version.git_version),
            nodes,
            crds,
            kubevirt_namespaces: kubevirts
                .map(|all| all.iter().map(|one| one.namespace().to_owned()).collect()),
            persistent_volumes: known(kubectl.list(&["persistentvolumes"], |_| true)),
            refusal: Err("it was not tried".into()),
            has_namespace: kubectl.get::<Object>(&["namespace", &namespace])?.is_some(),
            namespace,
            installation,
            on_hosts: BTreeMap::new(),
            in_pods: BTreeMap::new(),
        })
    }

    pub(super) fn add_probes(&mut self, kubectl: &Kubectl, options: &Options) {
        let mut pods = known(Pods::start(kubectl, options));
        self.refusal = if self.has_namespace {
            known(pods::refusal(kubectl, &self.namespace, "default", &options.image))
        } else {
            pods.as_ref().map_err(Clone::clone).and_then(|pods| known(pods.refusal_in_new_namespace()))
        };
        let mut run = |probes: Vec<Probe>, all: &mut BTreeMap<String, Known<Answer>>| {
            let answers = match &mut pods {
                Ok(pods) => pods.run(&probes),
                Err(error) => vec![Err(error.clone()); probes.len()],
            };
            for (probe, answer) in probes.into_iter().zip(answers) {
                add_answer(all, probe.node, answer);
            }
        };
        let ledgers = self.ledgers();
        let has_role = |node: &&Node| {
            self.has_plugin(node) || self.may_have_controller(node) || ledgers.contains_key(node.name())
        };
        let nodes = Vec::from_iter(self.nodes.iter().filter(has_role).filter(|node| node.is_ready()));
        let (mut on_hosts, mut in_pods) = (BTreeMap::<String, Known<Answer>>::new(), BTreeMap::new());
        let gateways = self.installation.as_ref().map(Installation::gateways).unwrap_or_default();
        let rounds = self.settings.appliances.chunks(appliances_per_probe(&self.settings));
        for (round, appliances) in rounds.enumerate() {
            let on_host = |node: &&Node| {
                let ledger = ledgers.get(node.name()).map(String::as_str);
                let has_failed = on_hosts.get(node.name()).is_some_and(Result::is_err);
                let gateways = if round == 0 { &gateways[..] } else { &[] };
                (!has_failed).then(|| Probe::on_host(node, &self.settings, appliances, gateways, ledger))
            };
            let probes = Vec::from_iter(nodes.iter().filter_map(on_host));
            run(probes, &mut on_hosts);
            // Only now is it known which directory exists on the ledger's disk.
            let in_pod = |node: &&Node| {
                let disk = on_hosts.get(node.name())?.as_ref().ok()?.first("ledger");
                Some(Probe::in_pod(node, appliances, disk.filter(|_| round == 0)))
            };
            run(nodes.iter().filter_map(in_pod).collect(), &mut in_pods);
        }
        (self.on_hosts, self.in_pods) = (on_hosts, in_pods);
    }

    /// Whether results have to name their appliance.
    pub(super) fn has_named_appliances(&self) -> bool {
        self.settings.appliances.iter().any(|one| one.name != DEFAULT_APPLIANCE)
    }

    pub(super) fn has_attachments(&self, appliance: &Appliance) -> Known<bool> {
        let Some(installation) = &self.installation else { return Ok(false) };
        let attached = installation.attached.as_ref().map_err(Clone::clone)?;
        if attached.is_empty() || !self.has_named_appliances() {
            return Ok(!attached.is_empty());
        }
        let volumes = self.persistent_volumes.as_ref().map_err(Clone::clone)?;
        Ok(volumes.iter().any(|one| attached.contains(one.name()) && one.appliance() == appliance.name))
    }

    pub(super) fn on_host(&self, node: &str) -> Known<&Answer> {
        let answer = self.on_hosts.get(node).ok_or("the node is not Ready")?;
        answer.as_ref().map_err(Clone::clone)
    }

    pub(super) fn in_pod(&self, node: &str) -> Known<&Answer> {
        self.on_host(node)?;
        self.in_pods.get(node).ok_or("the probe did not run")?.as_ref().map_err(Clone::clone)
    }

    pub(super) fn has_crd(&self, name: &str) -> Known<bool> {
        self.crds.as_ref().map(|all| all.iter().any(|one| one == name)).map_err(Clone::clone)
    }

    /// By its name, or by the label that volumes refer to.
    pub(super) fn node(&self, name: &str) -> Option<&Node> {
        let by_label = || self.nodes.iter().find(|node| node.label("kubernetes.io/hostname") == Some(name));
        self.nodes.iter().find(|node| node.name() == name).or_else(by_label)
    }

    pub(super) fn has_plugin(&self, node: &Node) -> bool {
        is_selected(node, &self.settings.node_selector) && self.settings.node_affinity.admits(node)
    }

    fn has_controller(&self, node: &Node) -> bool {
        let mut pods = self
            .installation
            .iter()
            .flat_map(|installation| of_component(&installation.objects.pods, CONTROLLER));
        pods.any(|pod| pod.spec.node_name == node.name())
    }

    pub(super) fn may_have_controller(&self, node: &Node) -> bool {
        let Settings { controller_selector, controller_tolerations, ledger_nodes, .. } = &self.settings;
        let is_tolerated = |taint: &Taint| {
            taint.effect == "PreferNoSchedule"
                || controller_tolerations.iter().any(|one| tolerates(one, taint))
        };
        let is_listed = ledger_nodes.is_empty()
            || ledger_nodes.iter().any(|name| self.node(name).is_some_and(|one| one.name() == node.name()));
        let is_schedulable =
            is_selected(node, controller_selector) && node.spec.taints.iter().all(is_tolerated);
        is_listed && (is_schedulable || self.has_controller(node))
    }

    /// The ledger's directory on each node, as far as it is known. A node need not exist.
    pub(super) fn ledgers(&self) -> BTreeMap<String, String> {
        let Settings { ledger_nodes, ledger_directory, ledger_host_path, ledger_class, .. } = &self.settings;
        let place =
            |node: &str, path: &str| (self.node(node).map_or(node, Node::name).to_owned(), path.to_owned());
        if !ledger_nodes.is_empty() {
            return ledger_nodes.iter().map(|node| place(node, ledger_directory)).collect();
        }
        if !ledger_host_path.is_empty() {
            let has_ledger = |node: &&Node| {
                if self.installation.is_some() {
                    self.has_controller(node)
                } else {
                    self.may_have_controller(node)
                }
            };
            return self
                .nodes
                .iter()
                .filter(has_ledger)
                .map(|node| place(node.name(), ledger_host_path))
                .collect();
        }
        let all = self.persistent_volumes.as_deref().unwrap_or_default();
        let volumes = || all.iter().filter(|one| !one.is_of_driver());
        let is_claimed = |volume: &&PersistentVolume| {
            let (namespace, name) = volume.claim();
            namespace == self.namespace && name.starts_with("raft-") && volume.status.phase != "Released"
        };
        let is_free = |volume: &&PersistentVolume| {
            !ledger_class.is_empty()
                && volume.spec.storage_class_name == *ledger_class
                && volume.spec.claim_ref.is_none()
        };
        let has_all = volumes().filter(is_claimed).count() as u64 >= self.settings.replicas;
        let of_volume = |volume: &PersistentVolume| {
            let directory = volume.spec.local.as_ref().or(volume.spec.host_path.as_ref())?;
            Some(place(volume.node()?, &directory.path))
        };
        volumes().filter(|one| is_claimed(one) || !has_all && is_free(one)).filter_map(of_volume).collect()
    }
}

/// If a later probe of a node fails, only its ports stay unknown.
fn add_answer(all: &mut BTreeMap<String, Known<Answer>>, node: String, answer: Known<Answer>) {
    if let (Some(Ok(earlier)), Ok(later)) = (all.get_mut(&node), &answer) {
        earlier.append(later);
    }
    all.entry(node).or_insert(answer);
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers = |tolerated: &str, found: &str| tolerated.is_empty() || tolerated == found;
    covers(&toleration.key, &taint.key)
        && covers(&toleration.effect, &taint.effect)
        && (toleration.operator == "Exists" || toleration.value == taint.value)
}
