//! Volumes that are on their way into the trash. Kubernetes deletes a volume only after its claim is gone and it is detached, so a
//! namespace is gone before the trash has all of its volumes.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::Options;
use crate::DRIVER;
use crate::json::Fields;
use crate::kubectl::Kubectl;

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
        let volumes = kubectl.list(&["pv"], |volume| {
            volume.text("/spec/csi/driver") == DRIVER
                && volume.text("/spec/persistentVolumeReclaimPolicy") == "Delete"
                && volume.text("/spec/claimRef/namespace") == *namespace
        })?;
        let claims =
            kubectl.list(&["pvc", &format!("--namespace={namespace}")], |claim| !claim.is_being_deleted())?;
        let staying = BTreeSet::from_iter(claims.iter().map(|claim| claim.text("/metadata/uid")));
        for claim in volumes.iter().map(|volume| &volume["spec"]["claimRef"]) {
            if claim["uid"].as_str().is_some_and(|uid| !staying.contains(uid)) {
                late.push(format!("{namespace}/{}", claim.text("/name")));
            }
        }
    }
    Ok(late)
}
