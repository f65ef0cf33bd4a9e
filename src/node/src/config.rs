//! The node plugin's configuration. All mistakes are reported together.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csi::{SocketPath, Topology};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use types::{BootId, DEFAULT_NR_IO_QUEUES, NodeId, Nqn};
use uuid::Uuid;

use crate::fabric::NvmeSettings;
use crate::fabric::storage_ports::StoragePorts;
use crate::gateway::identity::{NodeIdentity, count_processors, host_id, host_nqn};
use crate::host::HostSettings;
use crate::in_use::{Coverage, Roots};
use crate::limits::volume_limit::{memory_bytes, volume_limit};
use crate::service::steps::Step;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
/// machine-id(5).
const MACHINE_ID_FILE: &str = "/etc/machine-id";
const MEMORY_FILE: &str = "/proc/meminfo";
const PROCESSORS_FILE: &str = "/sys/devices/system/cpu/online";
/// Allowed values of `deadlines.controllers_ms` and `deadlines.drain_ms`.
const DEADLINE_RANGE_MS: std::ops::RangeInclusive<u64> = 100..=600_000;
const RECONCILE_RANGE_SECONDS: std::ops::RangeInclusive<u64> = 1..=86_400;
/// The controllers discard a node's report after 30 s.
const SESSION_RANGE_SECONDS: std::ops::RangeInclusive<u64> = 1..=10;

/// Settings of the node plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Name of the Kubernetes node. Leave it empty if all nodes share one file, and set `--node-id` or
    /// `NODE_NAME` instead.
    #[serde(default)]
    pub node_id: String,
    /// Socket for the CSI service, as `unix:///path`.
    #[serde(default = "default_csi_socket")]
    pub csi_socket: String,
    /// Addresses of the controllers, each as `host:port`.
    pub controllers: Vec<String>,
    /// Certificates for the connections to the controllers.
    pub tls: TlsFiles,
    /// How the node connects volumes.
    pub fabric: FabricConfig,
    /// NVMe host NQN of the node. By default it is derived from `/etc/machine-id` and `node_id`.
    #[serde(default)]
    pub host_nqn: Option<String>,
    /// The most volumes that can be attached to the node. The default, 0, computes a limit from the machine's
    /// memory.
    #[serde(default)]
    pub max_volumes: u32,
    /// Address for `/metrics`, `/healthz` and `/readyz`, as `address:port` or `:port`.
    #[serde(default = "default_metrics_address")]
    pub metrics_address: String,
    /// Replaces the kernel's boot ID, for tests and simulated machines.
    #[serde(default)]
    pub boot_id: Option<String>,
    /// Time limits.
    #[serde(default)]
    pub deadlines: Deadlines,
    /// Topology labels of the node, if some volumes can be reached only from some nodes. Empty, the default,
    /// is no restriction.
    #[serde(default)]
    pub topology: BTreeMap<String, String>,
    /// In place of `topology`, if pools have different ones: the keys of the node's labels in Kubernetes that are its topology.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub topology_keys: Vec<String>,
    /// A pool has snapshots. Only for the plugin's capabilities, which CSI requires to equal those of the controllers.
    #[serde(default)]
    pub snapshots: bool,
    /// Let the leader have the processes of pods ended that it has recovered from this node. Without it, a node that was found
    /// dead keeps its taint.
    #[serde(default)]
    pub recovery: bool,
    /// For tests only: the process kills itself with SIGKILL after the first step with this name.
    #[serde(default)]
    pub die_after_step: Option<String>,
    /// Interval in seconds at which connections and mounts are compared with the ledger, and repaired.
    #[serde(default = "default_reconcile_interval_seconds")]
    pub reconcile_interval_seconds: u64,
    /// Longest time in seconds between two reports to the controllers.
    #[serde(default = "default_session_interval_seconds")]
    pub session_interval_seconds: u64,
    /// Kubelet's root directory.
    #[serde(default = "default_kubelet_directory")]
    pub kubelet_directory: PathBuf,
    /// From the command line: an older plugin that restarts during an upgrade would refuse a new setting in the file.
    #[serde(skip)]
    pub storage_ports: StoragePorts,
    /// From the command line too.
    #[serde(skip)]
    pub host: HostSettings,
}

