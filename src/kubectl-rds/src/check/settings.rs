//! The driver's settings that the check needs, from the chart's objects: the installed ones, or those that Helm has rendered.

use std::collections::BTreeSet;

use anyhow::{Context, Result};

use super::manifests::{ApplianceConfig, Config, Manifests};
use crate::DEFAULT_APPLIANCE;
use crate::json::{self, partial};
use crate::objects::{Container, Labels, Node, NodeSelector, PodSpec, Toleration, Workload};

const CHART: &str = include_str!("../../../../deploy/chart/Chart.yaml");
/// The objects with the chart's defaults.
const MANIFESTS: &str = include_str!("../../../../deploy/manifests/rds-csi.yaml");
/// The addresses and the ledgers' class in them.
const PLACEHOLDERS: [&str; 3] = ["192.0.2.10", "192.0.2.20", "local-raft"];
/// Ends the stand-in for a value that the chart requires and the check does not.
pub(super) const NOT_GIVEN: &str = "not-given.invalid";

partial! {
    "camelCase";

    struct Chart { kube_version: String }
}

#[derive(Debug, PartialEq)]
pub(super) struct Appliance {
    pub(super) name: String,
    /// Where the chart has its values.
    pub(super) section: String,
    pub(super) is_linux: bool,
    /// This and the next one are empty if they are not set.
    pub(super) management_address: String,
    pub(super) storage_address: String,
    /// The own addresses of a mirrored pair's servers; the two above are then its floating address. Otherwise empty.
    pub(super) pair_servers: Vec<String>,
    pub(super) ssh_port: u64,
    pub(super) ssh_user: String,
    pub(super) nvme_port: u64,
    pub(super) labels: Labels,
    /// The labels of the nodes that reach it.
    pub(super) topology: Labels,
}

#[derive(Debug, PartialEq)]
pub(super) struct Settings {
    /// At least one.
    pub(super) appliances: Vec<Appliance>,
    pub(super) replicas: u64,
    pub(super) requires_detach_proof: bool,
    pub(super) heartbeat_ms: u64,
    pub(super) election_min_ms: u64,
    pub(super) election_max_ms: u64,
    pub(super) controller_selector: Labels,
    pub(super) controller_tolerations: Vec<Toleration>,
    /// This and the directory are empty unless `raftData.nodes` is given.
    pub(super) ledger_nodes: Vec<String>,
    pub(super) ledger_directory: String,
    pub(super) ledger_class: String,
    pub(super) ledger_host_path: String,
    /// With the topology, unless an appliance has its own.
    pub(super) node_selector: Labels,
    /// The user's, with the labels that the node plugin needs once an appliance has its own topology.
    pub(super) node_affinity: NodeSelector,
    pub(super) kubelet_directory: String,
    pub(super) modprobe: bool,
    pub(super) nested_pid_namespace: bool,
    pub(super) shutdown_seconds: u64,
    pub(super) udev_rule: bool,
    pub(super) modules: Vec<String>,
    /// The names of the StorageClasses, if values were given.
    pub(super) classes: Option<BTreeSet<String>>,
    /// `None` if the hotplug webhooks are off.
    pub(super) kubevirt_namespace: Option<String>,
    /// `None` for `auto`.
    pub(super) snapshots: Option<bool>,
    /// Major and minor version.
    pub(super) oldest_kubernetes: (u64, u64),
}

impl Appliance {
    /// From a table `[appliances.NAME]` in the controllers' settings.
    fn read((name, table): (&String, &ApplianceConfig)) -> Self {
        let ApplianceConfig { login, volumes, labels, topology } = table;
        Self {
            name: name.clone(),
            section: if name == DEFAULT_APPLIANCE {
                "appliance".to_owned()
            } else {
                format!("appliances.{name}")
            },
            is_linux: login.kind == "linux",
            management_address: unless_stand_in(&login.address),
            storage_address: unless_stand_in(&volumes.nvme_address),
            pair_servers: login.pair.servers.clone(),
            ssh_port: login.port,
            ssh_user: login.user.clone(),
            nvme_port: volumes.nvme_port,
            labels: labels.clone(),
            topology: topology.clone(),
        }
    }

    pub(super) fn serves(&self, node: &Node) -> bool {
        is_selected(node, &self.topology)
    }
}

pub(super) fn is_selected(node: &Node, selector: &Labels) -> bool {
    node.label("kubernetes.io/os") == Some("linux")
        && selector.iter().all(|(name, value)| node.label(name) == Some(value))
}

