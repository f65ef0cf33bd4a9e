//! `kubectl rds explain`: collects what Kubernetes and the ledger know about a volume. `findings` interprets it.

mod findings;
mod render;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::Subcommand;
use jiff::Timestamp;
use proto::operator::v1::Problem;
use serde_json::Value;

use crate::json::Fields;
use crate::kubectl::Kubectl;
use crate::{DEFAULT_APPLIANCE, DRIVER, pair};

#[derive(Debug, Subcommand)]
pub(crate) enum Subject {
    /// A PersistentVolumeClaim
    #[command(alias = "persistentvolumeclaim")]
    Pvc {
        name: String,
        /// The claim's namespace [default: that of the context]
        #[arg(short, long)]
        namespace: Option<String>,
    },
    /// A volume by its ID or the name of its PersistentVolume, also without a claim
    #[command(alias = "pv")]
    Volume { id: String },
    /// All claims of a KubeVirt VM
    #[command(aliases = ["virtualmachine", "vmi"])]
    Vm {
        name: String,
        /// The VM's namespace [default: that of the context]
        #[arg(short, long)]
        namespace: Option<String>,
    },
}

/// An object that does not exist is `Null`.
#[derive(Debug, Default)]
struct Facts {
    id: String,
    driver_namespace: String,
    claim: Value,
    persistent_volume: Value,
    /// Of a claim that is not bound.
    class: Value,
    /// Those that use the claim and have not ended.
    pods: Vec<Value>,
    /// Of the claim and the pods, oldest first.
    events: Vec<Value>,
    volume_attachments: Vec<Value>,
    /// Those that hold the volume.
    nodes: Vec<Value>,
    /// From the ledger.
    volume: Value,
    /// From `ctl status`: what the leader found wrong on the appliances.
    appliance_findings: Vec<Value>,
    /// From `ctl status`. Empty if they are unknown.
    appliances: Vec<Value>,
    /// From `ctl status`. Controllers before 0.5.0 have none.
    problems: Vec<Problem>,
    /// From `ctl nodes`.
    ledger_nodes: Vec<Value>,
    /// From `ctl orphans`.
    orphan: Value,
    /// Why the ledger is unknown.
    ledger_error: Option<String>,
    /// Why the leader could not list the appliance's volumes.
    appliance_error: Option<String>,
}

pub(crate) fn run(kubectl: &Kubectl, subject: &Subject) -> Result<String> {
    match subject {
        Subject::Pvc { name, namespace } => {
            explain(kubectl, Facts::of_claim(kubectl, name, namespace.as_deref())?)
        }
        Subject::Volume { id } => explain(kubectl, Facts::of_volume(kubectl, id)?),
        Subject::Vm { name, namespace } => explain_vm(kubectl, name, namespace.as_deref()),
    }
}

fn explain_vm(kubectl: &Kubectl, name: &str, namespace: Option<&str>) -> Result<String> {
    let get = |kind| kubectl.get(&[kind, name, &format!("--namespace={}", namespace.unwrap_or_default())]);
    let (vm, vmi) = (get("virtualmachines.kubevirt.io")?, get("virtualmachineinstances.kubevirt.io")?);
    ensure!(!vm.is_null() || !vmi.is_null(), "there is no VM {name} in {}", place(namespace));
    let claims = claims_of(&vm, &vmi);
    ensure!(!claims.is_empty(), "the VM {name} has no claims");
    // A claim that is missing, or of another driver, must not hide the others.
    let section = |claim: &str| {
        Facts::of_claim(kubectl, claim, namespace)
            .and_then(|facts| explain(kubectl, facts))
            .unwrap_or_else(|error| render::row("Claim", &format!("{claim}: {error:#}")))
    };
    Ok(Vec::from_iter(claims.into_iter().map(section)).join("\n---\n\n"))
}

/// Only the VMI has the claims that were hotplugged temporarily, and the one for the TPM's and EFI's state.
fn claims_of<'a>(vm: &'a Value, vmi: &'a Value) -> BTreeSet<&'a str> {
    let fields = [
        "/persistentVolumeClaim/claimName",
        "/dataVolume/name",
        "/ephemeral/persistentVolumeClaim/claimName",
        "/memoryDump/claimName",
        "/persistentVolumeClaimInfo/claimName",
    ];
    let volumes =
        [vm.list("/spec/template/spec/volumes"), vmi.list("/spec/volumes"), vmi.list("/status/volumeStatus")];
    let names = volumes.into_iter().flatten().flat_map(|volume| fields.map(|field| volume.text(field)));
    names.filter(|name| !name.is_empty()).collect()
}