/// Certificates and token for the connections to the controllers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// CA certificates that sign the controllers' certificates (PEM).
    pub ca: PathBuf,
    /// Client certificate of the node (PEM).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert: Option<PathBuf>,
    /// Private key of `cert` (PEM).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
    /// File with the plugin's projected ServiceAccount token, which replaces `cert` and `key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
}

impl TlsFiles {
    fn check(&self, mistakes: &mut Mistakes) {
        let Self { ca, cert, key, token_file } = self;
        let named = [
            ("tls.ca", Some(ca)),
            ("tls.cert", cert.as_ref()),
            ("tls.key", key.as_ref()),
            ("tls.token_file", token_file.as_ref()),
        ];
        for (field, file) in named {
            let Some(file) = file else { continue };
            mistakes.take(field, fs::metadata(file).map_err(|error| format!("{}: {error}", file.display())));
        }
        if !matches!((cert, key, token_file), (Some(_), Some(_), None) | (None, None, Some(_))) {
            mistakes.add("tls", "either cert and key are required, or token_file");
        }
    }
}

/// How the node connects volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum FabricConfig {
    /// Simulated: files and directories replace devices and mounts. Not in the container image.
    Fake {
        /// Directory of the simulated machine. It is created if it does not exist.
        directory: PathBuf,
    },
    /// Loop devices on the backing files of the simulated server.
    Loop {
        /// Root directory of the simulated server.
        backing_directory: PathBuf,
        /// No other node of this machine has that directory at the same path. Only then does the node report and repair its
        /// connections.
        #[serde(default)]
        exclusive: bool,
    },
    /// NVMe/TCP.
    Nvme {
        /// Prefix of all volume NQNs on the servers, as in the controllers' `volumes.nqn_prefix`. It may end with the
        /// colon that precedes the volume ID.
        #[serde(default = "default_nqn_prefix")]
        nqn_prefix: String,
        /// NVMe host ID, a UUID. By default it is the UUID in the host NQN, or is derived from the host NQN.
        #[serde(default)]
        host_id: Option<String>,
        /// Mount point of the host's sysfs.
        #[serde(default = "default_sysfs")]
        sysfs: PathBuf,
        /// Mount point of the host's procfs. It has to show all processes of the host.
        #[serde(default = "default_proc")]
        proc: PathBuf,
        /// Directory of the host's device nodes.
        #[serde(default = "default_dev")]
        dev: PathBuf,
    },
}

/// Time limits in ms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Deadlines {
    /// Time limit for requests to the controllers, if the caller's deadline is not earlier.
    pub controllers_ms: u64,
    /// Time that running operations get to finish at shutdown.
    pub drain_ms: u64,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self { controllers_ms: 60_000, drain_ms: 20_000 }
    }
}

fn default_csi_socket() -> String {
    "unix:///csi/csi.sock".to_owned()
}

fn default_metrics_address() -> String {
    ":9809".to_owned()
}

fn default_nqn_prefix() -> String {
    "nqn.2000-02.com.mikrotik:".to_owned()
}

fn default_sysfs() -> PathBuf {
    Roots::default().sysfs
}

fn default_proc() -> PathBuf {
    Roots::default().proc
}

fn default_dev() -> PathBuf {
    Roots::default().dev
}

fn default_reconcile_interval_seconds() -> u64 {
    300
}

fn default_session_interval_seconds() -> u64 {
    10
}

fn default_kubelet_directory() -> PathBuf {
    "/var/lib/kubelet".into()
}

impl NodeConfig {
    /// All mistakes, one sentence each. Empty if the configuration is valid.
    pub fn validate(&self) -> Vec<String> {
        self.check().err().unwrap_or_default()
    }

