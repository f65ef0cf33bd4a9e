//! The claims and PersistentVolumes of a new cluster, from the descriptions in the pools. They are made as for an undeletion.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use proto::operator::v1::{Names, PoolSurvey, SurveyedVolume, TrashEntry, UndeleteReply};
use serde_json::{Value, json};
use text::units;
use types::VolumeDescription;

use super::choice::{self, Wanted};
use super::places::{Place, Step};
use super::{cdi, claims, objects, vms};
use crate::kubectl::{self, FIELD_MANAGER, Kubectl};
use crate::objects::{Claim, ClaimSpec, Metadata, Object, PersistentVolume, StorageClass};
use crate::{quantity, say};

/// In one call of kubectl.
const OBJECTS_AT_ONCE: usize = 50;
/// No claim has this UID, so Kubernetes releases the PersistentVolume, and binds it to none.
const NO_CLAIM: &str = "00000000-0000-0000-0000-000000000000";

/// The annotation of a claim that this command has created.
const CREATED: &str = "rds.csi.srvlab.io/recovered";

type ClaimsByName = BTreeMap<String, Claim>;

struct Volume {
    source: UndeleteReply,
    is_retained: bool,
    has_object: bool,
}

pub(crate) struct Claims {
    /// The volumes that get their claims, with [`Self::volumes`] in the same order.
    steps: Vec<Step>,
    volumes: Vec<Volume>,
    /// Those whose claims were deleted, or of no further use.
    released: Vec<(Wanted, Volume)>,
    new_namespaces: BTreeSet<String>,
}

impl Claims {
    /// Changes nothing. Fails if a name is taken.
    pub(crate) fn examine(
        kubectl: &Kubectl,
        described: &[(&PoolSurvey, &SurveyedVolume)],
        objects: &BTreeMap<String, PersistentVolume>,
    ) -> Result<Self> {
        let present = all_claims(kubectl)?;
        let (mut bound, mut released, mut owners) = (Vec::new(), Vec::new(), BTreeMap::new());
        for (pool, surveyed) in described {
            let id = &surveyed.id;
            let (wanted, is_bound, is_retained) =
                wanted(pool, surveyed).with_context(|| format!("the description of {id}"))?;
            let object = objects.get(id);
            let volume = Volume {
                source: surveyed.source.clone().unwrap_or_default(),
                is_retained,
                has_object: object.is_some(),
            };
            let claim = present.get(&wanted.to_string()).cloned();
            let is_its_own = claim.as_ref().is_some_and(|claim| claim.spec.volume_name == *id);
            if object.is_some() && !is_its_own {
                // Somebody has written it, or an earlier run has released it.
                continue;
            }
            if !is_bound || choice::is_temporary(&wanted.name) || wanted.outdated().is_some() {
                released.push((wanted, Volume { is_retained: true, ..volume }));
                continue;
            }
            if let Some(rival) = owners.insert(wanted.to_string(), id) {
                bail!("{rival} and {id} both had the claim {wanted}; name one of them with --leave");
            }
            let place = claim.as_ref().map_or(Ok(Place::Own), |claim| place_in(claim, &wanted, &volume))?;
            bound.push((Step { wanted, place, claim, volume: String::new() }, volume));
        }
        // The claims with the states decide the VMs' identities.
        bound.sort_by_cached_key(|(step, _)| (step.wanted.state_of().is_none(), step.wanted.to_string()));
        let (steps, volumes): (Vec<_>, Vec<_>) = bound.into_iter().unzip();
        vms::identities(kubectl, &steps, true)?;
        let mut new_namespaces = BTreeSet::from_iter(steps.iter().map(|step| step.wanted.namespace.clone()));
        for namespace in kubectl.list::<Object>(&["namespaces"], |_| true)? {
            let (name, is_going) = (namespace.name(), namespace.is_being_deleted());
            ensure!(
                !(new_namespaces.remove(name) && is_going),
                "namespace {name} is being deleted; wait for that"
            );
        }
        Ok(Self { steps, volumes, released, new_namespaces })
    }

