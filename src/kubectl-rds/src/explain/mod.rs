//! `kubectl rds explain`: collects what Kubernetes and the ledger know about a volume. `findings` interprets it.

mod findings;
mod render;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use jiff::Timestamp;
use proto::operator::v1::{
    self, Appliance, Attachment, ListNodesReply, ListOrphansReply, Orphan, Pair, Problem, Volume,
};
use proto::status::Report;

use crate::kubectl::Kubectl;
use crate::objects::{
    Claim, Event, Node, PersistentVolume, Pod, StorageClass, VMIS, VMS, Vm, Vmi, VolumeAttachment,
};
use crate::{DEFAULT_APPLIANCE, DRIVER, appliance_or_default, pair, place};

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

#[derive(Debug, Default)]
struct Facts {
    id: String,
    driver_namespace: String,
    claim: Option<Claim>,
    persistent_volume: Option<PersistentVolume>,
    /// Of a claim that is not bound.
    class: Option<StorageClass>,
    /// Those that use the claim and have not ended.
    pods: Vec<Pod>,
    /// Of the claim and the pods, oldest first.
    events: Vec<Event>,
    volume_attachments: Vec<VolumeAttachment>,
    /// Those that hold the volume.
    nodes: Vec<Node>,
    /// From the ledger.
    volume: Option<Volume>,
    /// From `ctl status`: what the leader found wrong on the appliances.
    appliance_findings: Vec<v1::Finding>,
    /// From `ctl status`. Empty if they are unknown.
    appliances: Vec<Appliance>,
    /// From `ctl status`. Controllers before 0.5.0 have none.
    problems: Vec<Problem>,
    /// From `ctl nodes`.
    ledger_nodes: Vec<v1::Node>,
    /// From `ctl orphans`.
    orphan: Option<Orphan>,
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
    let in_namespace = format!("--namespace={}", namespace.unwrap_or_default());
    let vm: Option<Vm> = kubectl.get(&[VMS, name, &in_namespace])?;
    let vmi: Option<Vmi> = kubectl.get(&[VMIS, name, &in_namespace])?;
    ensure!(vm.is_some() || vmi.is_some(), "there is no VM {name} in {}", place(namespace));
    let vm = vm.unwrap_or_default();
    let vmi = vmi.unwrap_or_default();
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
fn claims_of<'a>(vm: &'a Vm, vmi: &'a Vmi) -> BTreeSet<&'a str> {
    let volumes = vm.spec.template.spec.volumes.iter().chain(&vmi.spec.volumes);
    let of_specs = volumes.flat_map(|volume| {
        [
            &volume.persistent_volume_claim.claim_name,
            &volume.data_volume.name,
            &volume.ephemeral.persistent_volume_claim.claim_name,
            &volume.memory_dump.claim_name,
        ]
    });
    let of_status =
        vmi.status.volume_status.iter().map(|volume| &volume.persistent_volume_claim_info.claim_name);
    of_specs.chain(of_status).map(String::as_str).filter(|name| !name.is_empty()).collect()
}

fn explain(kubectl: &Kubectl, mut facts: Facts) -> Result<String> {
    if let Some(volume) = &facts.persistent_volume {
        ensure!(volume.is_of_driver(), "{} is not a volume of {DRIVER}", volume.name());
        facts.id.clone_from(&volume.spec.csi.volume_handle);
        let is_its = |one: &VolumeAttachment| one.spec.source.persistent_volume_name == volume.name();
        facts.volume_attachments = kubectl.list(&["volumeattachments"], is_its)?;
    }
    facts.add_users(kubectl)?;
    facts.driver_namespace = kubectl.driver_namespace()?;
    facts.ledger_error = facts.add_ledger(kubectl).err().map(|error| format!("{error:#}"));
    for attachment in facts.volume.iter().flat_map(|volume| &volume.attachments) {
        facts.nodes.extend(kubectl.get::<Node>(&["node", &attachment.node_id])?);
    }
    let exists = facts.claim.is_some()
        || facts.persistent_volume.is_some()
        || facts.volume.is_some()
        || facts.orphan.is_some();
    ensure!(
        exists || facts.ledger_error.is_some() || facts.appliance_error.is_some(),
        "there is no volume {}; `kubectl rds volumes` lists them",
        facts.id
    );
    Ok(render::text(&facts, Timestamp::now()))
}

impl Facts {
    fn of_claim(kubectl: &Kubectl, name: &str, namespace: Option<&str>) -> Result<Self> {
        let claim: Claim = kubectl
            .get(&["pvc", name, &format!("--namespace={}", namespace.unwrap_or_default())])?
            .with_context(|| format!("there is no claim {name} in {}", place(namespace)))?;
        // The name that the provisioner asks for.
        let mut facts = Self { id: format!("pvc-{}", claim.metadata.uid), ..Self::default() };
        match (claim.spec.volume_name.as_str(), claim.spec.storage_class_name.as_str()) {
            ("", "") => {}
            ("", class) => facts.class = kubectl.get(&["storageclass", class])?,
            (volume, _) => facts.persistent_volume = kubectl.get(&["pv", volume])?,
        }
        Ok(Self { claim: Some(claim), ..facts })
    }

