//! The rules that turn facts into verdicts. A rule returns an error if a fact that it needs is unknown.

mod cluster;
mod hosts;
mod network;
mod nodes;
mod pairs;
mod takeover;

use super::facts::{CDI_CRD, Facts, Gap, Installation, Known};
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

/// The report so far.
struct Lines {
    report: Report,
    names_default_pool: bool,
}

impl Lines {
    fn add(&mut self, check: &'static str, pool: Option<&str>, node: Option<&str>, verdict: Known<Verdict>) {
        let pool = pool.filter(|name| *name != DEFAULT_APPLIANCE || self.names_default_pool);
        self.report.add(check, pool, node, verdict.unwrap_or_else(|gap| unknown(&gap)));
    }
}

pub(super) fn all(facts: &Facts) -> Report {
    let report = Report { is_installed: Some(facts.installation.is_some()), ..Report::default() };
    let mut lines = Lines { report, names_default_pool: facts.has_named_appliances() };
    let with_plugin = Vec::from_iter(facts.nodes.iter().filter(|node| facts.has_plugin(node)));
    of_cluster(&mut lines, facts);
    of_nodes(&mut lines, facts, &with_plugin);
    of_pools(&mut lines, facts, &with_plugin);
    of_ledger_disks(&mut lines, facts);
    for verdict in takeover::existing_volumes(facts) {
        lines.add("existing-volumes", None, None, Ok(verdict));
    }
    if let Some(installation) = &facts.installation {
        of_installation(&mut lines, facts, installation, &with_plugin);
    }
    lines.report
}

fn of_cluster(lines: &mut Lines, facts: &Facts) {
    for (check, rule) in OF_CLUSTER {
        lines.add(check, None, None, rule(facts));
    }
    let storage = pairs::controller_storage(facts);
    if facts.settings.has_pair() || storage.as_ref().is_ok_and(|verdict| verdict.status == Status::Failed) {
        lines.add("controller-storage", None, None, storage);
    }
    if !facts.settings.requires_detach_proof {
        let risk =
            "a volume can get a second writer, because Kubernetes is trusted that a node has disconnected";
        let remedy = "Set controller.requireDetachProof to true.";
        lines.add("detach-proof", None, None, Ok(Status::Warning.with(risk, remedy)));
    }
    match &facts.neighbours {
        Ok(neighbours) => {
            for (check, verdict) in neighbours.warnings(facts.has_crd(CDI_CRD) == Ok(true)) {
                lines.add(check, None, None, Ok(verdict));
            }
        }
        // An unknown list of CRDs has its lines above.
        Err(_) if facts.crds.is_err() => {}
        Err(gap) => lines.add("velero", None, None, Err(gap.clone())),
    }
}

fn of_nodes(lines: &mut Lines, facts: &Facts, with_plugin: &[&Node]) {
    for one in facts.settings.appliances.iter().filter(|one| !with_plugin.iter().any(|node| one.serves(node)))
    {
        let remedy = "Label the nodes that reach the pool, or correct topology and node.nodeSelector.";
        let verdict = Status::Failed.with("no node would run the node plugin", remedy);
        lines.add("plugin-nodes", Some(one.name.as_str()), None, Ok(verdict));
    }
    for (check, rule) in OF_NODES {
        for node in with_plugin {
            lines.add(check, None, Some(node.name()), rule(facts, node));
        }
    }
    for node in with_plugin {
        if let Some(verdict) = nodes::lacks_authentication(facts, node) {
            lines.add("authentication", None, Some(node.name()), Ok(verdict));
        }
    }
}

fn of_pools(lines: &mut Lines, facts: &Facts, with_plugin: &[&Node]) {
    let ledgers = facts.ledgers();
    let has_ledger = |node: &&Node| ledgers.is_empty() || ledgers.contains_key(node.name());
    let with_controller =
        Vec::from_iter(facts.nodes.iter().filter(has_ledger).filter(|node| facts.may_have_controller(node)));
    for one in &facts.settings.appliances {
        let name = Some(one.name.as_str());
        for (check, rule) in OF_STORAGE {
            for node in with_plugin.iter().filter(|node| one.serves(node)) {
                lines.add(check, name, Some(node.name()), rule(facts, one, node));
            }
        }
        for node in &with_controller {
            lines.add("ssh-from-pods", name, Some(node.name()), network::ssh_from_pod(facts, one, node));
            for verdict in network::ssh_to_pair(facts, one, node) {
                lines.add("ssh-from-pods", name, Some(node.name()), verdict);
            }
        }
        for verdict in pairs::state(facts, one) {
            lines.add("pair", name, None, Ok(verdict));
        }
    }
}

fn of_ledger_disks(lines: &mut Lines, facts: &Facts) {
    let ledgers = facts.ledgers();
    if ledgers.is_empty() {
        lines.add("ledger-disk", None, None, nodes::no_ledgers(facts));
    }
    for (node, directory) in &ledgers {
        lines.add("ledger-disk", None, Some(node), nodes::ledger_disk(facts, node, directory));
        if let Some(verdict) = nodes::unfit_medium(facts, node, directory) {
            lines.add("ledger-medium", None, Some(node), Ok(verdict));
        }
    }
}

fn of_installation(lines: &mut Lines, facts: &Facts, installation: &Installation, with_plugin: &[&Node]) {
    let gateways = installation.gateways();
    for node in with_plugin.iter().filter(|_| !gateways.is_empty()) {
        lines.add(
            "gateway-from-nodes",
            None,
            Some(node.name()),
            network::gateways_from_node(facts, &gateways, node),
        );
    }
    if let Some(reached) = &installation.webhook {
        lines.add("webhook-from-api", None, None, network::webhook(reached));
    }
    lines.add("driver-pods", None, None, Ok(cluster::driver_pods(facts, installation)));
    for (appliance, verdict) in cluster::driver_status(installation) {
        lines.add("driver-status", appliance, None, verdict);
    }
    if let Some(verdict) = cluster::recovery(installation) {
        lines.add("node-recovery", None, None, Ok(verdict));
    }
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
