//! The driver's settings that the check needs, from the chart's objects: the installed ones, or those that Helm has rendered.

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use crate::DEFAULT_APPLIANCE;
use crate::json::Fields;

const CHART: &str = include_str!("../../../../deploy/chart/Chart.yaml");
/// The objects with the chart's defaults.
const MANIFESTS: &str = include_str!("../../../../deploy/manifests/rds-csi.yaml");
/// The addresses and the ledgers' class in them.
const PLACEHOLDERS: [&str; 3] = ["192.0.2.10", "192.0.2.20", "local-raft"];
const REQUIRED_LABELS: &str = "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms/0/matchExpressions";
/// Ends the stand-in for a value that the chart requires and the check does not.
pub(super) const NOT_GIVEN: &str = "not-given.invalid";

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
    pub(super) labels: Map<String, Value>,
    /// The labels of the nodes that reach it.
    pub(super) topology: Map<String, Value>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Settings {
    /// At least one.
    pub(super) appliances: Vec<Appliance>,
    pub(super) replicas: u64,
    pub(super) election_min_ms: u64,
    pub(super) controller_selector: Map<String, Value>,
    pub(super) controller_tolerations: Vec<Value>,
    /// This and the directory are empty unless `raftData.nodes` is given.
    pub(super) ledger_nodes: Vec<String>,
    pub(super) ledger_directory: String,
    pub(super) ledger_class: String,
    pub(super) ledger_host_path: String,
    /// With the topology, unless an appliance has its own.
    pub(super) node_selector: Map<String, Value>,
    /// Once an appliance has its own topology, the node plugin needs these labels, with any values.
    pub(super) topology_keys: Vec<String>,
    pub(super) kubelet_directory: String,
    pub(super) modprobe: bool,
    pub(super) udev_rule: bool,
    pub(super) modules: Vec<String>,
    /// `None` if the hotplug webhooks are off.
    pub(super) kubevirt_namespace: Option<String>,
    /// `None` for `auto`.
    pub(super) snapshots: Option<bool>,
    /// Major and minor version.
    pub(super) oldest_kubernetes: (u64, u64),
}

impl Appliance {
    /// From a table `[appliances.NAME]` in the controllers' settings.
    fn read((name, table): (&String, &Value)) -> Self {
        Self {
            name: name.clone(),
            section: if name == DEFAULT_APPLIANCE {
                "appliance".to_owned()
            } else {
                format!("appliances.{name}")
            },
            is_linux: table["login"]["kind"] == "linux",
            management_address: unless_stand_in(table.text("/login/address")),
            storage_address: unless_stand_in(table.text("/volumes/nvme_address")),
            pair_servers: texts(table.list("/login/pair/servers"), ""),
            ssh_port: table.number("/login/port"),
            ssh_user: table.text("/login/user").to_owned(),
            nvme_port: table.number("/volumes/nvme_port"),
            labels: map(&table["labels"]),
            topology: map(&table["topology"]),
        }
    }

    pub(super) fn serves(&self, node: &Value) -> bool {
        is_selected(node, &self.topology)
    }
}

pub(super) fn is_selected(node: &Value, selector: &Map<String, Value>) -> bool {
    let labels = &node["metadata"]["labels"];
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    labels["kubernetes.io/os"] == "linux" && selector.iter().all(|(name, value)| labels[name] == text(value))
}

