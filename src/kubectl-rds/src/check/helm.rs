//! Has Helm render the chart, which is part of this program, with `--values` and `--set`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, fs};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use super::manifests::{LedgerValues, Manifests, Values};
use super::settings::{self, Appliance, NOT_GIVEN, Settings};
use crate::{DEFAULT_APPLIANCE, json, kubectl};

const CHART: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/chart.rs"));
/// A further template, which shows the values as Helm has merged them.
const VALUES_TEMPLATE: &str = r#"kind: Values
{{- $pools := mergeOverwrite (deepCopy (.Values.appliances | default dict)) (deepCopy (.Values.pools | default dict)) }}
values: {{ set (deepCopy .Values) "appliances" $pools | toJson }}
"#;
/// The check examines the nodes and the snapshots' CRDs itself, and needs no image.
const FLAGS: [&str; 3] = [
    "--namespace=rds-csi",
    "--api-versions=snapshot.storage.k8s.io/v1",
    "--set=node.enabled=true,image.repository=unused",
];
/// The values whose default is an appliance's `address`.
const ADDRESSES: [&str; 2] = ["managementIP", "storageIP"];
const NOT_STARTED: &str = "--values and --set need the program helm; install Helm 3.14 or newer in PATH, or leave these \
    flags out to check the installed values or the chart's defaults";

/// Helm's reasons for refusing the values.
#[derive(Debug)]
pub(super) struct Refusal(pub(super) String);

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Values that the chart's schema accepts.
pub(super) struct Given<'a> {
    helm: &'a Path,
    chart: TempDir,
    /// Each with a copy, as a pipe can be read only once.
    pub(super) files: Vec<(&'a PathBuf, NamedTempFile)>,
    assignments: &'a [String],
    /// With the defaults of `values.yaml`.
    values: Values,
}

impl<'a> Given<'a> {
    pub(super) fn new(helm: &'a Path, files: &'a [PathBuf], assignments: &'a [String]) -> Result<Self> {
        let copy = |file: &'a PathBuf| {
            let copy = text::read_text(file).and_then(|text| private_file(&text));
            Ok((file, copy.with_context(|| format!("cannot read the values in {}", file.display()))?))
        };
        let files = files.iter().map(copy).collect::<Result<_>>()?;
        let mut given =
            Self { helm, chart: tempfile::tempdir()?, files, assignments, values: Values::default() };
        // The chart's own templates refuse incomplete values, so they are left out until it is known what is missing.
        given.unpack(CHART.iter().filter(|(name, _)| !name.starts_with("templates/")))?;
        given.unpack([&("templates/values.yaml", VALUES_TEMPLATE.as_bytes())])?;
        given.values = given.render(&json!({}), false)?.values.unwrap_or_default();
        given.unpack(CHART)?;
        Ok(given)
    }

    /// The settings after an installation or an upgrade with these values.
    pub(super) fn apply_to(&self, installed: Option<&Settings>) -> Result<Settings> {
        let mut base = installed.map_or_else(|| json!({}), values_of);
        complete(&mut base, &self.values)?;
        Settings::read(&self.render(&base, installed.is_some())?)
    }

    fn unpack<'f>(&self, files: impl IntoIterator<Item = &'f (&'f str, &'f [u8])>) -> Result<()> {
        for (name, content) in files {
            let path = self.chart.path().join(name);
            let written =
                path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, content));
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// The given values take precedence over `base`. Helm does not contact the cluster.
    fn render(&self, base: &Value, is_upgrade: bool) -> Result<Manifests> {
        let (base, (major, minor)) = (private_file(&base.to_string())?, settings::oldest_kubernetes()?);
        let mut helm = Command::new(self.helm);
        helm.args(["template", "rds-csi"])
            .arg(self.chart.path())
            .arg(format!("--kube-version={major}.{minor}.0"));
        if is_upgrade {
            helm.arg("--is-upgrade");
        }
        for file in [&base].into_iter().chain(self.files.iter().map(|(_, copy)| copy)) {
            helm.arg("--values").arg(file.path());
        }
        helm.args(self.assignments.iter().map(|assignment| format!("--set={assignment}"))).args(FLAGS);
        let output = kubectl::output(&mut helm).map_err(|error| self.explain(error))?;
        serde_saphyr::from_multiple(&output)
            .map(Manifests::read)
            .context("cannot read the output of `helm template`")
    }

    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return anyhow!(NOT_STARTED);
        }
        let Some(mut reasons) = reasons_in(&error.to_string()) else { return error.context("helm failed") };
        for (file, copy) in &self.files {
            reasons = reasons.replace(&*copy.path().to_string_lossy(), &file.to_string_lossy());
        }
        anyhow!(Refusal(reasons))
    }
}

/// Only its owner can read it: the values may have a private key.
fn private_file(content: &str) -> io::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(content.as_bytes())?;
    Ok(file)
}