fn place(namespace: Option<&str>) -> String {
    namespace.map_or_else(|| "the context's namespace; add -n".to_owned(), |name| format!("namespace {name}"))
}

fn explain(kubectl: &Kubectl, mut facts: Facts) -> Result<String> {
    if !facts.persistent_volume.is_null() {
        let volume = &facts.persistent_volume;
        ensure!(volume.text("/spec/csi/driver") == DRIVER, "{} is not a volume of {DRIVER}", volume.name());
        facts.id = volume.text("/spec/csi/volumeHandle").to_owned();
        let is_its = |one: &Value| one.text("/spec/source/persistentVolumeName") == volume.name();
        facts.volume_attachments = kubectl.list(&["volumeattachments"], is_its)?;
    }
    if !facts.claim.is_null() {
        facts.add_users(kubectl)?;
    }
    facts.driver_namespace = kubectl.driver_namespace()?;
    facts.ledger_error = facts.add_ledger(kubectl).err().map(|error| format!("{error:#}"));
    for attachment in facts.volume.list("/attachments") {
        facts.nodes.push(kubectl.get(&["node", attachment.text("/node_id")])?);
    }
    let exists = [&facts.claim, &facts.persistent_volume, &facts.volume, &facts.orphan]
        .iter()
        .any(|one| !one.is_null());
    ensure!(
        exists || facts.ledger_error.is_some() || facts.appliance_error.is_some(),
        "there is no volume {}; `kubectl rds volumes` lists them",
        facts.id
    );
    Ok(render::text(&facts, Timestamp::now()))
}

impl Facts {
    fn of_claim(kubectl: &Kubectl, name: &str, namespace: Option<&str>) -> Result<Self> {
        let claim = kubectl.get(&["pvc", name, &format!("--namespace={}", namespace.unwrap_or_default())])?;
        ensure!(!claim.is_null(), "there is no claim {name} in {}", place(namespace));
        // The name that the provisioner asks for.
        let mut facts = Self { id: format!("pvc-{}", claim.text("/metadata/uid")), ..Self::default() };
        match (claim.text("/spec/volumeName"), claim.text("/spec/storageClassName")) {
            ("", "") => {}
            ("", class) => facts.class = kubectl.get(&["storageclass", class])?,
            (volume, _) => facts.persistent_volume = kubectl.get(&["pv", volume])?,
        }
        Ok(Self { claim, ..facts })
    }

    fn of_volume(kubectl: &Kubectl, id: &str) -> Result<Self> {
        let is_it = |one: &Value| one.name() == id || one.text("/spec/csi/volumeHandle") == id;
        let persistent_volume = kubectl.list(&["pv"], is_it)?.pop().unwrap_or_default();
        let uid = persistent_volume["spec"]["claimRef"]["uid"].as_str().or(id.strip_prefix("pvc-"));
        let claim = kubectl
            .list(&["pvc", "--all-namespaces"], |claim| Some(claim.text("/metadata/uid")) == uid)?
            .pop();
        match claim {
            Some(claim) => Self::of_claim(kubectl, claim.name(), Some(claim.namespace())),
            None => Ok(Self { id: id.to_owned(), persistent_volume, ..Self::default() }),
        }
    }

    fn add_users(&mut self, kubectl: &Kubectl) -> Result<()> {
        let claim = &self.claim;
        self.pods = kubectl.list(&["pods", "--namespace", claim.namespace()], |pod| {
            let is_claim = |volume: &Value| {
                volume.text("/persistentVolumeClaim/claimName") == claim.name()
                    || volume["ephemeral"].is_object()
                        && format!("{}-{}", pod.name(), volume.text("/name")) == claim.name()
            };
            pod.list("/spec/volumes").iter().any(is_claim)
                && !["Succeeded", "Failed"].contains(&pod.text("/status/phase"))
        })?;
        self.events = kubectl.list(&["events", "--namespace", claim.namespace()], |event| {
            is_about(event, claim)
                || event["type"] == "Warning" && self.pods.iter().any(|pod| is_about(event, pod))
        })?;
        // Long, and posted for every claim.
        self.events.retain(|event| event["reason"] != "ExternalProvisioning");
        self.events.sort_by_key(time_of);
        Ok(())
    }