impl Settings {
    /// An object that is missing is taken to have the chart's defaults.
    pub(super) fn read(objects: &Manifests) -> Result<Self> {
        let defaults =
            PLACEHOLDERS.iter().fold(MANIFESTS.to_owned(), |text, one| text.replace(one, NOT_GIVEN));
        let defaults = Manifests::read(serde_saphyr::from_multiple(&defaults)?);
        let config = config_in([objects, &defaults])?;
        let controllers = objects
            .stateful_sets
            .iter()
            .chain(&defaults.stateful_sets)
            .next()
            .context("the chart has no StatefulSet")?;
        let controller = &controllers.spec.template.spec;
        let plugins = Vec::from_iter(objects.daemon_sets.iter().chain(&defaults.daemon_sets));
        let plugin = &plugins.first().context("the chart has no DaemonSet")?.spec.template.spec;
        let mut node_selector = plugin.node_selector.clone();
        if objects.daemon_sets.is_empty() {
            node_selector.extend(config.topology.clone());
        }
        let ledgers = &objects.persistent_volumes;
        let ledger = ledgers.first().and_then(|one| one.spec.host_path.as_ref()?.path.rsplit_once('/'));
        let ledger_claim = controllers.spec.volume_claim_templates.first();
        let has_snapshotter = controller.containers.iter().any(|one| one.name.ends_with("snapshotter"));
        let values = objects.values.as_ref();
        Ok(Self {
            appliances: appliances(&config),
            replicas: controllers.spec.replicas,
            requires_detach_proof: config.require_detach_proof.unwrap_or(true),
            heartbeat_ms: config.timing.heartbeat_ms,
            election_min_ms: config.timing.election_min_ms,
            election_max_ms: config.timing.election_max_ms,
            controller_selector: controller.node_selector.clone(),
            controller_tolerations: controller.tolerations.clone(),
            ledger_nodes: ledgers.iter().map(|one| one.node().unwrap_or_default().to_owned()).collect(),
            ledger_directory: ledger.map(|(directory, _)| directory.to_owned()).unwrap_or_default(),
            ledger_class: ledger_claim
                .map(|claim| unless_stand_in(&claim.spec.storage_class_name))
                .unwrap_or_default(),
            ledger_host_path: host_path(controller, "raft"),
            node_selector,
            node_affinity: plugin
                .affinity
                .node_affinity
                .required_during_scheduling_ignored_during_execution
                .clone(),
            kubelet_directory: host_path(plugin, "kubelet"),
            modprobe: plugins.first().copied().and_then(modules).is_some(),
            nested_pid_namespace: variable(plugin, "RDS_CSI_NESTED_PID_NAMESPACE") == Some("true"),
            shutdown_seconds: variable(plugin, "RDS_CSI_SHUTDOWN_SECONDS")
                .and_then(|text| text.parse().ok())
                .unwrap_or(0),
            classes: values.map(|_| objects.classes.clone()),
            udev_rule: init_container(plugin, "udev-rule").is_some(),
            // Without node.modprobe, no object lists them.
            modules: values
                .and_then(|values| values.node.modules.clone())
                .or_else(|| plugins.iter().copied().find_map(modules))
                .unwrap_or_default(),
            kubevirt_namespace: config.hotplug.kubevirt_namespace,
            snapshots: values
                .map_or(has_snapshotter.then_some(true), |values| values.snapshots.enabled.as_bool()),
            oldest_kubernetes: oldest_kubernetes()?,
        })
    }

    pub(super) fn has_pair(&self) -> bool {
        self.appliances.iter().any(|one| !one.pair_servers.is_empty())
    }
}

/// The major and minor version in `v1.33.2+k3s1` or `>=1.32.0-0`.
pub(super) fn version(text: &str) -> Option<(u64, u64)> {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok());
    numbers.next().zip(numbers.next())
}

pub(super) fn oldest_kubernetes() -> Result<(u64, u64)> {
    version(&serde_saphyr::from_str::<Chart>(CHART)?.kube_version).context("the chart has no kubeVersion")
}

/// The first `controller.toml`.
fn config_in(sources: [&Manifests; 2]) -> Result<Config> {
    let mut config_maps = sources.into_iter().flat_map(|source| &source.config_maps);
    let (name, text) = config_maps
        .find_map(|one| Some((&one.metadata.name, one.data.controller.as_ref()?)))
        .context("the chart has no controller.toml")?;
    let what = format!("controller.toml in the ConfigMap {name}");
    let document = toml::from_str(text).with_context(|| format!("cannot read {what}"))?;
    Ok(json::parse_or_warn(&what, document))
}

/// The default appliance comes first.
fn appliances(config: &Config) -> Vec<Appliance> {
    let mut tables = config.appliances.clone();
    if let Some(login) = &config.appliance {
        let short_form = ApplianceConfig {
            login: login.clone(),
            volumes: config.volumes.clone(),
            labels: Labels::new(),
            topology: config.topology.clone(),
        };
        tables.insert(DEFAULT_APPLIANCE.to_owned(), short_form);
    }
    let mut all = Vec::from_iter(tables.iter().map(Appliance::read));
    all.sort_by_key(|one| one.name != DEFAULT_APPLIANCE);
    all
}

fn variable<'a>(pod: &'a PodSpec, name: &str) -> Option<&'a str> {
    pod.containers.iter().flat_map(|one| &one.env).find(|one| one.name == name).map(|one| one.value.as_str())
}

/// Those that the pod loads. Up to 0.4.0, an init container has done that.
fn modules(plugins: &Workload) -> Option<Vec<String>> {
    if let Some(names) = variable(&plugins.spec.template.spec, "RDS_CSI_MODULES") {
        return Some(names.split(',').map(str::to_owned).collect());
    }
    let command = init_container(&plugins.spec.template.spec, "modprobe")?.command.as_ref()?;
    Some(command.iter().skip(1).filter(|word| !word.starts_with('-')).cloned().collect())
}

fn init_container<'a>(pod: &'a PodSpec, name: &str) -> Option<&'a Container> {
    pod.init_containers.iter().find(|one| one.name == name)
}

fn host_path(pod: &PodSpec, volume: &str) -> String {
    pod.volumes
        .iter()
        .find(|one| one.name == volume)
        .map(|one| one.host_path.path.clone())
        .unwrap_or_default()
}

fn unless_stand_in(text: &str) -> String {
    if text.ends_with(NOT_GIVEN) { String::new() } else { text.to_owned() }
}