    /// Parses the configuration, or returns all mistakes.
    pub(crate) fn check(&self) -> Result<Settings, Vec<String>> {
        let mut mistakes = Mistakes::default();
        let node = mistakes.take("node_id", self.node());
        let socket = mistakes
            .take("csi_socket", SocketPath::parse(&self.csi_socket).map_err(|error| error.to_string()));
        let metrics_address = mistakes.take("metrics_address", socket_address(&self.metrics_address));
        let boot = mistakes.take("boot_id", self.boot());
        let host_nqn = node.as_ref().and_then(|node| mistakes.take("host_nqn", self.host_nqn(node)));
        if self.controllers.is_empty() {
            mistakes.add("controllers", "at least one host:port is required");
        }
        for controller in &self.controllers {
            mistakes.take("controllers", host_and_port(controller));
        }
        self.tls.check(&mut mistakes);
        let fabric = self.fabric.check(host_nqn.as_ref(), &self.host, &mut mistakes);
        for (field, value) in [
            ("deadlines.controllers_ms", self.deadlines.controllers_ms),
            ("deadlines.drain_ms", self.deadlines.drain_ms),
        ] {
            if !DEADLINE_RANGE_MS.contains(&value) {
                let (least, most) = DEADLINE_RANGE_MS.into_inner();
                mistakes.add(field, &format!("{value} is not from {least} to {most}"));
            }
        }
        for (field, value, range) in [
            ("reconcile_interval_seconds", self.reconcile_interval_seconds, RECONCILE_RANGE_SECONDS),
            ("session_interval_seconds", self.session_interval_seconds, SESSION_RANGE_SECONDS),
        ] {
            if !range.contains(&value) {
                let (least, most) = range.into_inner();
                mistakes.add(field, &format!("{value} is not from {least} to {most}"));
            }
        }
        if !self.kubelet_directory.is_absolute() {
            mistakes.add("kubelet_directory", "must be an absolute path");
        }
        let max_volumes = mistakes.take("max_volumes", self.max_volumes());
        let topology = Topology::parse(&self.topology)
            .map_err(|problems| problems.iter().for_each(|problem| mistakes.add("topology", problem)));
        if !self.topology.is_empty() && !self.topology_keys.is_empty() {
            mistakes.add("topology_keys", "cannot be combined with topology");
        }
        let step = self.die_after_step.as_deref().map(Step::parse).transpose();
        let die_after_step = mistakes.take("die_after_step", step).flatten();
        match (node, socket, metrics_address, boot, host_nqn, fabric, max_volumes, topology) {
            (
                Some(node),
                Some(socket),
                Some(metrics_address),
                Some(boot),
                Some(host_nqn),
                Some(fabric),
                Some(max_volumes),
                Ok(topology),
            ) if mistakes.0.is_empty() => Ok(Settings {
                identity: NodeIdentity { node, boot, host_nqn, max_volumes, processors: processors() },
                snapshots: self.snapshots,
                topology,
                die_after_step,
                socket,
                metrics_address,
                fabric,
                drain_limit: Duration::from_millis(self.deadlines.drain_ms),
            }),
            _ => Err(mistakes.0),
        }
    }

    fn node(&self) -> Result<NodeId, String> {
        if self.node_id.is_empty() {
            return Err("is required: set --node-id, NODE_NAME, or node_id in the file".to_owned());
        }
        NodeId::parse(&self.node_id).map_err(|error| error.to_string())
    }

    fn max_volumes(&self) -> Result<u32, String> {
        if self.max_volumes != 0 {
            return Ok(self.max_volumes);
        }
        let text = fs::read_to_string(MEMORY_FILE).map_err(|error| format!("{MEMORY_FILE}: {error}"))?;
        let unknown = || format!("cannot find the size of the memory in {MEMORY_FILE}; set max_volumes");
        Ok(volume_limit(memory_bytes(&text).ok_or_else(unknown)?, DEFAULT_NR_IO_QUEUES))
    }

    fn boot(&self) -> Result<BootId, String> {
        let text = match &self.boot_id {
            Some(text) => text.clone(),
            None => fs::read_to_string(BOOT_ID_FILE).map_err(|error| format!("{BOOT_ID_FILE}: {error}"))?,
        };
        BootId::parse(text.trim()).map_err(|error| error.to_string())
    }

