//! The message of a verdict.

use std::time::Duration;

use super::decide::Row;
use super::verdict::{Reason, Settings};
use crate::facts::hotplug::Facts;

/// More volumes are only counted: KubeVirt puts the message into an event, which is cut after 1,024 bytes.
const MAX_NAMED_VOLUMES: usize = 8;

pub(super) fn message(facts: &Facts, row: &Row<'_>, held: Duration, settings: &Settings) -> String {
    let pod = format!("attachment pod {}/{}", facts.pod.namespace, facts.pod.name);
    let volumes = list(&row.volumes);
    let held_s = held.as_secs();
    let hold_s = settings.max_hold.as_secs();
    match row.reason {
        Reason::NotGuarded => {
            "the guard only checks deletions of attachment pods by KubeVirt's controller".to_owned()
        }
        Reason::NotRunning => format!("{pod} is not running, or is already terminating"),
        Reason::TriggerPod => format!("{pod} only triggers provisioning"),
        Reason::NamespaceGone => format!("the namespace of {pod} is terminating"),
        Reason::OwnerGone => format!("the virt-launcher pod that owns {pod} has ended or is terminating"),
        Reason::VmiFinal => format!("the VMI of {pod} has ended or is being deleted"),
        Reason::MigratedAway => format!("the VMI of {pod} runs on another node"),
        Reason::NodeGone => format!("the node of {pod} is deleted or out of service"),
        Reason::NothingInUse => format!("the VM uses no volume of this driver through {pod}"),
        Reason::Covered => format!("other attachment pods expose {volumes}"),
        Reason::WaitingReady => format!(
            "{pod} is kept until {volumes} of the VM are Ready for the replacement pod; held for {held_s} s, \
             at most {} s; see `rds-csi ctl hotplug`",
            settings.waiting_ready_limit.min(settings.max_hold).as_secs()
        ),
        Reason::Leaving => {
            format!("no other attachment pod has {volumes} of {pod}, but the claims are no longer bound")
        }
        Reason::LastHolder => format!(
            "{pod} is the last attachment pod that exposes {volumes} to a running VM; it is kept until \
             another attachment pod that exposes them is ready, or the VM has released them; held for \
             {held_s} s, at most {hold_s} s; see `rds-csi ctl hotplug`"
        ),
        Reason::HoldExpired => format!(
            "{pod} was kept for {held_s} s, and no other attachment pod exposes {volumes} to the running \
             VM; its deletion is allowed now, and only the node's in-use check protects the VM"
        ),
        Reason::Unknown => {
            let why = row.why.as_ref().map(ToString::to_string).unwrap_or_default();
            format!("the deletion of {pod} is allowed without a check of its volumes: {why}")
        }
    }
}

/// "volumes a, b and 3 more".
fn list(volumes: &[&str]) -> String {
    let named = volumes.iter().take(MAX_NAMED_VOLUMES).copied().collect::<Vec<_>>().join(", ");
    let noun = if volumes.len() == 1 { "volume" } else { "volumes" };
    match volumes.len().saturating_sub(MAX_NAMED_VOLUMES) {
        0 => format!("{noun} {named}"),
        more => format!("{noun} {named} and {more} more"),
    }
}
