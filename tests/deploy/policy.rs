//! Rules for the rendered objects, one function each. `broken` tests that each rule detects violations.

mod access;
mod availability;
mod containers;
mod host;

use crate::chart::{SETS, render};
use crate::expect_none;
use crate::objects::Objects;

/// Returns the violations of a rule in the objects of one rendering.
pub(crate) type Rule = fn(&Objects) -> Vec<String>;

pub(crate) const RULES: &[(&str, Rule)] = &[
    ("no wildcard in RBAC, and no permission to grant permissions", access::no_wildcards),
    ("no permission to write pods", access::no_pods_written),
    ("keys stay on the controllers' nodes", access::keys_stay_on_trusted_nodes),
    ("Secrets are read by name only", access::secrets_by_name),
    ("no rendered object contains a secret", access::no_secret_values),
    ("references resolve", access::references),
    ("node plugins get no key and no permissions", access::nodes_are_unprivileged),
    ("webhooks fail open, within 2 s, and only for attachment pods and new VMs", access::webhooks_are_narrow),
    ("every container that serves a port has probes", containers::probes),
    ("every container has resources", containers::resources),
    ("every image has a fixed version", containers::images),
    ("containers that do not need the host are confined", containers::confined),
    ("replicas can reach each other and run on different nodes", availability::replicas),
    ("a drain evicts one replica at a time", availability::disruption_budget),
    ("a replica transfers its leadership before it stops", availability::hand_over),
    ("the ledger is not on a volume of this driver", availability::raft_data),
    ("sidecars fail over quickly", availability::sidecars),
    ("the node plugin has the access to the host that it needs", host::node_plugin),
];

#[test]
fn every_rule_holds_for_every_set() {
    for set in SETS {
        let objects = render(set);
        for (name, rule) in RULES {
            expect_none(&format!("{set}: {name}"), &rule(&objects));
        }
    }
}
