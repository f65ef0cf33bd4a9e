//! The controller's settings: one TOML file. All mistakes in it are reported together.

mod appliances;
mod hotplug;
mod ledger_backups;
mod limits;
mod recovery;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use backend::{ApplianceConfig, ApplianceKind};

use replica::Timing;
use schemars::JsonSchema;
use serde::Deserialize;
use state_machine::{ApplianceName, AppliancePath, HostAddress, Nqn};

pub use appliances::NamedAppliance;
pub use hotplug::HotplugConfig;
pub use ledger_backups::LedgerBackupsConfig;
pub use limits::LimitsConfig;
pub(crate) use limits::count;
pub use recovery::{RecoveryConfig, RecoveryMode};

/// Largest `orphans.interval_seconds` and `orphans.grace_seconds`: a week.
const MAX_ORPHAN_SECONDS: u32 = 604_800;
/// Largest `reap_after_seconds`: ten minutes.
const MAX_REAP_AFTER_SECONDS: u32 = 600;
/// Least and largest `reboot_silence_seconds`.
const REBOOT_SILENCE_RANGE_SECONDS: (u32, u32) = (1, 600);
/// Least and largest `cut_after_ms`.
const CUT_AFTER_RANGE_MS: (u32, u32) = (100, 600_000);
/// Largest `orphans.max_per_pass`.
const MAX_ORPHANS_PER_PASS: u32 = 1_000;

/// Settings of one controller replica, as its TOML file gives them.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ControllerConfig {
    /// The name of this replica, which is its pod's name. Leave it empty if replicas share one file, and pass
    /// the name to the program.
    #[serde(default)]
    pub name: String,
    /// Directory for Raft's log, vote and snapshots. It must not be on a volume of this driver.
    pub data_dir: PathBuf,
    /// Address to listen on for peers, nodes and operators.
    pub listen: SocketAddr,
    /// All replicas of the cluster, including this one.
    pub peers: Vec<Peer>,
    /// Certificates for peers, nodes and operators.
    pub tls: Tls,
    /// CSI socket: `unix:///path` or a path.
    pub csi_socket: String,
    /// Address to listen on for `/metrics`, `/healthz` and `/readyz`.
    #[serde(default = "default_metrics_address")]
    pub metrics_address: SocketAddr,
    /// Loopback address of the read-only status page. Without it, the page is off.
    pub status_page_address: Option<SocketAddr>,
    /// The login of the pool `default`. Required unless there is an `[appliances.NAME]`.
    pub appliance: Option<ApplianceConfig>,
    /// Defaults of the pool `default` for parameters that a StorageClass does not set. Required with `[appliance]`.
    pub volumes: Option<VolumeDefaults>,
    /// Further pools, by name. Chart: `appliances`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, NamedAppliance>")]
    pub appliances: BTreeMap<ApplianceName, NamedAppliance>,
    /// Raft's timers.
    #[serde(default)]
    pub timing: RaftTiming,
    /// Topology segments of the nodes that can reach the pool `default`. Empty: all nodes can.
    #[serde(default)]
    pub topology: BTreeMap<String, String>,
    /// Require proof of disconnection before an attachment is removed. `false` trusts Kubernetes.
    #[serde(default = "yes")]
    pub require_detach_proof: bool,
    /// How long the leader must observe that one side of an overdue migration is stale before it detaches the
    /// volume from that node, in seconds. With a value below the usual duration of an unpublish, migrations
    /// that succeed late are reported as timeouts.
    #[serde(default = "default_reap_after_seconds")]
    pub reap_after_seconds: u32,
    /// How long a node must not have reported before a new boot ID counts as its reboot, in seconds. A
    /// running node sends no reports while its plugin restarts, and for up to 25 s after its controller
    /// hangs. With a lower value, a cloned machine that registers at such a moment replaces the original.
    #[serde(default = "default_reboot_silence_seconds")]
    pub reboot_silence_seconds: u32,
    /// With a Linux server: how long a node that is to lose a volume may leave the leader without an answer before it is cut
    /// off, in ms. A node whose plugin restarts does not answer either.
    #[serde(default = "default_cut_after_ms")]
    pub cut_after_ms: u32,
    /// The connection to Kubernetes.
    #[serde(default)]
    pub kubernetes: KubernetesConfig,
    /// The admission webhook that protects KubeVirt's hotplugged volumes. Without this table, it is off.
    pub hotplug: Option<HotplugConfig>,
    /// The recovery of dead nodes. Without this table, it is off.
    pub recovery: Option<RecoveryConfig>,
    /// Timeout of a CSI call whose caller sets no deadline, in seconds.
    #[serde(default = "default_call_timeout_seconds")]
    pub call_timeout_seconds: u32,
    /// Orphaned volumes in the pools.
    #[serde(default)]
    pub orphans: OrphansConfig,
    /// The ledger's own backups in the pools.
    #[serde(default)]
    pub ledger_backups: LedgerBackupsConfig,
    /// Limits for callers that are not authenticated yet.
    #[serde(default)]
    pub limits: LimitsConfig,
    /// From the command line, as replicas of two releases share the file during an upgrade.
    #[serde(skip)]
    pub recovery_order: Option<PathBuf>,
    /// The same.
    #[serde(skip)]
    pub finalize_after: Duration,
}