    pub(crate) fn plan(&self) -> Vec<String> {
        let line = |wanted: &Wanted| {
            let vm = wanted.vm().map(|vm| format!(", of the VM {vm}")).unwrap_or_default();
            format!(
                "\n       {wanted}: {}, class {:?}{vm}, volume {}",
                units::size(wanted.entry.size_bytes),
                wanted.class,
                wanted.id()
            )
        };
        let namespaces = Vec::from_iter(self.new_namespaces.iter().cloned()).join(", ");
        let bound = String::from_iter(self.steps.iter().map(|step| line(&step.wanted)));
        let released = String::from_iter(self.released.iter().map(|(wanted, _)| line(wanted)));
        let steps = [
            ("create the namespaces ", namespaces),
            ("create these claims, bound to their volumes:", bound),
            ("keep the volumes of these former claims as released PersistentVolumes:", released),
        ];
        steps
            .into_iter()
            .filter(|(_, list)| !list.is_empty())
            .map(|(start, list)| format!("{start}{list}"))
            .collect()
    }

    /// A claim comes before its PersistentVolume, which names its UID: no other claim of that name can get the data.
    pub(crate) fn create(&self, kubectl: &Kubectl) -> Result<()> {
        let namespace = |name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        create(kubectl, self.new_namespaces.iter().map(namespace))?;
        let all = || self.steps.iter().zip(&self.volumes);
        let new = all().filter(|(step, _)| step.claim.is_none());
        create(
            kubectl,
            new.map(|(step, volume)| {
                let mut claim = objects::claim(&step.wanted, &volume.source);
                claim["metadata"]["annotations"][CREATED] = json!("true");
                claim
            }),
        )?;
        for (step, _) in all().filter(|(_, volume)| !volume.has_object) {
            match &step.claim {
                Some(claim) if step.place == Place::Pending => claims::reserve(kubectl, &step.wanted, claim)?,
                // A GitOps tool's claim, which an earlier run has reserved.
                Some(claim) if claim.annotation(CREATED).is_none() => {}
                Some(_) | None => claims::disown(kubectl, &step.wanted)?,
            }
        }
        let (present, mut volumes) = (all_claims(kubectl)?, Vec::new());
        for (Step { wanted, .. }, volume) in all().filter(|(_, volume)| !volume.has_object) {
            let claim =
                present.get(&wanted.to_string()).filter(|claim| claim.spec.volume_name == wanted.id());
            volumes.push(volume.object(
                wanted,
                claim.with_context(|| format!("something has replaced the claim {wanted}"))?,
            ));
        }
        let released = self.released.iter().filter(|(_, volume)| !volume.has_object);
        volumes.extend(released.map(|(wanted, volume)| volume.object(wanted, &former_claim(wanted))));
        create(kubectl, volumes.into_iter())?;
        // A GitOps tool may have created a VM before its claims had its firmware's identity.
        vms::identities(kubectl, &self.steps, true)?.iter().try_for_each(|vm| vm.restore(kubectl))
    }

    pub(crate) fn await_binding(&self, kubectl: &Kubectl) -> Result<()> {
        let (mut present, mut waiting) = (ClaimsByName::new(), Vec::new());
        kubectl::wait(kubectl::patience(), || {
            present = all_claims(kubectl)?;
            let names = self.steps.iter().map(|step| step.wanted.to_string());
            waiting = names
                .filter(|name| present.get(name).is_none_or(|claim| claim.status.phase != "Bound"))
                .collect();
            Ok(waiting.is_empty())
        })?;
        ensure!(
            waiting.is_empty(),
            "Kubernetes has not bound {}; `kubectl describe pvc` says why",
            waiting.join(", ")
        );
        for claim in self
            .steps
            .iter()
            .filter(|step| step.claim.is_some())
            .filter_map(|step| present.get(&step.wanted.to_string()))
        {
            cdi::remove_second_claim(kubectl, claim)?;
        }
        say(&format!("Claims that are bound to their volumes: {}.", self.steps.len()))?;
        let Some((example, _)) = self.released.first() else { return Ok(()) };
        say(&format!(
            "Claims that had been deleted, and are not back: {}. Their manifests would get empty volumes. To give the next claim {example} \
             its former data, first run this; other claims work alike:\n  \
             kubectl patch pv {} --patch '{{\"spec\": {{\"claimRef\": {{\"uid\": null}}}}}}'",
            self.released.len(),
            example.id()
        ))
    }
}

