//! Tests of `deploy/` that need no Kubernetes.
//!
//! - `chart`: runs Helm with each set of values in `values/`
//! - `alias`: the values `appliance.*` under their other name
//! - `appliance`, `ledger`: the appliance's address and keys, and the ledgers' volumes; `api_server` simulates
//!   what Helm finds in a cluster
//! - `appliances`: several appliances, and the classes that select them
//! - `conventions`: the values that most charts have; classes and pools by name
//! - `holds`: the admission policy for the annotations of attachment pods
//! - `pair`: an appliance that is a mirrored pair of servers
//! - `parameters`: the chart refuses the classes that a real controller refuses
//! - `schedules`: their CronJobs and permissions
//! - `scripts`: the builder of a release, ignored secrets, and the cgroups of test nodes
//! - `platforms`: CDI, Argo CD, wrapper charts and distributions
//! - `build`: the script `deploy/build`, and the five commands of the installation
//! - `supply_chain`: what a release is made of
//! - `trial`: the guards of `deploy/trial`
//! - `verdict`: the records of `tests/long` and the gate, which a release needs
//! - `by_case`: `tests/long --by-case pair` records a pass only if each case has passed on the same files
//! - `versions`: each build has a version of its own
//! - `strict`: each object fits its type in the Kubernetes API, without unknown fields; `custom` does this
//!   for CRDs
//! - `policy`: rules for the rendered objects; `broken` tests that each rule detects violations
//! - `settings`: the driver parses its rendered settings and command lines
//! - `manifests`: `deploy/manifests` is the rendered chart
//! - `monitoring`: alerts and dashboards use metrics that exist
//! - `pages`: commands, values, examples and messages in the user documentation
//! - `migration_from_go`: each step of the move from the Go driver
//! - `ledger_disks`: the script `deploy/ledger-disks`
//!
//! deploy/README.md lists what is not tested.

mod alias;
mod api_server;
mod appliance;
mod appliances;
mod backups;
mod broken;
mod build;
mod by_case;
mod changed_blocks;
mod chart;
mod conventions;
mod custom;
mod holds;
mod ledger;
mod ledger_disks;
mod manifests;
mod migration_from_go;
mod monitoring;
mod objects;
mod pages;
mod pair;
mod parameters;
mod platforms;
mod policy;
mod recovery;
mod schedules;
mod scripts;
mod settings;
mod strict;
mod supply_chain;
mod trial;
mod verdict;
mod versions;

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests lies in the workspace").to_owned()
}

/// Fails with all `mistakes`, one per line.
fn expect_none(rule: &str, mistakes: &[String]) {
    assert!(mistakes.is_empty(), "{rule}:\n  {}", mistakes.join("\n  "));
}