    fn of_volume(kubectl: &Kubectl, id: &str) -> Result<Self> {
        let is_it = |one: &PersistentVolume| one.name() == id || one.spec.csi.volume_handle == id;
        let persistent_volume = kubectl.list(&["pv"], is_it)?.pop();
        let bound = persistent_volume.as_ref().and_then(|volume| volume.spec.claim_ref.as_ref());
        let uid =
            bound.map(|claim| claim.uid.as_str()).filter(|uid| !uid.is_empty()).or(id.strip_prefix("pvc-"));
        let is_its = |claim: &Claim| Some(claim.metadata.uid.as_str()) == uid;
        match kubectl.list(&["pvc", "--all-namespaces"], is_its)?.pop() {
            Some(claim) => Self::of_claim(kubectl, claim.name(), Some(claim.namespace())),
            None => Ok(Self { id: id.to_owned(), persistent_volume, ..Self::default() }),
        }
    }

    fn add_users(&mut self, kubectl: &Kubectl) -> Result<()> {
        let Some(claim) = &self.claim else { return Ok(()) };
        self.pods =
            kubectl.list(&["pods", "--namespace", claim.namespace()], |pod: &Pod| pod.uses(claim.name()))?;
        self.events = kubectl.list(&["events", "--namespace", claim.namespace()], |event: &Event| {
            event.is_about(&claim.metadata)
                || event.is_warning() && self.pods.iter().any(|pod| event.is_about(&pod.metadata))
        })?;
        // Long, and posted for every claim.
        self.events.retain(|event| event.reason != "ExternalProvisioning");
        self.events.sort_by_key(time_of);
        Ok(())
    }

    fn add_ledger(&mut self, kubectl: &Kubectl) -> Result<()> {
        let controller = kubectl.controller()?;
        let status: Report = controller.ctl(&["status"])?;
        self.appliances = status.appliances;
        ensure!(status.reply.leader_id.is_some(), "{}", status.reply.trouble);
        self.problems = status.problems;
        self.appliance_findings = status.reply.findings;
        match controller.ctl(&["volume", "--history", "--", &self.id]) {
            Ok(volume) => self.volume = Some(volume),
            Err(error)
                if ["NOT_FOUND", "INVALID_ARGUMENT"].iter().any(|code| error.to_string().contains(code)) => {}
            Err(error) => return Err(error),
        }
        // Controllers of 0.2.0 do not have this command.
        self.ledger_nodes = controller.ctl::<ListNodesReply>(&["nodes"]).unwrap_or_default().nodes;
        match controller.ctl(&["orphans"]) {
            Ok(reply) => self.add_orphans(reply),
            Err(error) => self.appliance_error = Some(error.to_string()),
        }
        Ok(())
    }

    fn add_orphans(&mut self, reply: ListOrphansReply) {
        self.orphan = reply.orphans.into_iter().find(|one| one.volume_id == self.id);
        let own = reply.problems.iter().filter(|(name, _)| self.may_be_on(name));
        let own = Vec::from_iter(own.map(|(name, why)| format!("{name}: {why}")));
        self.appliance_error = (!own.is_empty()).then(|| own.join("; "));
    }

    /// The claim's; empty without one.
    fn namespace(&self) -> &str {
        self.claim.as_ref().map_or("", Claim::namespace)
    }

    fn attachments(&self) -> &[Attachment] {
        self.volume.as_ref().map_or(&[], |volume| &volume.attachments)
    }

    /// `None` while the volume does not exist.
    fn appliance(&self) -> Option<&str> {
        let in_ledger = self.volume.as_ref().map(|volume| volume.appliance.as_str());
        let in_kubernetes = self.persistent_volume.as_ref().map(PersistentVolume::appliance);
        let of_orphan = self.orphan.as_ref().map(|orphan| orphan.appliance.as_str());
        in_ledger.or(in_kubernetes).or(of_orphan).map(appliance_or_default)
    }

    /// `None` unless the volume exists, on a mirrored pair.
    fn pair(&self) -> Option<&Pair> {
        pair::find(&self.appliances, self.appliance()?)
    }

    /// Whether the volume is on this appliance, or its class may create it there.
    fn may_be_on(&self, name: &str) -> bool {
        if let Some(own) = self.appliance() {
            return own == name;
        }
        let Some(class) = &self.class else { return true };
        let find = |name: &str| self.appliances.iter().find(|one| one.name == name);
        let has_label = |term: &str| match (find(name), term.split_once('=')) {
            (Some(one), Some((key, value))) => {
                one.labels.get(key.trim()).is_some_and(|own| own == value.trim())
            }
            _ => self.appliances.is_empty(),
        };
        match [class.parameters.pools.trim(), class.parameters.pool_selector.trim()] {
            ["", ""] => name == DEFAULT_APPLIANCE || find(DEFAULT_APPLIANCE).is_none(),
            ["", selector] => selector.split(',').all(has_label),
            [pools, _] => pools.split(',').any(|pool| pool.trim() == name),
        }
    }

    fn pods_on(&self, node: &str) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(move |pod| pod.spec.node_name == node)
    }
}

fn time_of(event: &Event) -> Option<Timestamp> {
    [&event.series.last_observed_time, &event.last_timestamp, &event.event_time]
        .iter()
        .find_map(|time| time.parse().ok())
}

fn vm_of(pod: &Pod) -> Option<&str> {
    pod.annotation("kubevirt.io/domain")
}

fn user_name(pod: &Pod) -> String {
    vm_of(pod).map_or_else(|| format!("pod {}", pod.name()), |vm| format!("VM {vm} (pod {})", pod.name()))
}
