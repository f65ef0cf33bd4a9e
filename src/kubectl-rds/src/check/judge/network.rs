//! Rules for the appliance's ports.

use serde_json::Value;

use super::ok;
use crate::check::facts::{Facts, Known};
use crate::check::probe::Port;
use crate::check::report::Status::{Failed, Unknown, Warning};
use crate::check::report::Verdict;
use crate::json::Fields;

fn no_address() -> Verdict {
    Unknown.with(
        "the appliance's address is not known",
        "Add --values FILE, or --set appliance.address=ADDRESS.",
    )
}

fn unresolved(address: &str) -> Verdict {
    Failed.with(
        format!("the name {address} does not resolve"),
        "Use the appliance's IP address, or correct the DNS.",
    )
}

fn endpoint(address: &str, port: u64) -> Option<String> {
    (!address.is_empty()).then(|| format!("port {port} of {address}"))
}

pub(super) fn storage_from_node(facts: &Facts, node: &Value) -> Known<Verdict> {
    let address = &facts.settings.storage_address;
    let Some(endpoint) = endpoint(address, facts.settings.nvme_port) else { return Ok(no_address()) };
    let has_exports = || facts.installation.as_ref().map_or(Ok(false), |one| one.has_attachments.clone());
    Ok(match facts.on_host(node.name())?.port("storage") {
        Port::Open => ok(format!("{endpoint} is open")),
        Port::Refused if has_exports()? => Failed.with(
            format!("{endpoint} refuses connections, although volumes are attached"),
            "Check appliance.nvmePort and the appliance's firewall. On a Linux server, run `rds-csi storage-server check`.",
        ),
        // The kernel's target listens only while it has an export.
        Port::Refused => ok(format!("{endpoint} is reached; nothing listens there until a volume is attached")),
        Port::Blocked(how) => Failed.with(
            format!("cannot reach {endpoint}: {how}"),
            "Open this TCP port for the nodes in the appliance's firewall, and check appliance.storageIP and the route.",
        ),
        Port::Unresolved => unresolved(address),
        Port::Unknown(why) => return Err(why),
    })
}

pub(super) fn storage_from_pod(facts: &Facts, node: &Value) -> Known<Verdict> {
    let settings = &facts.settings;
    let Some(storage) = endpoint(&settings.storage_address, settings.nvme_port) else {
        return Ok(no_address());
    };
    let (from_node, answer) = (facts.on_host(node.name())?.port("storage"), facts.in_pod(node.name())?);
    let reached = |endpoint: &str| {
        Warning.with(
            format!("pods reach {endpoint}, and so the volumes' data"),
            "Block this port for pods with a policy of your network plugin, before others use the cluster: docs/security.md.",
        )
    };
    let judge = |endpoint: &str, port| match (port, &from_node) {
        // While nothing listens, a reset shows that the packets arrive.
        (Port::Open, _) | (Port::Refused, Port::Refused) => Ok(Some(reached(endpoint))),
        (Port::Refused | Port::Blocked(_), Port::Open | Port::Refused) => Ok(None),
        (Port::Unknown(why), _) => Err(why),
        (Port::Unresolved, _) => Err("the appliance's name does not resolve in pods".to_owned()),
        (Port::Refused | Port::Blocked(_), _) => Err(format!("the node does not reach {storage} either")),
    };
    let mut found = judge(&storage, answer.port("storage"))?;
    let other = endpoint(&settings.management_address, settings.nvme_port);
    if let Some(other) = other.filter(|other| found.is_none() && *other != storage) {
        // The appliance may be set not to listen there, so only a connection counts.
        found = (answer.port("other") == Port::Open).then(|| reached(&other));
    }
    Ok(found.unwrap_or_else(|| ok(format!("{storage} is closed"))))
}

pub(super) fn ssh_from_pod(facts: &Facts, node: &Value) -> Known<Verdict> {
    let address = &facts.settings.management_address;
    let Some(endpoint) = endpoint(address, facts.settings.ssh_port) else { return Ok(no_address()) };
    let is_reached = facts.installation.as_ref().is_some_and(|one| one.leader_reaches_appliance);
    Ok(match facts.in_pod(node.name())?.port("ssh") {
        Port::Open => ok(format!("{endpoint} is open")),
        Port::Refused => Failed.with(
            format!("nothing listens on {endpoint}"),
            "Start the appliance's SSH server, or correct appliance.managementIP and appliance.sshPort.",
        ),
        // A policy may admit only the controllers.
        Port::Blocked(_) if is_reached => ok(format!("{endpoint} is closed for other pods, but the leader reaches the appliance")),
        Port::Blocked(how) => Failed.with(
            format!("pods cannot reach {endpoint}: {how}"),
            "Allow this TCP port for the controllers' pods in firewalls and network policies, and check appliance.managementIP.",
        ),
        Port::Unresolved => unresolved(address),
        Port::Unknown(why) => return Err(why),
    })
}
