//! The claims and VMs that get a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use observer::Collection;
use types::{ApplianceName, VM_STATE_LABEL};

use crate::objects::{Claim, CsiSource, Metadata, SNAPSHOTS, VM_SNAPSHOTS, Vm, Volume};

const DRIVER: &str = "rds.csi.srvlab.io";

#[derive(Debug, Clone)]
pub(crate) struct Selector {
    /// Empty for all.
    pub(crate) namespaces: BTreeSet<String>,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) routeros_pools: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Vm,
    Claim,
}

impl Kind {
    pub(crate) fn snapshots(self) -> Collection {
        match self {
            Self::Vm => VM_SNAPSHOTS,
            Self::Claim => SNAPSHOTS,
        }
    }

    pub(crate) fn of_snapshot(self) -> &'static str {
        match self {
            Self::Vm => "VirtualMachineSnapshot",
            Self::Claim => "VolumeSnapshot",
        }
    }
}

/// A claim or a VM. One that is deleted and created again is another subject, so its snapshots do not expire the old ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl Subject {
    fn of(kind: Kind, object: &Metadata) -> Self {
        Self { kind, namespace: object.namespace.clone(), name: object.name.clone(), uid: object.uid.clone() }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == Kind::Vm { "VM" } else { "claim" };
        write!(f, "{kind} {}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) subjects: Vec<Subject>,
    /// The names of a VM's disks, by its UID.
    pub(crate) disks: BTreeMap<String, Vec<String>>,
    pub(crate) failures: Vec<String>,
}

/// A bound claim of this driver.
type Disk<'a> = (&'a Claim, &'a CsiSource);

impl Selector {
    pub(crate) fn select(&self, claims: &[Claim], volumes: &[Volume], vms: &[Vm]) -> Selection {
        let disks = disks(claims, volumes);
        let mut states = BTreeMap::<_, Vec<String>>::new();
        for ((namespace, name), (claim, _)) in &disks {
            if let Some(vm) = claim.metadata.labels.get(VM_STATE_LABEL) {
                states.entry((*namespace, vm.as_str())).or_default().push((*name).to_owned());
            }
        }
        let mut matched = Vec::<(Subject, Vec<Disk<'_>>)>::new();
        let mut of_vms = BTreeSet::new();
        for Vm { metadata, spec, .. } in vms.iter().filter(|vm| self.matches(&vm.metadata)) {
            let mut names = spec.claims();
            names.extend(states.remove(&(&metadata.namespace, &metadata.name)).unwrap_or_default());
            let its = Vec::from_iter(
                names.iter().filter_map(|name| disks.get(&(&metadata.namespace, name)).copied()),
            );
            of_vms.extend(its.iter().map(|(claim, _)| &claim.metadata.uid));
            if !its.is_empty() {
                matched.push((Subject::of(Kind::Vm, metadata), its));
            }
        }
        for disk @ (claim, _) in disks.values() {
            if self.matches(&claim.metadata) && !of_vms.contains(&claim.metadata.uid) && !is_temporary(disk) {
                matched.push((Subject::of(Kind::Claim, &claim.metadata), vec![*disk]));
            }
        }
        let mut selection = Selection {
            subjects: Vec::new(),
            disks: vms.iter().map(|vm| (vm.metadata.uid.clone(), vm.spec.disks())).collect(),
            failures: self.without_a_match(&matched),
        };
        for (subject, disks) in matched {
            match disks.iter().find(|(_, volume)| self.is_on_routeros(volume)) {
                // A refusal would keep the guest frozen.
                Some((claim, _)) => selection.failures.push(format!(
                    "{subject}: {} is on RouterOS, which has no snapshots; move it to a Linux server, or do not select it",
                    claim.metadata.name
                )),
                None => selection.subjects.push(subject),
            }
        }
        selection
    }

    fn matches(&self, object: &Metadata) -> bool {
        let has_labels = self.labels.iter().all(|(key, value)| object.labels.get(key) == Some(value));
        has_labels && object.deletion_timestamp.is_none()
    }

    fn is_on_routeros(&self, volume: &CsiSource) -> bool {
        let pool = volume.volume_attributes.pool.clone();
        self.routeros_pools.contains(&pool.unwrap_or_else(|| ApplianceName::default().to_string()))
    }

    /// Each namespace counts alone, because its name may be misspelled.
    fn without_a_match(&self, matched: &[(Subject, Vec<Disk<'_>>)]) -> Vec<String> {
        let found = BTreeSet::from_iter(matched.iter().map(|(subject, _)| &subject.namespace));
        let empty = self.namespaces.iter().filter(|namespace| !found.contains(namespace));
        let mut places = Vec::from_iter(empty.map(|namespace| format!("namespace {namespace}")));
        if self.namespaces.is_empty() && found.is_empty() {
            places.push("any namespace".to_owned());
        }
        let labels = Vec::from_iter(self.labels.iter().map(|(key, value)| format!("{key}={value}")));
        let with =
            if labels.is_empty() { String::new() } else { format!(" with the labels {}", labels.join(",")) };
        let failure = |place: &String| {
            format!(
                "the selector matches nothing in {place}: no claim or VM{with} has a volume of this driver"
            )
        };
        places.iter().map(failure).collect()
    }
}

/// By namespace and name.
fn disks<'a>(claims: &'a [Claim], volumes: &'a [Volume]) -> BTreeMap<(&'a str, &'a str), Disk<'a>> {
    let ours = |volume: &'a Volume| {
        Some((&volume.metadata.name, volume.spec.csi.as_ref().filter(|csi| csi.driver == DRIVER)?))
    };
    let volumes = BTreeMap::from_iter(volumes.iter().filter_map(ours));
    let disk = |claim: &'a Claim| {
        let Metadata { namespace, name, .. } = &claim.metadata;
        Some(((namespace.as_str(), name.as_str()), (claim, *volumes.get(&claim.spec.volume_name)?)))
    };
    claims.iter().filter(|claim| claim.is_bound()).filter_map(disk).collect()
}

/// The snapshots of such a claim would outlive it, and pile up: an ephemeral volume, CDI's scratch space, a read-only restore, and
/// a VM's state, which gets a new claim at each migration.
fn is_temporary((claim, volume): &Disk<'_>) -> bool {
    let mut owners = claim.metadata.owner_references.iter();
    owners.any(|owner| matches!(owner.kind.as_str(), "Pod" | "PersistentVolumeClaim"))
        || volume.volume_attributes.is_read_only.as_deref() == Some("true")
        || claim.metadata.name.starts_with(VM_STATE_LABEL)
}