/// Orphans are volumes and files in a pool that are in neither the ledger nor a PersistentVolume. They
/// are always reported. They are removed only if this ledger recorded their creation or they are in an
/// exclusive directory, and only while Kubernetes is watched.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct OrphansConfig {
    /// Remove orphans, or log what would be removed if `dry_run` is set.
    pub enabled: bool,
    /// Only log what would be removed.
    pub dry_run: bool,
    /// Interval between two checks for orphans, in seconds.
    pub interval_seconds: u32,
    /// How long the leader must have found an orphan in every check before it is removed, in seconds.
    pub grace_seconds: u32,
    /// Directories in the pool `default` that only this installation uses.
    #[schemars(with = "Vec<String>")]
    pub exclusive_volume_paths: Vec<AppliancePath>,
    /// Most orphans that are removed after one check.
    pub max_per_pass: u32,
}

impl Default for OrphansConfig {
    fn default() -> Self {
        Self {
            enabled: false,
            dry_run: true,
            interval_seconds: 3_600,
            grace_seconds: 300,
            exclusive_volume_paths: Vec::new(),
            max_per_pass: 10,
        }
    }
}

impl OrphansConfig {
    fn mistakes(&self) -> Vec<String> {
        let numbers = [
            ("interval_seconds", self.interval_seconds, MAX_ORPHAN_SECONDS),
            ("grace_seconds", self.grace_seconds, MAX_ORPHAN_SECONDS),
            ("max_per_pass", self.max_per_pass, MAX_ORPHANS_PER_PASS),
        ];
        let wrong = numbers.into_iter().filter(|(_, value, most)| !(1..=*most).contains(value));
        wrong.map(|(name, value, most)| format!("orphans.{name}: {value} is not from 1 to {most}")).collect()
    }
}

/// The driver also works without Kubernetes, but then it cannot see VMs and pods, and posts no events.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesConfig {
    /// Watch the cluster that this pod runs in, and post events there.
    pub enabled: bool,
    /// Attach the volumes of one VM one after the other.
    pub one_publish_per_vm: bool,
    /// The namespace with the CronJobs of the snapshot schedules. Without it, a missed run is not noticed.
    pub schedules_namespace: Option<String>,
    /// For tests: watch a simulated API server instead of the cluster, as `http://host:port`, without
    /// credentials.
    pub simulated_api_server: Option<String>,
    /// Authenticate nodes by the ServiceAccount tokens of their plugins. Without this table, each node needs
    /// a certificate.
    pub node_tokens: Option<NodeTokensConfig>,
}

