//! `kubectl rds replace-controller`. The controller's claim is deleted, but never its PersistentVolume.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::status::Report;
use serde_json::{Value, json};

use super::{Consent, REPEAT, UNCHANGED, eventually, pod_of, status};
use crate::kubectl::{FIELD_MANAGER, Kubectl};
use crate::objects::{self, Claim, Node, PersistentVolume, Pod};
use crate::say;

const HOSTNAME: &str = "kubernetes.io/hostname";
/// On a PersistentVolume of the chart: the node that Helm uses in place of this one.
const REPLACED_BY: &str = "rds.csi.srvlab.io/replaced-by";
const MAX_NAME_BYTES: usize = 253;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The controller, as in rds-csi-controller-1
    pod: String,
    /// Its new node, if the chart's raftData.nodes names the nodes. Otherwise the scheduler chooses
    #[arg(long)]
    node: Option<String>,
    /// Its former node is gone for good, although Kubernetes still lists it
    #[arg(long)]
    node_is_gone: bool,
    #[command(flatten)]
    consent: Consent,
}

/// What is left to do.
struct Move {
    namespace: String,
    pod: Option<Pod>,
    /// The disk on the former node, and the claim if it still has that disk.
    former: Option<(PersistentVolume, Option<Claim>)>,
    /// The PersistentVolume on the new node, unless it exists.
    new_disk: Option<Value>,
    has_quorum: bool,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let name = &options.pod;
    let found = examine(kubectl, options).context(UNCHANGED)?;
    let place = options.node.as_deref().unwrap_or("a node that has a free disk for it");
    let mut steps = Vec::new();
    if let Some((disk, _)) = &found.former {
        steps.push(format!(
            "give {name} an empty disk on {place}; the PersistentVolume {} stays",
            disk.name()
        ));
    }
    steps.push(format!(
        "start {name} there, and wait until it {}",
        if found.has_quorum { "has the ledger from the others" } else { "runs" }
    ));
    if !options.consent.ask(kubectl, &steps)? {
        return Ok(());
    }
    let is_voter = found.carry_out(kubectl, options).context(REPEAT)?;
    if !is_voter {
        return say(&format!(
            "{name} runs, but the others are no quorum. If another one is lost too, go on with `kubectl rds recover-ledger`."
        ));
    }
    say(&format!("{name} is a voter again."))?;
    match &options.node {
        Some(node) => say(&format!(
            "Helm's upgrades keep it on {node}. Put {node} into its place in raftData.nodes, too."
        )),
        None => Ok(()),
    }
}

fn examine(kubectl: &Kubectl, options: &Options) -> Result<Move> {
    let (name, namespace) = (&options.pod, kubectl.driver_namespace()?);
    let pods = kubectl.controller_pods(&namespace)?;
    // No controller may be left. One that runs on a ready node is never replaced.
    let report = status(kubectl).unwrap_or_default();
    let answer = report.answers.iter().find(|answer| pod_of(answer) == name);
    let names = BTreeSet::from_iter(report.answers.iter().map(pod_of).chain(pods.iter().map(Pod::name)));
    ensure!(
        names.contains(name.as_str()),
        "{name} is no controller; namespace {namespace} has [{}]",
        super::some(names)
    );
    let (pod, nodes) =
        (pods.iter().find(|pod| pod.name() == name).cloned(), kubectl.list::<Node>(&["nodes"], |_| true)?);
    let claim_name = format!("raft-{name}");
    let claim: Option<Claim> =
        kubectl.get(&[&format!("pvc/{claim_name}"), &format!("--namespace={namespace}")])?;
    let is_its = |disk: &PersistentVolume| {
        disk.spec.claim_ref.as_ref().is_some_and(|of| (&of.namespace, &of.name) == (&namespace, &claim_name))
    };
    let disks = kubectl.list(&["persistentvolumes"], is_its)?;
    let new_node =
        options.node.as_ref().map(|wanted| check_new_node(wanted, &nodes, &pods, name)).transpose()?;
    let is_on_new_node =
        |disk: &PersistentVolume| new_node.is_some_and(|node| disk.spec.node_affinity.required.admits(node));
    let is_bound =
        |disk: &PersistentVolume| claim.as_ref().is_some_and(|claim| claim.spec.volume_name == disk.name());
    let mut found = Move {
        namespace: namespace.clone(),
        pod,
        former: None,
        new_disk: None,
        has_quorum: report.reply.leader_id.is_some(),
    };

    if answer.is_some_and(|answer| answer.error.is_none()) {
        let has_moved = disks.iter().any(|disk| !is_bound(disk))
            && (new_node.is_none() || disks.iter().any(|disk| is_bound(disk) && is_on_new_node(disk)));
        ensure!(has_moved, "{name} runs and answers, so its node is not gone");
        return Ok(Move { pod: None, ..found });
    }
    let former = disks.iter().find(|disk| is_bound(disk) && !is_on_new_node(disk));
    let on_former_node = |node: &&Node| match (former, &found.pod) {
        (Some(disk), _) => disk.spec.node_affinity.required.admits(node),
        (None, Some(pod)) => disks.is_empty() && pod.spec.node_name == node.name(),
        (None, None) => false,
    };
    for node in nodes.iter().filter(on_former_node) {
        let node_name = node.name();
        ensure!(
            !node.is_ready(),
            "{node_name}, the node of {name}, is ready. Kubernetes needs a minute to notice a node's death; otherwise `kubectl -n {namespace} describe pod {name}` says why the controller does not answer"
        );
        ensure!(
            options.node_is_gone,
            "{node_name} does not report, but may come back with the ledger. If it is gone for good, add --node-is-gone"
        );
    }
    let Some(former) = former else {
        // An earlier run has deleted the claim, or the ledger is in a directory of the host.
        let is_on_ready_node =
            |pod: &Pod| nodes.iter().any(|node| node.is_ready() && node.name() == pod.spec.node_name);
        found.pod = found.pod.filter(|pod| !is_on_ready_node(pod));
        return Ok(found);
    };
    let is_of_chart = former.label("app.kubernetes.io/component") == Some("ledger");
    match new_node {
        None => ensure!(!is_of_chart, "--node: name the new node of {name}"),
        Some(_) if !is_of_chart => bail!(
            "--node: the ledger's StorageClass decides the node; leave the flag out, and provide a volume of that class"
        ),
        Some(node) => match disks.iter().find(|disk| is_on_new_node(disk)) {
            Some(disk) => ensure!(
                disk.status.phase != "Released",
                "{name} was on {} before; first run `kubectl delete pv {}`",
                node.name(),
                disk.name()
            ),
            None => {
                found.new_disk = Some(disk_like(
                    kubectl.get(&[&format!("pv/{}", former.name())])?.unwrap_or_default(),
                    name,
                    node,
                )?)
            }
        },
    }
    Ok(Move { former: Some((former.clone(), claim)), ..found })
}