    fn host_nqn(&self, node: &NodeId) -> Result<Nqn, String> {
        if let Some(text) = &self.host_nqn {
            return Nqn::parse(text).map_err(|error| error.to_string());
        }
        let unknown = |reason: String| format!("{MACHINE_ID_FILE}: {reason}; set host_nqn");
        let machine = fs::read_to_string(MACHINE_ID_FILE).map_err(|error| unknown(error.to_string()))?;
        match machine.trim() {
            "" | "uninitialized" => Err(unknown("not initialized".to_owned())),
            machine => host_nqn(machine, node).map_err(|error| error.to_string()),
        }
    }
}

/// Those of the machine, whatever this process may use. A number that is too low costs only queues.
fn processors() -> u32 {
    let online = fs::read_to_string(PROCESSORS_FILE).ok().and_then(|list| count_processors(&list));
    let usable = || std::thread::available_parallelism().ok()?.get().try_into().ok();
    online.or_else(usable).unwrap_or(1)
}

/// The parsed configuration.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) identity: NodeIdentity,
    pub(crate) socket: SocketPath,
    pub(crate) metrics_address: SocketAddr,
    pub(crate) fabric: FabricSettings,
    pub(crate) drain_limit: Duration,
    pub(crate) topology: Topology,
    pub(crate) snapshots: bool,
    pub(crate) die_after_step: Option<Step>,
}

impl Settings {
    /// The running plugin has it locked.
    pub(crate) fn lock_file(&self) -> PathBuf {
        self.socket.as_path().with_added_extension("lock")
    }

    /// It names the newest guard of the shutdown.
    pub(crate) fn guard_file(&self) -> PathBuf {
        self.socket.as_path().with_extension("guard")
    }
}

#[derive(Debug)]
pub(crate) enum FabricSettings {
    /// The simulated machine's directory.
    #[cfg(feature = "fake")]
    Fake(PathBuf),
    /// The directory of backing files.
    Loop {
        directory: PathBuf,
        exclusive: bool,
    },
    Nvme(NvmeSettings),
}

impl FabricConfig {
    fn check(
        &self,
        host_nqn: Option<&Nqn>,
        host: &HostSettings,
        mistakes: &mut Mistakes,
    ) -> Option<FabricSettings> {
        match self {
            #[cfg(feature = "fake")]
            Self::Fake { directory } => Some(FabricSettings::Fake(directory.clone())),
            #[cfg(not(feature = "fake"))]
            Self::Fake { .. } => {
                let absent = "this program was built without the fabric \"fake\", as in the container image; use \"nvme\"";
                mistakes.take("fabric.kind", Err(absent.to_owned()))
            }
            Self::Loop { backing_directory, exclusive } => {
                mistakes.take("fabric.backing_directory", is_directory(backing_directory))?;
                Some(FabricSettings::Loop { directory: backing_directory.clone(), exclusive: *exclusive })
            }
            Self::Nvme { nqn_prefix, host_id: id, sysfs, proc, dev } => {
                let prefix = Nqn::parse(nqn_prefix.trim_suffix(':'));
                let prefix = prefix.map_err(|error| error.to_string());
                let prefix = mistakes.take("fabric.nqn_prefix", prefix);
                let not_a_uuid = |error| format!("is not a UUID: {error}");
                let id = id.as_deref().map(|text| Uuid::parse_str(text).map_err(not_a_uuid)).transpose();
                let id = mistakes.take("fabric.host_id", id);
                for (field, path) in [("fabric.sysfs", sysfs), ("fabric.proc", proc), ("fabric.dev", dev)] {
                    mistakes.take(field, is_directory(path));
                }
                let (prefix, id, host_nqn) = (prefix?, id?, host_nqn?.clone());
                let host_id = id.unwrap_or_else(|| host_id(&host_nqn));
                let roots = Roots { sysfs: sysfs.clone(), proc: proc.clone(), dev: dev.clone() };
                let coverage = if host.nested_pid_namespace { Coverage::Nested } else { Coverage::Complete };
                Some(FabricSettings::Nvme(NvmeSettings { prefix, host_nqn, host_id, roots, coverage }))
            }
        }
    }
}

#[derive(Default)]
struct Mistakes(Vec<String>);

impl Mistakes {
    fn add(&mut self, field: &str, problem: &str) {
        self.0.push(format!("{field}: {problem}"));
    }