impl Volume {
    fn object(&self, wanted: &Wanted, claim: &Claim) -> Value {
        let policy = if self.is_retained { "Retain" } else { "Delete" };
        let class = StorageClass { reclaim_policy: Some(policy.to_owned()), ..StorageClass::default() };
        objects::persistent_volume(wanted, &self.source, claim, &class)
    }
}

fn all_claims(kubectl: &Kubectl) -> Result<ClaimsByName> {
    let all = kubectl.list::<Claim>(&["persistentvolumeclaims", "--all-namespaces"], |_| true)?;
    Ok(all.into_iter().map(|claim| (format!("{}/{}", claim.namespace(), claim.name()), claim)).collect())
}

fn create(kubectl: &Kubectl, objects: impl Iterator<Item = Value>) -> Result<()> {
    Vec::from_iter(objects)
        .chunks(OBJECTS_AT_ONCE)
        .try_for_each(|some| kubectl.create(some, &[FIELD_MANAGER]))
}

/// Also returns whether the claim existed, and whether the volume is to outlive it.
fn wanted(pool: &PoolSurvey, volume: &SurveyedVolume) -> Result<(Wanted, bool, bool)> {
    let VolumeDescription { claim, is_bound, is_retained, details, .. } =
        serde_json::from_str(&volume.description)?;
    choice::check_names(&claim.namespace, &claim.name)?;
    let entry = TrashEntry {
        id: volume.id.clone(),
        appliance: pool.name.clone(),
        size_bytes: volume.source.as_ref().map_or(0, |source| source.size_bytes),
        names: Some(Names {
            namespace: claim.namespace.clone(),
            claim: claim.name.clone(),
            ..Names::default()
        }),
        mount_options: claim.mount_options,
        ..TrashEntry::default()
    };
    let wanted = Wanted {
        entry,
        details,
        is_chosen_by_id: false,
        namespace: claim.namespace,
        name: claim.name,
        class: claim.class,
        volume_mode: if claim.is_block { "Block" } else { "Filesystem" }.to_owned(),
        access_modes: claim.access_modes,
    };
    Ok((wanted, is_bound, is_retained))
}

/// A GitOps tool may have created the claim. It is still pending, as no pool has accepted this cluster.
fn place_in(claim: &Claim, wanted: &Wanted, volume: &Volume) -> Result<Place> {
    let spec = &claim.spec;
    let taken = |why: &str| {
        format!(
            "the name {wanted} is taken by a claim that {why}; delete that claim, or add --leave {}",
            wanted.id()
        )
    };
    ensure!(!claim.is_being_deleted(), taken("is being deleted"));
    if spec.volume_name == wanted.id() {
        return Ok(Place::Own);
    }
    ensure!(spec.volume_name.is_empty(), taken("has another volume"));
    ensure!(spec.volume_mode == wanted.volume_mode, taken("has another volumeMode"));
    let fits = quantity::bytes(&spec.resources.requests.storage)
        .is_some_and(|bytes| bytes <= volume.source.size_bytes);
    ensure!(fits, taken("asks for more than the volume has"));
    ensure!(!cdi::writes_to(claim), taken("CDI would overwrite"));
    Ok(Place::Pending)
}

fn former_claim(wanted: &Wanted) -> Claim {
    let Wanted { namespace, name, class, access_modes, volume_mode, .. } = wanted;
    Claim {
        metadata: Metadata {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: NO_CLAIM.to_owned(),
            ..Metadata::default()
        },
        spec: ClaimSpec {
            volume_name: wanted.id().to_owned(),
            storage_class_name: class.clone(),
            access_modes: access_modes.clone(),
            volume_mode: volume_mode.clone(),
            ..ClaimSpec::default()
        },
        ..Claim::default()
    }
}