fn check_new_node<'a>(wanted: &str, nodes: &'a [Node], pods: &[Pod], own: &str) -> Result<&'a Node> {
    let node = nodes
        .iter()
        .find(|node| node.name() == wanted)
        .with_context(|| format!("--node: there is no node {wanted}"))?;
    ensure!(node.is_ready(), "--node: {wanted} is not ready");
    for pod in pods {
        ensure!(
            pod.name() == own || pod.spec.node_name != wanted,
            "--node: {wanted} has {} already",
            pod.name()
        );
        if let Some((key, value)) =
            pod.spec.node_selector.iter().find(|(key, value)| node.label(key) != Some(value))
        {
            bail!("--node: {wanted} lacks the label {key}={value} of controller.nodeSelector");
        }
    }
    Ok(node)
}

/// As the chart would make it, and with Helm's marks, so that a later upgrade takes it for its own.
fn disk_like(mut former: Value, pod: &str, node: &Node) -> Result<Value> {
    let read: PersistentVolume = objects::read(former.clone());
    let hostname = node
        .label(HOSTNAME)
        .with_context(|| format!("--node: {} lacks the label {HOSTNAME}", node.name()))?;
    let mut name = format!(
        "{}-{}-{}",
        read.spec.storage_class_name,
        pod.rsplit('-').next().unwrap_or_default(),
        node.name()
    );
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    let mut annotations = read.metadata.annotations;
    annotations.retain(|key, _| {
        key != REPLACED_BY && !key.contains("kubernetes.io/") && key != "argocd.argoproj.io/tracking-id"
    });
    let mut spec = former["spec"].take();
    let of = read.spec.claim_ref.unwrap_or_default();
    spec["claimRef"] = json!({"namespace": of.namespace, "name": of.name});
    spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]}]}});
    let metadata = json!({"name": name.trim_end_matches(['-', '.']), "labels": read.metadata.labels, "annotations": annotations});
    Ok(json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}))
}

impl Move {
    /// Returns whether the controller is a voter again.
    fn carry_out(&self, kubectl: &Kubectl, options: &Options) -> Result<bool> {
        let delete = ["delete", "--namespace", &self.namespace, "--wait=false", "--ignore-not-found"];
        if let Some(disk) = &self.new_disk {
            kubectl.create(std::slice::from_ref(disk), &[FIELD_MANAGER])?;
        }
        if let Some((disk, claim)) = &self.former {
            let change = json!({"metadata": {"annotations": {REPLACED_BY: options.node}}, "spec": {"persistentVolumeReclaimPolicy": "Retain"}});
            kubectl.patch(&[&format!("pv/{}", disk.name())], &change)?;
            if let Some(claim) = claim {
                kubectl.run(&[&delete[..], &["pvc", claim.name()]].concat())?;
            }
        }
        // No kubelet will confirm its end. Should it still run, the others refuse its ID once it is replaced.
        if let Some(pod) = &self.pod {
            kubectl.run(&[&delete[..], &["pod", pod.name(), "--force", "--grace-period=0"]].concat())?;
        }
        let (pod, namespace) = (&options.pod, &self.namespace);
        say(&format!(
            "Waiting for {pod}. If that takes minutes, `kubectl -n {namespace} describe pod {pod}` may say why."
        ))?;
        eventually(pod, || self.expect_back(&status(kubectl)?, pod))
    }

    fn expect_back(&self, report: &Report, name: &str) -> Result<bool> {
        let id =
            report.answers.iter().find(|answer| pod_of(answer) == name).and_then(|answer| answer.replica_id);
        let id = id.context("it does not answer")?;
        let mut members = report.reply.replicas.iter().filter(|member| member.name == name).peekable();
        let is_voter = members.peek().is_some()
            && members.all(|member| member.id == id && member.voter && member.lag.is_some());
        // The others may have been silent at first, as when the lost node had the cluster's DNS server.
        let has_quorum = self.has_quorum || report.reply.leader_id.is_some();
        ensure!(is_voter || !has_quorum, "it is no voter yet");
        Ok(is_voter)
    }
}