impl KubernetesConfig {
    fn mistakes(&self) -> Vec<String> {
        let Some(NodeTokensConfig { audience, namespace, service_account }) = &self.node_tokens else {
            return Vec::new();
        };
        let named = [("audience", audience), ("namespace", namespace), ("service_account", service_account)];
        let empty = named.into_iter().filter(|(_, value)| value.is_empty());
        let mut found: Vec<_> =
            empty.map(|(name, _)| format!("kubernetes.node_tokens.{name}: must not be empty")).collect();
        if !self.enabled {
            found.push("kubernetes.node_tokens: needs kubernetes.enabled, to have them checked".to_owned());
        }
        found
    }
}

/// The expected contents of the tokens.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeTokensConfig {
    /// Audience of the tokens, as set in the projected volume.
    pub audience: String,
    /// Namespace of the node plugins' ServiceAccount.
    pub namespace: String,
    /// Name of the node plugins' ServiceAccount.
    pub service_account: String,
}

/// A leader that suddenly hangs is replaced after `election_min_ms`. A disk whose fdatasync takes
/// longer than `election_min_ms` needs longer timers, because votes would arrive too late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RaftTiming {
    /// Heartbeat interval of the leader, in milliseconds.
    pub heartbeat_ms: u32,
    /// Lower bound of the random election timeout, and the timeout of a vote, in milliseconds.
    pub election_min_ms: u32,
    /// Upper bound of the random election timeout, and the length of the leader's lease, in milliseconds.
    pub election_max_ms: u32,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self { heartbeat_ms: 50, election_min_ms: 150, election_max_ms: 300 }
    }
}

impl From<RaftTiming> for Timing {
    fn from(timing: RaftTiming) -> Self {
        let ms = |ms: u32| Duration::from_millis(u64::from(ms));
        Self {
            heartbeat: ms(timing.heartbeat_ms),
            election_min: ms(timing.election_min_ms),
            election_max: ms(timing.election_max_ms),
        }
    }
}

/// One table for each replica.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// Name of the replica.
    pub name: String,
    /// `host:port` where its peers reach it.
    pub address: String,
}

/// PEM files.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// Certificate of the authority that signed all certificates.
    pub ca: PathBuf,
    /// This replica's certificate.
    pub cert: PathBuf,
    /// Private key of that certificate.
    pub key: PathBuf,
}

/// A StorageClass can override `nvme_address`, `nvme_port` and `volume_path`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeDefaults {
    /// `nvmeAddress`: the server's storage address.
    #[schemars(with = "String")]
    pub nvme_address: HostAddress,
    /// `nvmePort`.
    #[serde(default = "default_nvme_port")]
    pub nvme_port: u16,
    /// Other addresses that a StorageClass may set as `nvmeAddress`. Empty: any. Nodes connect to the address
    /// of a volume and mount what is served there, so a user who may create StorageClasses could choose
    /// another server.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub allowed_nvme_addresses: Vec<HostAddress>,
    /// `volumePath`: the directory of backing files on the server.
    #[schemars(with = "String")]
    pub volume_path: AppliancePath,
    /// Prefix of NQNs. The NQN of a volume is the prefix, a colon and the volume's ID.
    #[serde(default = "default_nqn_prefix")]
    #[schemars(with = "String")]
    pub nqn_prefix: Nqn,
}

fn default_metrics_address() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 9809))
}

fn default_nvme_port() -> u16 {
    4420
}

fn default_call_timeout_seconds() -> u32 {
    60
}

fn default_reap_after_seconds() -> u32 {
    10
}

fn default_reboot_silence_seconds() -> u32 {
    40
}

fn default_cut_after_ms() -> u32 {
    500
}

fn yes() -> bool {
    true
}

#[expect(clippy::unwrap_used, reason = "the constant is a valid NQN, which a test shows")]
fn default_nqn_prefix() -> Nqn {
    Nqn::parse("nqn.2000-02.com.mikrotik").unwrap()
}

