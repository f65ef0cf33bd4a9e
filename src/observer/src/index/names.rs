//! What volumes are called in Kubernetes, for people. Old facts are good enough for that.

use std::collections::BTreeMap;

use types::VolumeId;

use super::Index;
use crate::facts::{ClaimRef, VmiPhase};

/// Finds the names of many volumes with one pass over the VMs.
#[derive(Debug)]
pub struct Names<'a> {
    index: &'a Index,
    /// By the namespace and the name of a claim.
    vms: BTreeMap<(&'a str, &'a str), Vec<&'a str>>,
}

impl Index {
    pub fn names(&self) -> Names<'_> {
        let mut vms = BTreeMap::<_, Vec<&str>>::new();
        let known = self.vmis.last_known().into_iter().flat_map(BTreeMap::values);
        for vmi in known.filter(|vmi| vmi.phase != VmiPhase::Final) {
            for claim in &vmi.claims {
                let users = vms.entry((vmi.namespace.as_str(), claim.as_str())).or_default();
                if users.last() != Some(&vmi.name.as_str()) {
                    users.push(&vmi.name);
                }
            }
        }
        Names { index: self, vms }
    }
}

impl Names<'_> {
    /// The volume's claim, and the running VMs that have the claim as a disk.
    ///
    /// A volume that has outlived its claim has no names: another volume may be bound to a new claim of that name.
    pub fn of(&self, volume: &VolumeId) -> Option<(ClaimRef, Vec<String>)> {
        let claim = self.index.find_claim(volume).ok()??;
        let claims = self.index.claims.last_known().ok()?;
        let existing = claims.get(&(claim.namespace.clone(), claim.name.clone()))?;
        if claim.uid.as_ref().is_some_and(|uid| *uid != existing.uid) {
            return None;
        }
        let vms = self.vms.get(&(claim.namespace.as_str(), claim.name.as_str()));
        let vms = vms.into_iter().flatten().map(|vm| (*vm).to_owned()).collect();
        Some((claim, vms))
    }
}
