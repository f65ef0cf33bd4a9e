//! Volumes that are on their way into the trash. Kubernetes deletes a volume only after its claim is gone and it is detached, so a
//! namespace is gone before the trash has all of its volumes.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::Options;
use crate::kubectl::Kubectl;
use crate::objects::{Claim, PersistentVolume};

const PATIENCE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_secs(2);

/// Names the claims of such volumes in the command's namespaces, and waits for them if the command means all. Returns those that are left.
pub(super) fn await_them(kubectl: &Kubectl, options: &Options) -> Result<Vec<String>> {
    let named = options.names.iter().filter_map(|name| Some(name.split_once('/')?.0));
    let namespaces = BTreeSet::from_iter(named.chain(options.namespace.as_deref()));
    let (mut late, until) = (on_their_way(kubectl, &namespaces)?, Instant::now() + PATIENCE);
    if !late.is_empty() {
        eprintln!("deleted, but not yet in the trash: {}", text::printable(&late.join(", ")));
    }
    while options.all && !options.dry_run && !late.is_empty() && Instant::now() < until {
        sleep(POLL);
        late = on_their_way(kubectl, &namespaces)?;
    }
    Ok(late)
}

fn on_their_way(kubectl: &Kubectl, namespaces: &BTreeSet<&str>) -> Result<Vec<String>> {
    let mut late = Vec::new();
    for namespace in namespaces {
        // Before the claims, or the volume of a new claim would seem to have lost it.
        let volumes = kubectl.list(&["pv"], |volume: &PersistentVolume| {
            volume.is_of_driver()
                && volume.spec.persistent_volume_reclaim_policy == "Delete"
                && volume.claim().0 == *namespace
        })?;
        let claims = kubectl
            .list(&["pvc", &format!("--namespace={namespace}")], |claim: &Claim| !claim.is_being_deleted())?;
        let staying = BTreeSet::from_iter(claims.iter().map(|claim| &claim.metadata.uid));
        for claim in volumes.iter().filter_map(|volume| volume.spec.claim_ref.as_ref()) {
            if !claim.uid.is_empty() && !staying.contains(&claim.uid) {
                late.push(format!("{namespace}/{}", claim.name));
            }
        }
    }
    Ok(late)
}
