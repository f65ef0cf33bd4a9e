//! The rules that turn facts into verdicts. A rule returns an error if a fact that it needs is unknown.

mod cluster;
mod network;
mod nodes;

use serde_json::Value;

use super::facts::{Facts, Known};
use super::report::{Report, Status, Verdict};
use crate::json::Fields;

type ClusterRule = fn(&Facts) -> Known<Verdict>;
type NodeRule = fn(&Facts, &Value) -> Known<Verdict>;

const OF_CLUSTER: [(&str, ClusterRule); 5] = [
    ("kubernetes", cluster::version),
    ("pod-security", cluster::pod_security),
    ("controller-nodes", cluster::controller_nodes),
    ("snapshot-crds", cluster::snapshot_crds),
    ("kubevirt-namespace", cluster::kubevirt_namespace),
];

/// For each node that runs the node plugin.
const OF_NODES: [(&str, NodeRule); 6] = [
    ("modules", nodes::modules),
    ("machine-id", nodes::machine_id),
    ("kubelet-directory", nodes::kubelet_directory),
    ("device-ownership", nodes::device_ownership),
    ("storage-from-nodes", network::storage_from_node),
    ("storage-from-pods", network::storage_from_pod),
];

fn ok(message: impl Into<String>) -> Verdict {
    Status::Ok.with(message, "")
}

pub(super) fn all(facts: &Facts) -> Report {
    let mut report = Report { is_installed: facts.installation.is_some(), ..Report::default() };
    let mut add = |check, node: Option<&str>, verdict: Known<Verdict>| {
        report.add(check, node, verdict.unwrap_or_else(|why| unknown(&why)));
    };
    for (check, rule) in OF_CLUSTER {
        add(check, None, rule(facts));
    }
    let with_plugin = Vec::from_iter(facts.nodes.iter().filter(|node| facts.has_plugin(node)));
    if with_plugin.is_empty() {
        let remedy = "Label the nodes that reach the appliance, or correct topology and node.nodeSelector.";
        add("plugin-nodes", None, Ok(Status::Failed.with("no node would run the node plugin", remedy)));
    }
    for (check, rule) in OF_NODES {
        for node in &with_plugin {
            add(check, Some(node.name()), rule(facts, node));
        }
    }
    let ledgers = facts.ledgers();
    let has_ledger = |node: &&Value| ledgers.is_empty() || ledgers.contains_key(node.name());
    for node in facts.nodes.iter().filter(has_ledger).filter(|node| facts.may_have_controller(node)) {
        add("ssh-from-pods", Some(node.name()), network::ssh_from_pod(facts, node));
    }
    if ledgers.is_empty() {
        add("ledger-disk", None, nodes::no_ledgers(facts));
    }
    for (node, directory) in &ledgers {
        add("ledger-disk", Some(node), nodes::ledger_disk(facts, node, directory));
    }
    if let Some(installation) = &facts.installation {
        add("driver-pods", None, Ok(cluster::driver_pods(facts, installation)));
        for verdict in cluster::driver_status(installation) {
            add("driver-status", None, verdict);
        }
    }
    report
}

fn unknown(why: &str) -> Verdict {
    let remedy = match why {
        _ if why.contains("Forbidden") => {
            "Ask an administrator to run this command, or to allow what was refused."
        }
        _ if why.contains("Image") || why.contains("the image") => {
            "Name an image with busybox that the nodes can pull: --image."
        }
        _ if why.contains("did not finish within") => "Check that the node starts pods, or raise --timeout.",
        _ => "Run the check again once that is resolved.",
    };
    Status::Unknown.with(why, remedy)
}
