//! The chart's values that the check needs. Those given take precedence over the installed ones, and these over the defaults.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Map, Value, json};

use crate::DEFAULT_APPLIANCE;
use crate::json::Fields;

const DEFAULTS: &str = include_str!("../../../../deploy/chart/values.yaml");
const SCHEMA: &str = include_str!("../../../../deploy/chart/values.schema.json");
const CHART: &str = include_str!("../../../../deploy/chart/Chart.yaml");

#[derive(Debug)]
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
    pub(super) nvme_port: u64,
    /// The labels of the nodes that reach it.
    pub(super) topology: Map<String, Value>,
}

#[derive(Debug)]
pub(super) struct Settings {
    /// At least one.
    pub(super) appliances: Vec<Appliance>,
    pub(super) replicas: u64,
    pub(super) election_min_ms: u64,
    pub(super) controller_selector: Map<String, Value>,
    pub(super) controller_tolerations: Vec<Value>,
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
    pub(super) modules: Vec<String>,
    /// `None` if the hotplug webhooks are off.
    pub(super) kubevirt_namespace: Option<String>,
    /// `None` for `auto`.
    pub(super) snapshots: Option<bool>,
    /// Major and minor version.
    pub(super) oldest_kubernetes: (u64, u64),
}

impl Appliance {
    fn new(values: &Values, name: &str) -> Result<Self> {
        let section =
            if name == DEFAULT_APPLIANCE { "appliance".to_owned() } else { format!("appliances.{name}") };
        let field = |name: &str| format!("{section}.{name}");
        let kind = values.text(&field("kind"))?;
        ensure!(
            ["linux", "routeros"].contains(&kind.as_str()),
            "{section}.kind is {kind}; use linux or routeros"
        );
        let topology = if values.has_own_topology(name) { field("topology") } else { "topology".to_owned() };
        Ok(Self {
            name: name.to_owned(),
            is_linux: kind == "linux",
            management_address: values.address(&field("managementIP"))?,
            storage_address: values.address(&field("storageIP"))?,
            pair_servers: values.pair_servers(&field("pair.servers"))?,
            ssh_port: values.number(&field("sshPort"))?,
            nvme_port: values.number(&field("nvmePort"))?,
            topology: values.table(&topology)?,
            section,
        })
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

/// As in the chart, there is no default appliance if there are others and it has no address.
pub(super) fn appliance_names(values: &Value) -> Vec<String> {
    let mut names = Vec::from_iter(values["appliances"].as_object().into_iter().flat_map(Map::keys).cloned());
    let addresses = [values.text("/appliance/managementIP"), values.text("/appliance/storageIP")];
    if names.is_empty() || addresses != ["", ""] {
        names.insert(0, DEFAULT_APPLIANCE.to_owned());
    }
    names
}

impl Settings {
    pub(super) fn new(installed: &Value, given: &Value) -> Result<Self> {
        let mut values = Values(defaults()?);
        let default = &values.0["appliance"];
        let of_named =
            json!({"kind": "linux", "sshPort": default["sshPort"], "nvmePort": default["nvmePort"]});
        for layer in [installed, given] {
            for name in layer["appliances"].as_object().into_iter().flat_map(Map::keys) {
                values.0["appliances"][name] = of_named.clone();
            }
        }
        merge(&mut values.0, installed);
        merge(&mut values.0, given);
        let names = appliance_names(&values.0);
        let appliances =
            names.iter().map(|name| Appliance::new(&values, name)).collect::<Result<Vec<_>>>()?;
        let mut topology_keys = Vec::new();
        if names.iter().any(|name| values.has_own_topology(name)) {
            topology_keys.extend(appliances.iter().flat_map(|one| one.topology.keys()).cloned());
        }
        let mut node_selector = values.table("node.nodeSelector")?;
        if topology_keys.is_empty() {
            node_selector.extend(values.table("topology")?);
        }
        let snapshots = values.read("snapshots.enabled", "auto, true or false", |value| {
            value.as_bool().map(Some).or((value == "auto").then_some(None))
        })?;
        let chart: Value = serde_saphyr::from_str(CHART)?;
        Ok(Self {
            appliances,
            replicas: values.number("controller.replicas")?,
            election_min_ms: values.number("controller.raft.electionMinMs")?,
            controller_selector: values.table("controller.nodeSelector")?,
            controller_tolerations: values.0.list("/controller/tolerations").to_vec(),
            ledger_nodes: values.names("raftData.nodes")?,
            ledger_directory: values.path("raftData.directory")?,
            ledger_class: values.text("raftData.storageClassName")?,
            ledger_host_path: values.path("raftData.hostPath")?,
            node_selector,
            topology_keys,
            kubelet_directory: values.path("node.kubeletDirectory")?,
            modprobe: values.switch("node.modprobe")?,
            modules: values.names("node.modules")?,
            kubevirt_namespace: values
                .switch("hotplug.enabled")?
                .then_some(values.text("hotplug.kubevirtNamespace")?),
            snapshots,
            oldest_kubernetes: version(chart.text("/kubeVersion")).context("the chart has no kubeVersion")?,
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

fn defaults() -> Result<Value> {
    // The chart has these defaults in comments, so that it can tell them from values that were set.
    let uncomment = |text: String, name| text.replace(&format!("{name}: null # "), &format!("{name}: "));
    Ok(serde_saphyr::from_str(&["sshPort", "nvmePort"].iter().fold(DEFAULTS.to_owned(), uncomment))?)
}

/// The values of `--values` and `--set`, with the alias `rds` and each appliance's `address` resolved.
pub(super) fn given(files: &[PathBuf], assignments: &[String]) -> Result<Value> {
    let mut values = json!({});
    for file in files {
        let read = || -> Result<Value> {
            let found: Value = serde_saphyr::from_str(&text::read_text(file)?)?;
            ensure!(found.is_object() || found.is_null(), "it is not a YAML table of the chart's values");
            Ok(found)
        };
        merge(&mut values, &read().with_context(|| format!("cannot read the values in {}", file.display()))?);
    }
    for assignment in assignments.iter().flat_map(|list| split(list, ',')) {
        merge(&mut values, &assigned(&assignment)?);
    }
    // A misspelt section would be checked with its defaults.
    let known = serde_json::from_str::<Value>(SCHEMA)?["properties"].take();
    if let Some(name) =
        values.as_object().into_iter().flat_map(Map::keys).find(|name| known.get(name).is_none())
    {
        bail!("the chart has no value {name}; `helm show values` lists them");
    }
    let unresolved = Values(values.clone());
    values["appliance"] = appliance(&unresolved)?;
    values["appliances"] = named_appliances(&unresolved)?;
    Ok(values)
}

fn appliance(values: &Values) -> Result<Value> {
    let mut appliance = values.table("appliance")?;
    appliance.retain(|_, value| value != "");
    for (name, alias) in values.table("rds")?.into_iter().filter(|(_, value)| value != "") {
        let value = appliance.entry(&name).or_insert_with(|| alias.clone());
        ensure!(
            *value == alias,
            "appliance.{name} is {value}, but its alias rds.{name} is {alias}; set only one of them"
        );
    }
    if appliance.contains_key("address") {
        let address = Values(json!({"appliance": appliance})).address("appliance.address")?;
        fill_addresses(&mut appliance, &address);
    }
    Ok(appliance.into())
}

fn named_appliances(values: &Values) -> Result<Value> {
    let mut all = values.table("appliances")?;
    for (name, one) in &mut all {
        let is_label = is_name(name) && !name.contains(|c: char| c.is_ascii_uppercase() || "_.".contains(c));
        ensure!(
            is_label && name.as_str() != DEFAULT_APPLIANCE,
            "appliances.{name}: use a name of lower-case letters, digits and hyphens, but not default, which is the name \
             of `appliance`"
        );
        let mut appliance = values.table(&format!("appliances.{name}"))?;
        appliance.retain(|_, value| value != "");
        if appliance.contains_key("address") {
            fill_addresses(&mut appliance, &values.address(&format!("appliances.{name}.address"))?);
        }
        *one = appliance.into();
    }
    Ok(all.into())
}

fn fill_addresses(appliance: &mut Map<String, Value>, address: &str) {
    for name in ["managementIP", "storageIP"] {
        appliance.entry(name).or_insert_with(|| json!(address));
    }
}

/// `a.b=c` as a table.
fn assigned(assignment: &str) -> Result<Value> {
    let (key, value) =
        assignment.split_once('=').with_context(|| format!("--set {assignment}: write KEY=VALUE"))?;
    ensure!(
        !key.contains('['),
        "--set {key}: indexes are not supported; put the list into a file for --values"
    );
    let value = match value.strip_prefix('{').and_then(|list| list.strip_suffix('}')) {
        Some(list) => list.split(',').map(str::trim).filter(|item| !item.is_empty()).collect(),
        None => serde_json::from_str(value)
            .ok()
            .filter(|value: &Value| value.is_boolean() || value.is_u64() || value.is_null())
            .unwrap_or_else(|| json!(value)),
    };
    Ok(split(key, '.').into_iter().rfold(value, |value, name| json!({name: value})))
}

/// Splits as Helm does: not between braces, and not after a backslash.
fn split(text: &str, separator: char) -> Vec<String> {
    let (mut parts, mut part, mut in_braces) = (Vec::new(), String::new(), false);
    for character in text.chars() {
        in_braces = character == '{' || in_braces && character != '}';
        if character != separator || in_braces {
            part.push(character);
        } else if part.ends_with('\\') {
            part.pop();
            part.push(character);
        } else {
            parts.push(std::mem::take(&mut part));
        }
    }
    parts.push(part);
    parts
}

/// The values that the chart's objects were rendered with. An object that does not exist is `Null`.
pub(super) fn installed(controllers: &Value, plugins: &Value, config_map: &Value) -> Result<Value> {
    let config: Value = toml::from_str(config_map.text("/data/controller.toml"))
        .with_context(|| format!("cannot read controller.toml in the ConfigMap {}", config_map.name()))?;
    let (controller, plugin) =
        (&controllers["spec"]["template"]["spec"], &plugins["spec"]["template"]["spec"]);
    let named = |pod: &Value, list, name| {
        pod.list(list).iter().find(|one| one["name"] == name).cloned().unwrap_or_default()
    };
    let modprobe = named(plugin, "/initContainers", "modprobe");
    let modules = modprobe["command"]
        .as_array()
        .map(|words| Vec::from_iter(words.iter().skip(1).filter(|word| !word.text("").starts_with('-'))));
    let mut others = config["appliances"].as_object().cloned().unwrap_or_default();
    let default = others.remove(DEFAULT_APPLIANCE).unwrap_or_else(|| {
        json!({"login": config["appliance"], "volumes": config["volumes"], "topology": config["topology"]})
    });
    let topology = default["topology"].as_object().cloned().unwrap_or_default();
    for one in others.values_mut() {
        let own = one["topology"].as_object().cloned().unwrap_or_default();
        *one = installed_appliance(one);
        if own != topology {
            one["topology"] = own.into();
        }
    }
    // The chart adds `topology` to the selector, until an appliance gets its own.
    let mut node_selector = plugin["nodeSelector"].as_object().cloned().unwrap_or_default();
    node_selector.retain(|name, value| topology.get(name) != Some(&*value));
    Ok(json!({
        "appliance": installed_appliance(&default), "appliances": others, "topology": topology,
        "controller": {
            "replicas": controllers["spec"]["replicas"], "raft": {"electionMinMs": config["timing"]["election_min_ms"]},
            "nodeSelector": controller["nodeSelector"], "tolerations": controller.list("/tolerations"),
        },
        "raftData": {
            "storageClassName": controllers.text("/spec/volumeClaimTemplates/0/spec/storageClassName"),
            "hostPath": named(controller, "/volumes", "raft")["hostPath"]["path"],
        },
        "node": {
            "kubeletDirectory": named(plugin, "/volumes", "kubelet")["hostPath"]["path"],
            "modprobe": plugin.is_object().then_some(modprobe.is_object()), "modules": modules,
            "nodeSelector": node_selector,
        },
        "hotplug": {"enabled": config["hotplug"].is_object(), "kubevirtNamespace": config["hotplug"]["kubevirt_namespace"]},
        "snapshots": {"enabled": controller.list("/containers").iter().any(|one| one.text("/name").ends_with("snapshotter")).then_some(true)},
    }))
}

/// The values of a table `[appliances.NAME]` in the controllers' settings.
fn installed_appliance(table: &Value) -> Value {
    let (login, volumes) = (&table["login"], &table["volumes"]);
    json!({
        "kind": login["kind"].as_str().unwrap_or("routeros"),
        "managementIP": login["address"], "sshPort": login["port"], "pair": {"servers": login["pair"]["servers"]},
        "storageIP": volumes["nvme_address"], "nvmePort": volumes["nvme_port"],
    })
}

/// Tables are merged, `Null` changes nothing, and everything else replaces.
fn merge(values: &mut Value, other: &Value) {
    match other {
        Value::Null => {}
        Value::Object(table) => {
            if !values.is_object() {
                *values = json!({});
            }
            for (name, value) in table.iter().filter(|(_, value)| !value.is_null()) {
                merge(&mut values[name], value);
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => *values = other.clone(),
    }
}

/// Reads values by their names, with errors that have the name.
struct Values(Value);

impl Values {
    fn has_own_topology(&self, appliance: &str) -> bool {
        !self.0["appliances"][appliance]["topology"].is_null()
    }

    fn read<T>(&self, name: &str, expected: &str, parse: impl Fn(&Value) -> Option<T>) -> Result<T> {
        let value = name.split('.').fold(&self.0, |value, part| &value[part]);
        parse(value).ok_or_else(|| anyhow!("{name} is {value}, but has to be {expected}"))
    }

    fn text_that(&self, name: &str, expected: &str, is_valid: impl Fn(&str) -> bool) -> Result<String> {
        self.read(name, expected, |value| {
            let text = value.as_str().or(value.is_null().then_some(""))?;
            (text.is_empty() || !text.contains(char::is_control) && is_valid(text)).then(|| text.to_owned())
        })
    }

    fn text(&self, name: &str) -> Result<String> {
        self.text_that(name, "a string", |_| true)
    }

    fn path(&self, name: &str) -> Result<String> {
        self.text_that(name, "an absolute path", |path| path.starts_with('/'))
    }

    fn address(&self, name: &str) -> Result<String> {
        self.text_that(name, "an IP address or a host name, without a port", is_address)
    }

    fn pair_servers(&self, name: &str) -> Result<Vec<String>> {
        self.read(
            name,
            "two different addresses without a port, such as [a, b] in a file or {a,b} after --set",
            |value| {
                let address = |one: &Value| one.as_str().filter(|one| is_address(one)).map(str::to_owned);
                match value.as_array().map(Vec::as_slice) {
                    None => value.is_null().then(Vec::new),
                    Some([]) => Some(Vec::new()),
                    Some([one, other]) if one != other => Some(vec![address(one)?, address(other)?]),
                    Some(_) => None,
                }
            },
        )
    }

    fn number(&self, name: &str) -> Result<u64> {
        self.read(name, "a number below 65536", |value| value.as_u64().filter(|number| *number < 1 << 16))
    }

    fn switch(&self, name: &str) -> Result<bool> {
        self.read(name, "true or false", Value::as_bool)
    }

    fn names(&self, name: &str) -> Result<Vec<String>> {
        self.read(name, "a list of names, such as [a, b] in a file or {a,b} after --set", |value| {
            value
                .as_array()?
                .iter()
                .map(|one| one.as_str().filter(|one| is_name(one)).map(str::to_owned))
                .collect()
        })
    }

    fn table(&self, name: &str) -> Result<Map<String, Value>> {
        self.read(name, "a table", |value| value.as_object().cloned().or(value.is_null().then(Map::new)))
    }
}

fn is_address(text: &str) -> bool {
    is_name(text) || text.parse::<std::net::IpAddr>().is_ok()
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}
