//! The rules that turn facts into verdicts. A rule returns an error if a fact that it needs is unknown.

mod cluster;
mod hosts;
mod network;
mod nodes;
mod pairs;
mod takeover;

use super::facts::{CDI_CRD, Facts, Gap, Known};
use super::report::{Report, Status, Verdict};
use super::settings::Appliance;
use crate::DEFAULT_APPLIANCE;
use crate::objects::Node;

type ClusterRule = fn(&Facts) -> Known<Verdict>;
type NodeRule = fn(&Facts, &Node) -> Known<Verdict>;
type StorageRule = fn(&Facts, &Appliance, &Node) -> Known<Verdict>;

const OF_CLUSTER: [(&str, ClusterRule); 6] = [
    ("kubernetes", cluster::version),
    ("pod-security", cluster::pod_security),
    ("controller-nodes", cluster::controller_nodes),
    ("snapshot-crds", cluster::snapshot_crds),
    ("kubevirt-namespace", cluster::kubevirt_namespace),
    ("cdi-version", cluster::cdi_version),
];

/// For each node that runs the node plugin.
const OF_NODES: [(&str, NodeRule); 8] = [
    ("modules", nodes::modules),
    ("machine-id", nodes::machine_id),
    ("kubelet-directory", nodes::kubelet_directory),
    ("pid-namespace", hosts::pid_namespace),
    ("host-mounts", hosts::mounts),
    ("shutdown", hosts::shutdown),
    ("device-ownership", nodes::device_ownership),
    ("guest-disks", nodes::guest_disks),
];

/// For each of these nodes and each appliance in its topology.
const OF_STORAGE: [(&str, StorageRule); 2] =
    [("storage-from-nodes", network::storage_from_node), ("storage-from-pods", network::storage_from_pod)];

fn ok(message: impl Into<String>) -> Verdict {
    Status::Ok.with(message, "")
}

pub(super) fn all(facts: &Facts) -> Report {
    let mut report = Report { is_installed: Some(facts.installation.is_some()), ..Report::default() };
    let mut add =
        |check: &'static str, appliance: Option<&str>, node: Option<&str>, verdict: Known<Verdict>| {
            let appliance =
                appliance.filter(|name| *name != DEFAULT_APPLIANCE || facts.has_named_appliances());
            report.add(check, appliance, node, verdict.unwrap_or_else(|gap| unknown(&gap)));
        };
    for (check, rule) in OF_CLUSTER {
        add(check, None, None, rule(facts));
    }
    let storage = pairs::controller_storage(facts);
    if facts.settings.has_pair() || storage.as_ref().is_ok_and(|verdict| verdict.status == Status::Failed) {
        add("controller-storage", None, None, storage);
    }
    if !facts.settings.requires_detach_proof {
        let risk =
            "a volume can get a second writer, because Kubernetes is trusted that a node has disconnected";
        let remedy = "Set controller.requireDetachProof to true.";
        add("detach-proof", None, None, Ok(Status::Warning.with(risk, remedy)));
    }
    match &facts.neighbours {
        Ok(neighbours) => {
            for (check, verdict) in neighbours.warnings(facts.has_crd(CDI_CRD) == Ok(true)) {
                add(check, None, None, Ok(verdict));
            }
        }
        // An unknown list of CRDs has its lines above.
        Err(_) if facts.crds.is_err() => {}
        Err(gap) => add("velero", None, None, Err(gap.clone())),
    }
    let appliances = &facts.settings.appliances;
    let with_plugin = Vec::from_iter(facts.nodes.iter().filter(|node| facts.has_plugin(node)));
    for one in appliances.iter().filter(|one| !with_plugin.iter().any(|node| one.serves(node))) {
        let remedy = "Label the nodes that reach the pool, or correct topology and node.nodeSelector.";
        let verdict = Status::Failed.with("no node would run the node plugin", remedy);
        add("plugin-nodes", Some(one.name.as_str()), None, Ok(verdict));
    }
    for (check, rule) in OF_NODES {
        for node in &with_plugin {
            add(check, None, Some(node.name()), rule(facts, node));
        }
    }
    for node in &with_plugin {
        if let Some(verdict) = nodes::lacks_authentication(facts, node) {
            add("authentication", None, Some(node.name()), Ok(verdict));
        }
    }
    let ledgers = facts.ledgers();
    let has_ledger = |node: &&Node| ledgers.is_empty() || ledgers.contains_key(node.name());
    let with_controller =
        Vec::from_iter(facts.nodes.iter().filter(has_ledger).filter(|node| facts.may_have_controller(node)));
    for one in appliances {
        let name = Some(one.name.as_str());
        for (check, rule) in OF_STORAGE {
            for node in with_plugin.iter().filter(|node| one.serves(node)) {
                add(check, name, Some(node.name()), rule(facts, one, node));
            }
        }
        for node in &with_controller {
            add("ssh-from-pods", name, Some(node.name()), network::ssh_from_pod(facts, one, node));
            for verdict in network::ssh_to_pair(facts, one, node) {
                add("ssh-from-pods", name, Some(node.name()), verdict);
            }
        }
        for verdict in pairs::state(facts, one) {
            add("pair", name, None, Ok(verdict));
        }
    }
    if ledgers.is_empty() {
        add("ledger-disk", None, None, nodes::no_ledgers(facts));
    }
    for (node, directory) in &ledgers {
        add("ledger-disk", None, Some(node), nodes::ledger_disk(facts, node, directory));
        if let Some(verdict) = nodes::unfit_medium(facts, node, directory) {
            add("ledger-medium", None, Some(node), Ok(verdict));
        }
    }
    for verdict in takeover::existing_volumes(facts) {
        add("existing-volumes", None, None, Ok(verdict));
    }
    if let Some(installation) = &facts.installation {
        let gateways = installation.gateways();
        for node in with_plugin.iter().filter(|_| !gateways.is_empty()) {
            add(
                "gateway-from-nodes",
                None,
                Some(node.name()),
                network::gateways_from_node(facts, &gateways, node),
            );
        }
        if let Some(reached) = &installation.webhook {
            add("webhook-from-api", None, None, network::webhook(reached));
        }
        add("driver-pods", None, None, Ok(cluster::driver_pods(facts, installation)));
        for (appliance, verdict) in cluster::driver_status(installation) {
            add("driver-status", appliance, None, verdict);
        }
        if let Some(verdict) = cluster::recovery(installation) {
            add("node-recovery", None, None, Ok(verdict));
        }
    }
    report
}

fn unknown(gap: &Gap) -> Verdict {
    let remedy = match gap {
        Gap::ProbeTimeout { .. } => "Check that the node starts pods, or raise --timeout.",
        // kubectl and kubelets report these only as text.
        Gap::Other(why) if why.contains("Forbidden") => {
            "Ask an administrator to run this command, or to allow what was refused."
        }
        Gap::Other(why) if why.contains("Image") || why.contains("the image") => {
            "Name an image with busybox that the nodes can pull: --image."
        }
        Gap::Other(_) => "Run the check again once that is resolved.",
    };
    Status::Unknown.with(gap.to_string(), remedy)
}