impl ControllerConfig {
    /// Parses a TOML document. The error contains all mistakes, one per line.
    pub fn parse(text: &str) -> Result<Self, Vec<String>> {
        Self::parse_for(text, None)
    }

    /// Like [`Self::parse`], but `name` replaces the name in the document.
    pub fn parse_for(text: &str, name: Option<&str>) -> Result<Self, Vec<String>> {
        let mut config = Self::parse_unchecked(text).map_err(|error| vec![error])?;
        if let Some(name) = name {
            name.clone_into(&mut config.name);
        }
        let mistakes = config.mistakes();
        if mistakes.is_empty() { Ok(config) } else { Err(mistakes) }
    }

    /// Checks only the names and types of the settings, and opens no file.
    pub fn parse_unchecked(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| error.to_string())
    }

    pub fn call_timeout(&self) -> Duration {
        Duration::from_secs(u64::from(self.call_timeout_seconds))
    }

    /// Linux if there is such a server.
    fn best_kind(&self) -> ApplianceKind {
        let mut kinds = self.all_appliances().into_values().map(|one| one.login.kind);
        kinds.find(|kind| *kind == ApplianceKind::Linux).unwrap_or_default()
    }

    /// The same for all appliances.
    pub(crate) fn nqn_prefix(&self) -> Nqn {
        self.all_appliances()
            .into_values()
            .next()
            .map_or_else(default_nqn_prefix, |one| one.volumes.nqn_prefix)
    }

    pub(crate) fn reboot_silence(&self) -> Duration {
        Duration::from_secs(u64::from(self.reboot_silence_seconds))
    }

    pub(crate) fn cut_after(&self) -> Duration {
        Duration::from_millis(u64::from(self.cut_after_ms))
    }

    pub fn reap_after(&self) -> Duration {
        Duration::from_secs(u64::from(self.reap_after_seconds))
    }

    /// This replica's address in `peers`.
    pub fn own_address(&self) -> Option<&str> {
        self.peers.iter().find(|peer| peer.name == self.name).map(|peer| peer.address.as_str())
    }

    fn mistakes(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.name.is_empty() {
            found.push("name: none is given; set --name, POD_NAME, or name in the file".to_owned());
        } else if self.own_address().is_none() {
            let names: Vec<&str> = self.peers.iter().map(|peer| peer.name.as_str()).collect();
            found.push(format!("peers: {:?}, this replica's name, is not among {names:?}", self.name));
        }
        if self.peers.len().is_multiple_of(2) {
            found.push(format!("peers: {} replicas; use an odd number, preferably three", self.peers.len()));
        }
        for (index, peer) in self.peers.iter().enumerate() {
            if self
                .peers
                .iter()
                .take(index)
                .any(|other| other.name == peer.name || other.address == peer.address)
            {
                found.push(format!(
                    "peers: the name {} or the address {} is used twice",
                    peer.name, peer.address
                ));
            }
            if peer.address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()).is_none() {
                found.push(format!("peers: address {:?} is not host:port", peer.address));
            }
        }
        for (name, path) in
            [("tls.ca", &self.tls.ca), ("tls.cert", &self.tls.cert), ("tls.key", &self.tls.key)]
        {
            if let Err(error) = std::fs::File::open(path) {
                found.push(format!("{name}: {}: {error}", path.display()));
            }
        }
        found.extend(self.mistakes_of_appliances());
        found.extend(self.kubernetes.mistakes());
        found.extend(self.orphans.mistakes());
        found.extend(self.ledger_backups.mistakes());
        if let Some(recovery) = &self.recovery {
            found.extend(recovery.mistakes(self.best_kind(), self.kubernetes.enabled));
        }
        if let Some(hotplug) = &self.hotplug {
            found.extend(hotplug.mistakes(self.kubernetes.enabled, &[self.listen, self.metrics_address]));
        }
        if self.call_timeout_seconds == 0 {
            found.push("call_timeout_seconds: must be at least 1".to_owned());
        }
        for (name, value, (least, most)) in [
            ("reboot_silence_seconds", self.reboot_silence_seconds, REBOOT_SILENCE_RANGE_SECONDS),
            ("reap_after_seconds", self.reap_after_seconds, (0, MAX_REAP_AFTER_SECONDS)),
            ("cut_after_ms", self.cut_after_ms, CUT_AFTER_RANGE_MS),
        ] {
            if !(least..=most).contains(&value) {
                found.push(format!("{name}: {value} is not from {least} to {most}"));
            }
        }
        let RaftTiming { heartbeat_ms, election_min_ms, election_max_ms } = self.timing;
        if heartbeat_ms == 0 || heartbeat_ms >= election_min_ms || election_min_ms >= election_max_ms {
            found.push("timing: must be 0 < heartbeat_ms < election_min_ms < election_max_ms".to_owned());
        }
        if self.status_page_address.is_some_and(|address| !address.ip().is_loopback()) {
            found
                .push("status_page_address: must be a loopback address, as the page has no login".to_owned());
        }

        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(peers: &str, rest: &str) -> String {
        format!(
            r#"
            name = "controller-0"
            data_dir = "/nowhere"
            listen = "127.0.0.1:1"
            csi_socket = "/nowhere/csi.sock"
            {rest}
            [tls]
            ca = "/nowhere/ca.pem"
            cert = "/nowhere/cert.pem"
            key = "/nowhere/key.pem"
            [appliance]
            address = "127.0.0.1"
            port = 0
            private_key_file = "/nowhere/key"
            [volumes]
            nvme_address = "127.0.0.1"
            volume_path = "/pool/csi"
            {peers}
            "#
        )
    }

    #[test]
    fn all_mistakes_are_reported_together() {
        let peers = r#"
            [[peers]]
            name = "a"
            address = "x"
            [[peers]]
            name = "a"
            address = "y:1"
        "#;
        let mistakes = ControllerConfig::parse(&config(
            peers,
            "call_timeout_seconds = 0\nreap_after_seconds = 601\nreboot_silence_seconds = 0\ntiming = { heartbeat_ms = 200 }\n\
             topology = { \"a.example/zone\" = \"\", \"b.example/rack\" = \"7\" }\n\
             orphans = { interval_seconds = 0, grace_seconds = 0, max_per_pass = 1001 }\n\
             kubernetes.node_tokens = { audience = \"\", namespace = \"n\", service_account = \"s\" }\n\
             hotplug = { max_hold_seconds = 0, kubevirt_namespace = \"KubeVirt\" }",
        ))
        .unwrap_err();
        for part in [
            "this replica's name",
            "2 replicas",
            "is used twice",
            "\"x\" is not host:port",
            "tls.ca",
            "tls.key",
            "appliance.port",
            "call_timeout_seconds",
            "reap_after_seconds: 601 is not",
            "reboot_silence_seconds: 0 is not",
            "kubernetes.node_tokens: needs",
            "orphans.interval_seconds: 0 is not",
            "orphans.grace_seconds: 0 is not",
            "orphans.max_per_pass: 1001 is not",
            "kubernetes.node_tokens.audience",
            "hotplug: needs kubernetes.enabled",
            "hotplug.max_hold_seconds: 0 is not",
            "hotplug.kubevirt_namespace: \"KubeVirt\"",
            "timing:",
            "topology: the value \"\" of \"a.example/zone\"",
            "topology: the keys have the prefixes",
        ] {
            assert!(mistakes.iter().any(|mistake| mistake.contains(part)), "{part} is not in {mistakes:#?}");
        }
    }

    #[test]
    fn a_name_is_required_and_the_argument_overrides_the_file() {
        let text = config("[[peers]]\nname = \"a\"\naddress = \"a:1\"", "");
        let named = |text: &str, name: Option<&str>| {
            let mistakes = ControllerConfig::parse_for(text, name).unwrap_err();
            let of_name =
                |mistake: &String| mistake.starts_with("name:") || mistake.contains("replica's name");
            mistakes.into_iter().find(of_name).unwrap_or_default()
        };
        assert!(named(&text, None).contains("\"controller-0\""), "the file's");
        assert!(named(&text, Some("controller-7")).contains("\"controller-7\""));
        let nameless = text.replace("name = \"controller-0\"", "");
        assert!(named(&nameless, None).starts_with("name: none is given"));
        assert!(named(&nameless, Some("controller-7")).contains("\"controller-7\""));
    }

    #[test]
    fn an_address_with_a_port_is_refused_with_the_setting_for_the_port() {
        let text = config("", "peers = []").replace("address = \"127.0.0.1\"", "address = \"10.0.1.2:4420\"");
        let mistakes = ControllerConfig::parse(&text).unwrap_err();
        for (setting, port) in
            [("appliance.address", "appliance.port"), ("volumes.nvme_address", "volumes.nvme_port")]
        {
            let is_it = |mistake: &String| mistake.starts_with(setting) && mistake.contains(port);
            assert!(mistakes.iter().any(is_it), "{setting}: {mistakes:#?}");
        }
    }

    #[test]
    fn mistakes_of_named_appliances_name_their_setting() {
        let named = |name: &str, login: &str, volumes: &str| {
            format!(
                "[appliances.{name}]\nlogin = {{ private_key_file = '/key', {login} }}\n\
                 volumes = {{ nvme_address = 'a', volume_path = '/csi', {volumes} }}\n"
            )
        };
        let server = |name, user| named(name, &format!("kind = 'linux', address = 'a', user = '{user}'"), "");
        let too_many =
            String::from_iter((0..64).map(|at| named(&format!("n{at}"), &format!("address = 'a{at}'"), "")));
        for (tables, expected) in [
            (server("a", "one") + &server("b", "one"), "appliances.b.login: leads to the same pool as a"),
            (
                named("a", "address = '127.0.0.1', port = 0, user = 'other'", ""),
                "appliances.a.login: leads to the same pool as default",
            ),
            (named("a", "address = 'a', fence_name = 'other'", ""), "appliances.a.login.fence_name: differs"),
            (
                named("a", "address = 'a'", "nqn_prefix = 'nqn.2000-01.org.example'"),
                "appliances.a.volumes.nqn_prefix: differs",
            ),
            (server("a", "one") + "labels = { 'a b' = 'c' }", "appliances.a.labels: \"a b\""),
            (server("default", "one"), "appliances.default: [appliance] has this name"),
            (server("Fast", "one"), "must be in lower case"),
            (too_many, "appliances: there are 65"),
        ] {
            let mistakes = ControllerConfig::parse(&config(&tables, "peers = []")).unwrap_err().join("\n");
            assert!(mistakes.contains(expected), "{expected}: {mistakes}");
        }
        let two_pools = config(&(server("a", "one") + &server("b", "two")), "peers = []");
        assert!(
            !ControllerConfig::parse(&two_pools).unwrap_err().join("").contains("leads to the same pool")
        );
    }

    #[test]
    fn an_unknown_setting_is_a_mistake() {
        let mistakes = ControllerConfig::parse(&config("", "call_timeout = 3")).unwrap_err();
        assert!(mistakes[0].contains("unknown field `call_timeout`"), "{mistakes:?}");
    }

    #[test]
    fn orphans_are_removed_only_if_two_settings_are_changed() {
        let OrphansConfig { enabled, dry_run, .. } = OrphansConfig::default();
        assert!(!enabled && dry_run);
        let only_enabled: OrphansConfig = toml::from_str("enabled = true").unwrap();
        assert!(only_enabled.dry_run);
    }

    #[test]
    fn the_default_nqn_prefix_is_the_go_drivers() {
        assert_eq!(default_nqn_prefix().as_str(), "nqn.2000-02.com.mikrotik");
    }
}