impl Settings {
    /// An object that is missing is taken to have the chart's defaults.
    pub(super) fn read(objects: &[Value]) -> Result<Self> {
        let defaults =
            PLACEHOLDERS.iter().fold(MANIFESTS.to_owned(), |text, one| text.replace(one, NOT_GIVEN));
        let defaults: Vec<Value> = serde_saphyr::from_multiple(&defaults)?;
        let all = |kind: &'static str| objects.iter().chain(&defaults).filter(move |one| one["kind"] == kind);
        let config_map =
            all("ConfigMap").find(|one| one["data"]["controller.toml"].is_string()).unwrap_or(&Value::Null);
        let config: Value = toml::from_str(config_map.text("/data/controller.toml"))
            .with_context(|| format!("cannot read controller.toml in the ConfigMap {}", config_map.name()))?;
        let controllers = all("StatefulSet").next().unwrap_or(&Value::Null);
        let [controller, plugin] = ["StatefulSet", "DaemonSet"]
            .map(|kind| all(kind).next().map_or(&Value::Null, |one| &one["spec"]["template"]["spec"]));
        let mut node_selector = map(&plugin["nodeSelector"]);
        if !objects.iter().any(|one| one["kind"] == "DaemonSet") {
            node_selector.extend(map(&config["topology"]));
        }
        let ledgers = Vec::from_iter(all("PersistentVolume").cloned());
        let ledger = ledgers.first().and_then(|one| one.text("/spec/hostPath/path").rsplit_once('/'));
        let has_snapshotter =
            controller.list("/containers").iter().any(|one| one.text("/name").ends_with("snapshotter"));
        let values = values_in(objects);
        Ok(Self {
            appliances: appliances(&config),
            replicas: controllers.number("/spec/replicas"),
            election_min_ms: config.number("/timing/election_min_ms"),
            controller_selector: map(&controller["nodeSelector"]),
            controller_tolerations: controller.list("/tolerations").to_vec(),
            ledger_nodes: texts(
                &ledgers,
                "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0",
            ),
            ledger_directory: ledger.map(|(directory, _)| directory.to_owned()).unwrap_or_default(),
            ledger_class: unless_stand_in(
                controllers.text("/spec/volumeClaimTemplates/0/spec/storageClassName"),
            ),
            ledger_host_path: named(controller, "/volumes", "raft").text("/hostPath/path").to_owned(),
            node_selector,
            topology_keys: texts(plugin.list(REQUIRED_LABELS), "/key"),
            kubelet_directory: named(plugin, "/volumes", "kubelet").text("/hostPath/path").to_owned(),
            modprobe: named(plugin, "/initContainers", "modprobe").is_object(),
            udev_rule: named(plugin, "/initContainers", "udev-rule").is_object(),
            // Without the init container, no object lists them.
            modules: values["node"]["modules"]
                .as_array()
                .map(|names| texts(names, ""))
                .or_else(|| all("DaemonSet").find_map(modules))
                .unwrap_or_default(),
            kubevirt_namespace: config["hotplug"]["kubevirt_namespace"].as_str().map(str::to_owned),
            snapshots: if values.is_null() {
                has_snapshotter.then_some(true)
            } else {
                values["snapshots"]["enabled"].as_bool()
            },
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
    version(serde_saphyr::from_str::<Value>(CHART)?.text("/kubeVersion"))
        .context("the chart has no kubeVersion")
}

/// The values that Helm has rendered these objects with; `Null` for installed objects.
pub(super) fn values_in(objects: &[Value]) -> &Value {
    objects.iter().find(|one| one["kind"] == "Values").map_or(&Value::Null, |one| &one["values"])
}

/// The default appliance comes first.
fn appliances(config: &Value) -> Vec<Appliance> {
    let mut tables = map(&config["appliances"]);
    if config["appliance"].is_object() {
        let short_form = json!({"login": config["appliance"], "volumes": config["volumes"], "topology": config["topology"]});
        tables.insert(DEFAULT_APPLIANCE.to_owned(), short_form);
    }
    let mut all = Vec::from_iter(tables.iter().map(Appliance::read));
    all.sort_by_key(|one| one.name != DEFAULT_APPLIANCE);
    all
}

fn modules(plugins: &Value) -> Option<Vec<String>> {
    let command = named(plugins, "/spec/template/spec/initContainers", "modprobe")["command"].as_array()?;
    Some(texts(command, "").into_iter().skip(1).filter(|word| !word.starts_with('-')).collect())
}

fn named<'a>(object: &'a Value, list: &str, name: &str) -> &'a Value {
    object.list(list).iter().find(|one| one["name"] == name).unwrap_or(&Value::Null)
}

fn unless_stand_in(text: &str) -> String {
    if text.ends_with(NOT_GIVEN) { String::new() } else { text.to_owned() }
}

fn texts(list: &[Value], pointer: &str) -> Vec<String> {
    list.iter().map(|one| one.text(pointer).to_owned()).collect()
}

fn map(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}
