//! Rules for an appliance's ports.

use super::ok;
use crate::check::facts::{Facts, Gateway, Known};
use crate::check::probe::{Port, on_server};
use crate::check::report::Status::{Failed, Unknown, Warning};
use crate::check::report::Verdict;
use crate::check::settings::Appliance;
use crate::objects::Node;
use crate::pair;

fn no_address(Appliance { section, .. }: &Appliance) -> Verdict {
    Unknown.with(
        "the server's address is not known",
        format!("Add --values FILE, or --set {section}.address=ADDRESS."),
    )
}

fn unresolved(address: &str) -> Verdict {
    Failed.with(
        format!("the name {address} does not resolve"),
        "Use the server's IP address, or correct the DNS.",
    )
}

fn endpoint(address: &str, port: u64) -> Option<String> {
    (!address.is_empty()).then(|| format!("port {port} of {address}"))
}

pub(super) fn storage_from_node(facts: &Facts, appliance: &Appliance, node: &Node) -> Known<Verdict> {
    let Appliance { storage_address: address, section, .. } = appliance;
    let Some(endpoint) = endpoint(address, appliance.nvme_port) else { return Ok(no_address(appliance)) };
    Ok(match facts.on_host(node.name())?.port_of("storage", appliance) {
        Port::Open => ok(format!("{endpoint} is open")),
        Port::Refused if facts.has_attachments(appliance)? => Failed.with(
            format!("{endpoint} refuses connections, although volumes are attached"),
            format!("Check {section}.nvmePort and the server's firewall. On a Linux server, check the setting `listen`, and run `rds-csi storage-server check`, with `--pool` for a further pool."),
        ),
        // The kernel's target listens only while it has an export.
        Port::Refused => ok(format!("{endpoint} is reached; nothing listens there until a volume is attached")),
        Port::Blocked(how) => Failed.with(
            format!("cannot reach {endpoint}: {how}"),
            format!("Open this TCP port for the nodes in the server's firewall, and check {section}.storageIP and the route. If the route leads through another node, set node.routedNodes. A server with only_nodes admits a node once its plugin runs, and not through NAT."),
        ),
        Port::Unresolved => unresolved(address),
        Port::Unknown(why) => return Err(why.into()),
    })
}

pub(super) fn storage_from_pod(facts: &Facts, appliance: &Appliance, node: &Node) -> Known<Verdict> {
    let Some(storage) = endpoint(&appliance.storage_address, appliance.nvme_port) else {
        return Ok(no_address(appliance));
    };
    let (from_node, answer) =
        (facts.on_host(node.name())?.port_of("storage", appliance), facts.in_pod(node.name())?);
    let reached = |endpoint: &str| {
        Warning.with(
            format!("pods reach {endpoint}, and so the volumes' data"),
            "Block it before others use the cluster. The node plugin does so once it runs with this pool and node.blockPods. If it already \
             does and its log has no warning, your network plugin bypasses nftables, and needs a policy: docs/network-policy.md.",
        )
    };
    let judge = |endpoint: &str, port| match (port, &from_node) {
        // While nothing listens, a reset shows that the packets arrive.
        (Port::Open, _) | (Port::Refused, Port::Refused) => Ok(Some(reached(endpoint))),
        (Port::Refused | Port::Blocked(_), Port::Open | Port::Refused) => Ok(None),
        (Port::Unknown(why), _) => Err(why),
        (Port::Unresolved, _) => Err("the server's name does not resolve in pods".to_owned()),
        (Port::Refused | Port::Blocked(_), _) => Err(format!("the node does not reach {storage} either")),
    };
    let mut found = judge(&storage, answer.port_of("storage", appliance))?;
    let other = endpoint(&appliance.management_address, appliance.nvme_port);
    if let Some(other) = other.filter(|other| found.is_none() && *other != storage) {
        // The appliance may be set not to listen there, so only a connection counts.
        found = (answer.port_of("other", appliance) == Port::Open).then(|| reached(&other));
    }
    // The primary of a pair also listens on its own address.
    for (index, address) in appliance.pair_servers.iter().enumerate() {
        if found.is_none() && answer.port_of(&on_server("other", index), appliance) == Port::Open {
            found = Some(reached(&format!("port {} of {address}", appliance.nvme_port)));
        }
    }
    Ok(found.unwrap_or_else(|| ok(format!("{storage} is closed"))))
}