    fn add_ledger(&mut self, kubectl: &Kubectl) -> Result<()> {
        let controller = kubectl.controller()?;
        let status = controller.ctl(&["status"])?;
        self.appliances = status.list("/appliances").to_vec();
        ensure!(!status["leader_id"].is_null(), "{}", status.text("/trouble"));
        self.problems = serde_json::from_value(status.list("/problems").into())?;
        self.appliance_findings = status.list("/findings").to_vec();
        match controller.ctl(&["volume", "--history", "--", &self.id]) {
            Ok(volume) => self.volume = volume,
            Err(error)
                if ["NOT_FOUND", "INVALID_ARGUMENT"].iter().any(|code| error.to_string().contains(code)) => {}
            Err(error) => return Err(error),
        }
        // Controllers of 0.2.0 do not have this command.
        self.ledger_nodes = controller.ctl(&["nodes"]).unwrap_or_default().list("/nodes").to_vec();
        match controller.ctl(&["orphans"]) {
            Ok(reply) => self.add_orphans(&reply),
            Err(error) => self.appliance_error = Some(error.to_string()),
        }
        Ok(())
    }

    fn add_orphans(&mut self, reply: &Value) {
        let orphan = reply.list("/orphans").iter().find(|one| one["volume_id"] == self.id);
        self.orphan = orphan.cloned().unwrap_or_default();
        let problems = reply["problems"].as_object().into_iter().flatten();
        let own = problems.filter(|(name, _)| self.may_be_on(name));
        let own = Vec::from_iter(own.map(|(name, why)| format!("{name}: {}", why.text(""))));
        self.appliance_error = (!own.is_empty()).then(|| own.join("; "));
    }

    /// `None` while the volume does not exist.
    fn appliance(&self) -> Option<&str> {
        let sources = [&self.volume, &self.persistent_volume, &self.orphan];
        sources.into_iter().find(|one| !one.is_null()).map(Fields::appliance)
    }

    /// `None` unless the volume exists, on a mirrored pair.
    fn pair(&self) -> Option<&Value> {
        pair::find(&self.appliances, self.appliance()?)
    }

    /// Whether the volume is on this appliance, or its class may create it there.
    fn may_be_on(&self, name: &str) -> bool {
        if let Some(own) = self.appliance() {
            return own == name;
        }
        let find = |name: &str| self.appliances.iter().find(|one| one["name"] == name);
        let has_label = |term: &str| match (find(name), term.split_once('=')) {
            (Some(one), Some((key, value))) => one["labels"][key.trim()] == value.trim(),
            _ => self.appliances.is_empty(),
        };
        match ["/parameters/pools", "/parameters/poolSelector"].map(|field| self.class.text(field).trim()) {
            ["", ""] => {
                self.class.is_null() || name == DEFAULT_APPLIANCE || find(DEFAULT_APPLIANCE).is_none()
            }
            ["", selector] => selector.split(',').all(has_label),
            [pools, _] => pools.split(',').any(|pool| pool.trim() == name),
        }
    }

    fn pods_on(&self, node: &str) -> impl Iterator<Item = &Value> {
        self.pods.iter().filter(move |pod| pod.text("/spec/nodeName") == node)
    }
}

fn is_about(event: &Value, object: &Value) -> bool {
    event.text("/involvedObject/uid") == object.text("/metadata/uid")
}

fn time_of(event: &Value) -> Option<Timestamp> {
    ["/series/lastObservedTime", "/lastTimestamp", "/eventTime"]
        .iter()
        .find_map(|field| event.text(field).parse().ok())
}

fn vm_of(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["kubevirt.io/domain"].as_str()
}

fn user_name(pod: &Value) -> String {
    vm_of(pod).map_or_else(|| format!("pod {}", pod.name()), |vm| format!("VM {vm} (pod {})", pod.name()))
}