    fn take<T>(&mut self, field: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|problem| self.add(field, &problem)).ok()
    }
}

fn is_directory(path: &Path) -> Result<(), String> {
    if path.is_dir() { Ok(()) } else { Err(format!("{} is not a directory", path.display())) }
}

/// `address:port`, or `:port` on every address.
fn socket_address(text: &str) -> Result<SocketAddr, String> {
    let full = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    full.parse().map_err(|_| format!("{text:?} is neither address:port nor :port"))
}

/// A host name or IP address, and a port. The name is not resolved: it may not exist yet.
fn host_and_port(text: &str) -> Result<(), String> {
    let well_formed = text.rsplit_once(':').is_some_and(|(host, port)| {
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_host = match bare {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => types::HostAddress::parse(host).is_ok() && !host.contains(':'),
        };
        is_host && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if well_formed { Ok(()) } else { Err(format!("{text:?} is not host:port")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL: &str = r#"
        node_id = "node-a"
        controllers = ["127.0.0.1:9000", "rds-csi-0.rds-csi:9000", "[::1]:9000"]
        [tls]
        ca = "/dev/null"
        cert = "/dev/null"
        key = "/dev/null"
        [fabric]
        kind = "fake"
        directory = "/tmp/node-a"
    "#;

    fn minimal() -> NodeConfig {
        NodeConfig {
            host_nqn: Some("nqn.2014-08.org.example:a".to_owned()),
            ..toml::from_str(MINIMAL).unwrap()
        }
    }

    #[test]
    fn missing_settings_have_defaults() {
        let config = minimal();
        assert_eq!(config.validate(), Vec::<String>::new());
        let settings = config.check().unwrap();
        assert_eq!(settings.metrics_address, "0.0.0.0:9809".parse().unwrap());
        assert!((8..=256).contains(&settings.identity.max_volumes), "computed");
        assert_eq!(NodeConfig { max_volumes: 7, ..minimal() }.check().unwrap().identity.max_volumes, 7);
        assert!(settings.topology.is_unrestricted());
        assert_eq!(settings.die_after_step, None);
        assert_eq!(config.csi_socket, "unix:///csi/csi.sock");
    }

    #[test]
    fn the_node_id_is_required() {
        let without_id: NodeConfig = toml::from_str(&MINIMAL.replace("node_id = \"node-a\"", "")).unwrap();
        let mistakes = without_id.validate();
        assert!(mistakes.iter().any(|mistake| mistake.starts_with("node_id: is required")), "{mistakes:?}");
    }

    #[test]
    fn unknown_keys_are_refused() {
        assert!(toml::from_str::<NodeConfig>(&format!("typing_eror = 1\n{MINIMAL}")).is_err());
        assert!(toml::from_str::<NodeConfig>(&MINIMAL.replace("directory", "backing_directory")).is_err());
    }

    #[test]
    fn all_mistakes_are_reported_together() {
        let mistakes = NodeConfig {
            node_id: "node a".to_owned(),
            csi_socket: "relative.sock".to_owned(),
            controllers: vec!["no-port".to_owned(), "host:0".to_owned(), "::1:9000".to_owned()],
            tls: TlsFiles {
                ca: "/nowhere/ca".into(),
                cert: Some("/nowhere/cert".into()),
                key: Some("/nowhere/key".into()),
                token_file: Some("/nowhere/token".into()),
            },
            fabric: FabricConfig::Loop { backing_directory: "/nowhere".into(), exclusive: false },
            metrics_address: "9809".to_owned(),
            boot_id: Some("a b".to_owned()),
            deadlines: Deadlines { controllers_ms: 1, drain_ms: u64::MAX },
            topology: BTreeMap::from([("-zone".to_owned(), "a b".to_owned())]),
            die_after_step: Some("mount".to_owned()),
            reconcile_interval_seconds: 0,
            session_interval_seconds: 11,
            kubelet_directory: "kubelet".into(),
            ..minimal()
        }
        .validate();
        let fields = [
            "node_id",
            "csi_socket",
            "metrics_address",
            "boot_id",
            "controllers",
            "controllers",
            "controllers",
            "tls.ca",
            "tls.cert",
            "tls.key",
            "tls.token_file",
            "tls",
            "fabric.backing_directory",
            "deadlines.controllers_ms",
            "deadlines.drain_ms",
            "reconcile_interval_seconds",
            "session_interval_seconds",
            "kubelet_directory",
            "topology",
            "topology",
            "die_after_step",
        ];
        let named: Vec<_> = mistakes.iter().filter_map(|mistake| mistake.split(": ").next()).collect();
        assert_eq!(named, fields, "{mistakes:#?}");
    }

    #[test]
    fn either_a_certificate_or_a_token_is_required() {
        let mistakes = |tls: &str| {
            let tls = toml::from_str(&format!("ca = \"/dev/null\"\n{tls}")).unwrap();
            NodeConfig { tls, ..minimal() }.validate()
        };
        assert_eq!(mistakes("token_file = \"/dev/null\""), Vec::<String>::new());
        for tls in ["", "cert = \"/dev/null\"", "key = \"/dev/null\"\ntoken_file = \"/dev/null\""] {
            assert_eq!(mistakes(tls), ["tls: either cert and key are required, or token_file"], "{tls}");
        }
    }

    #[test]
    fn an_nvme_fabric_has_defaults_for_all_settings() {
        let nvme = |text: &str| NodeConfig {
            fabric: toml::from_str(&format!("kind = \"nvme\"\n{text}")).unwrap(),
            ..minimal()
        };
        let FabricSettings::Nvme(settings) = nvme("").check().unwrap().fabric else { panic!() };
        assert_eq!(settings.prefix, Nqn::parse("nqn.2000-02.com.mikrotik").unwrap());
        assert_eq!(settings.host_nqn.as_str(), "nqn.2014-08.org.example:a");
        assert_eq!(settings.roots.dev, PathBuf::from("/dev"));
        let without_colon = nvme("nqn_prefix = 'nqn.2000-02.com.mikrotik'").check().unwrap().fabric;
        std::assert_matches!(without_colon, FabricSettings::Nvme(other) if other.prefix == settings.prefix);
        let wrong = r#"
            nqn_prefix = "mikrotik:"
            host_id = "7"
            sysfs = "/nowhere/sys"
            proc = "/nowhere/proc"
            dev = "/dev/null"
        "#;
        let mistakes = nvme(wrong).validate();
        let named: Vec<_> = mistakes.iter().filter_map(|mistake| mistake.split(": ").next()).collect();
        let fields = ["nqn_prefix", "host_id", "sysfs", "proc", "dev"].map(|field| format!("fabric.{field}"));
        assert_eq!(named, fields, "{mistakes:#?}");
    }

    #[test]
    fn the_host_id_is_the_uuid_in_the_host_nqn_or_derived_from_it() {
        let uuid = "6f1d3c52-8d0e-5b1b-9a35-1c0a52d57c11";
        let of = |nqn: &str| host_id(&Nqn::parse(nqn).unwrap());
        assert_eq!(of(&format!("nqn.2014-08.org.nvmexpress:uuid:{uuid}")).to_string(), uuid);
        let made = of("nqn.2014-08.org.example:node-a");
        assert_eq!(made, of("nqn.2014-08.org.example:node-a"));
        assert_ne!(made, of("nqn.2014-08.org.example:node-b"));
    }

    #[test]
    fn the_kernels_list_of_processors_is_counted() {
        for (list, count) in [("0\n", Some(1)), ("0-3,8,10-11\n", Some(7)), ("", None), ("3-1", None)] {
            assert_eq!(count_processors(list), count, "{list}");
        }
    }

    #[test]
    fn the_host_nqn_is_stable_and_unique_to_the_node() {
        let of = |node| host_nqn("3d1219c7c4c5404aaa1f6d2a48adfda4", &NodeId::parse(node).unwrap()).unwrap();
        let nqn = of("node-a");
        assert_eq!(nqn, of("node-a"));
        assert_ne!(nqn, of("node-b"));
        assert!(nqn.as_str().starts_with("nqn.2014-08.org.nvmexpress:uuid:"), "{nqn}");
    }
}