pub(super) fn ssh_from_pod(facts: &Facts, appliance: &Appliance, node: &Node) -> Known<Verdict> {
    let address = &appliance.management_address;
    if address.is_empty() {
        return Ok(no_address(appliance));
    }
    let is_reached = facts.installation.as_ref().is_some_and(|one| one.leader_reaches(&appliance.name));
    ssh(facts.in_pod(node.name())?.port_of("ssh", appliance), appliance, address, "managementIP", is_reached)
}

/// One verdict for each server of a pair.
pub(super) fn ssh_to_pair(facts: &Facts, appliance: &Appliance, node: &Node) -> Vec<Known<Verdict>> {
    // `ssh_from_pod` reports a probe that has failed.
    let Ok(answer) = facts.in_pod(node.name()) else { return Vec::new() };
    let installed = facts.installation.as_ref().and_then(|one| one.pair(&appliance.name));
    let servers = installed.map(|found| found.servers.as_slice()).unwrap_or_default();
    let judge = |(index, address): (usize, &String)| {
        let is_reached = servers.iter().any(|server| server.address == *address && pair::answers(server));
        ssh(
            answer.port_of(&on_server("ssh", index), appliance),
            appliance,
            address,
            "pair.servers",
            is_reached,
        )
    };
    appliance.pair_servers.iter().enumerate().map(judge).collect()
}

/// `value` is the name of the chart's value that has the address. With `is_reached`, the leader logs in there.
fn ssh(port: Port, appliance: &Appliance, address: &str, value: &str, is_reached: bool) -> Known<Verdict> {
    let (section, endpoint) = (&appliance.section, format!("port {} of {address}", appliance.ssh_port));
    Ok(match port {
        Port::Open => ok(format!("{endpoint} is open")),
        Port::Refused => Failed.with(
            format!("nothing listens on {endpoint}"),
            format!("Start the server's SSH server, or correct {section}.{value} and {section}.sshPort."),
        ),
        // A policy may admit only the controllers.
        Port::Blocked(_) if is_reached => ok(format!("{endpoint} is closed for other pods, but the leader reaches the pool")),
        Port::Blocked(how) => Failed.with(
            format!("pods cannot reach {endpoint}: {how}"),
            format!("Allow this TCP port for the controllers' pods in firewalls and network policies, and check {section}.{value}."),
        ),
        Port::Unresolved => unresolved(address),
        Port::Unknown(why) => return Err(why.into()),
    })
}

/// Only one controller may be the leader, so a node needs each.
pub(super) fn gateways_from_node(facts: &Facts, gateways: &[Gateway], node: &Node) -> Known<Verdict> {
    let answer = facts.on_host(node.name())?;
    for Gateway { pod, port, .. } in gateways {
        let how = match answer.port(pod) {
            Port::Open => continue,
            Port::Blocked(how) => how,
            Port::Refused => "the connection is refused".to_owned(),
            Port::Unresolved => return Err("the controller's address is invalid".into()),
            Port::Unknown(why) => return Err(why.into()),
        };
        return Ok(Failed.with(
            format!("cannot reach port {port} of {pod}: {how}"),
            "Empty networkPolicy.gatewayFrom, or add the addresses from which nodes reach pods; on an overlay, those are in the pods' \
             network (docs/security.md).",
        ));
    }
    Ok(ok("each controller's port is open"))
}

/// `failure` is why the API server has not reached a controller.
pub(super) fn webhook(failure: &Known<Option<String>>) -> Known<Verdict> {
    Ok(match failure.clone()? {
        None => ok("the API server reaches the controllers"),
        Some(why) => Failed.with(
            format!("the API server does not reach the webhooks, so hotplugged volumes are not protected: {why}"),
            "Empty networkPolicy.webhookFrom, or add the addresses from which the API servers reach pods (docs/security.md).",
        ),
    })
}