/// Helm's error without the place in the template, and with values named as for `--set`.
pub(super) fn reasons_in(printed: &str) -> Option<String> {
    let error = printed.split_once("Error: ")?.1.split("\n\nUse --debug").next()?.trim();
    if let Some(rest) = error.strip_prefix("execution error at (") {
        return Some(rest.split_once("): ")?.1.to_owned());
    }
    let of_schema = |reason: &str| match reason.strip_prefix("at '").and_then(|rest| rest.split_once("': ")) {
        Some(("", why)) => why.to_owned(),
        Some((pointer, why)) => format!("{}: {why}", pointer.trim_start_matches('/').replace('/', ".")),
        None => reason.to_owned(),
    };
    let listed =
        Vec::from_iter(error.lines().filter_map(|line| line.trim().strip_prefix("- ")).map(of_schema));
    Some(if listed.is_empty() { error.to_owned() } else { listed.join("; ") })
}

/// Values that lead to the installed settings. Helm's record of the release has them too, but Argo CD and kustomize leave none.
fn values_of(installed: &Settings) -> Value {
    let all = &installed.appliances;
    let is_shared = |one: &&Appliance| {
        one.name == DEFAULT_APPLIANCE || all.iter().all(|other| other.topology == one.topology)
    };
    let topology = all.iter().find(is_shared).map(|one| one.topology.clone()).unwrap_or_default();
    // The chart adds `topology` to the selector.
    let mut node_selector = installed.node_selector.clone();
    node_selector.retain(|name, value| topology.get(name) != Some(&*value));
    let mut values = json!({
        "topology": topology,
        "controller": {
            "replicas": installed.replicas, "requireDetachProof": installed.requires_detach_proof,
            "raft": {"heartbeatMs": installed.heartbeat_ms, "electionMinMs": installed.election_min_ms, "electionMaxMs": installed.election_max_ms},
            "nodeSelector": installed.controller_selector, "tolerations": installed.controller_tolerations,
        },
        "raftData": {"storageClassName": installed.ledger_class, "hostPath": installed.ledger_host_path},
        "node": {
            "kubeletDirectory": installed.kubelet_directory, "modprobe": installed.modprobe,
            "modules": installed.modules, "nodeSelector": node_selector, "udevRule": installed.udev_rule,
            "nestedPidNamespace": installed.nested_pid_namespace,
        },
        "hotplug": installed.kubevirt_namespace.as_ref().map_or(json!({"enabled": false}), |name| json!({"kubevirtNamespace": name})),
        "snapshots": {"enabled": installed.snapshots.map_or(json!("auto"), Value::from)},
    });
    // A release without this value would get the default.
    if installed.shutdown_seconds > 0 {
        values["node"]["shutdownSeconds"] = json!(installed.shutdown_seconds);
    }
    for one in all {
        let section = section_of(&mut values, &one.name);
        *section = json!({
            "kind": if one.is_linux { "linux" } else { "routeros" }, "labels": one.labels,
            "managementIP": one.management_address, "sshPort": one.ssh_port, "sshUser": one.ssh_user,
            "storageIP": one.storage_address, "nvmePort": one.nvme_port, "pair": {"servers": one.pair_servers},
        });
        if one.topology != topology {
            section["topology"] = json!(one.topology);
        }
    }
    values
}

fn section_of<'a>(values: &'a mut Value, appliance: &str) -> &'a mut Value {
    if appliance == DEFAULT_APPLIANCE {
        &mut values["appliance"]
    } else {
        &mut values["appliances"][appliance]
    }
}

/// Adds stand-ins for the values that the chart requires, and removes those that `given` sets under another name.
fn complete(base: &mut Value, given: &Values) -> Result<()> {
    let installed: Values = json::parse("the installed values", base.clone())?;
    let has_alias = |name: &str| given.rds.get(name).is_some_and(|value| *value != "" && *value != json!([]));
    let mut names = Vec::from_iter(given.appliances.keys().chain(installed.appliances.keys()).cloned());
    let has_default = names.is_empty()
        || !given.appliance.management_ip.is_empty()
        || !given.appliance.storage_ip.is_empty()
        || ADDRESSES.into_iter().any(has_alias);
    names.push(DEFAULT_APPLIANCE.to_owned());
    for (index, name) in names.iter().enumerate() {
        let is_default = name == DEFAULT_APPLIANCE;
        let section = section_of(base, name);
        section["basePath"] = json!("/volumes");
        // It stands for the keys.
        section["secretName"] = json!(NOT_GIVEN);
        if !is_default || has_default {
            section["address"] = json!(format!("{index}.{NOT_GIVEN}"));
        }
        let own = if is_default { Some(&given.appliance) } else { given.appliances.get(name) };
        let is_replaced = |value: &str| {
            is_default && has_alias(value)
                || given.pools.get(name).is_some_and(|pool| !pool[value].is_null())
                || own.is_some_and(|own| !own.address.is_empty()) && ADDRESSES.contains(&value)
        };
        if let Some(table) = section.as_object_mut() {
            table.retain(|value, _| !is_replaced(value));
        }
    }
    if has_ledgers(&given.raft_data) {
        base["raftData"] = json!({});
    } else if !has_ledgers(&installed.raft_data) {
        base["raftData"] = json!({"storageClassName": NOT_GIVEN});
    }
    Ok(())
}

fn has_ledgers(values: &LedgerValues) -> bool {
    !values.nodes.is_empty() || !values.storage_class_name.is_empty() || !values.host_path.is_empty()
}
