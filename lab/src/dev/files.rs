//! Writes the keys, certificates and settings files of a cluster's processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use certificates::{Authority, CertificateFiles, Owner};
use ctl::AccessFile;
use routeros_simulator::generate_client_key;
use serde::Serialize;
use storage_server::{Pool, ServerConfig};

use super::external_appliance::ExternalAppliance;
use super::layout::{Appliance, ControllerLayout, Fabric, Layout, NodeLayout, SIMULATOR, STORAGE_SERVER};
use super::servers::Server;
use crate::simulator::{SimulatedLatencies, SimulatedPool, SimulatorSettings};

/// The pool of the simulated appliance, whose name is also its mount point.
const POOL: &str = "storage-pool";
const VOLUME_PATH: &str = "/storage-pool/rds-csi";
const POOL_BYTES: u64 = 8 << 40;
/// The name in the operator's certificate.
const OPERATOR: &str = "dev";

#[derive(Serialize)]
struct ControllerFile {
    name: String,
    data_dir: PathBuf,
    listen: String,
    csi_socket: String,
    metrics_address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    status_page_address: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reap_after_seconds: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cut_after_ms: Option<u32>,
    reboot_silence_seconds: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    timing: Option<TimingSection>,
    tls: TlsSection,
    appliance: ApplianceSection,
    volumes: VolumesSection,
    #[serde(skip_serializing_if = "toml::Table::is_empty")]
    appliances: toml::Table,
    #[serde(skip_serializing_if = "Option::is_none")]
    kubernetes: Option<KubernetesSection>,
    recovery: Option<toml::Table>,
    peers: Vec<PeerSection>,
}

#[derive(Serialize)]
struct KubernetesSection {
    enabled: bool,
    simulated_api_server: String,
}

#[derive(Serialize)]
struct TimingSection {
    heartbeat_ms: u32,
    election_min_ms: u32,
    election_max_ms: u32,
}

#[derive(Serialize)]
struct TlsSection {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Serialize)]
struct ApplianceSection {
    #[serde(skip_serializing_if = "Appliance::is_default")]
    kind: Appliance,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    command: Vec<PathBuf>,
    address: String,
    port: u16,
    private_key_file: PathBuf,
    host_key_file: PathBuf,
    /// 0, because the pause only protects hardware, which has crashed after many changes in a row.
    change_pause_ms: u64,
}

#[derive(Serialize)]
struct VolumesSection {
    nvme_address: String,
    volume_path: String,
}

#[derive(Serialize)]
struct PeerSection {
    name: String,
    address: String,
}

#[derive(Serialize)]
struct NodeFile {
    node_id: String,
    csi_socket: String,
    controllers: Vec<String>,
    host_nqn: String,
    /// Released programs do not know this setting.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    snapshots: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    recovery: bool,
    max_volumes: Option<u32>,
    metrics_address: String,
    kubelet_directory: PathBuf,
    session_interval_seconds: u32,
    tls: TlsSection,
    fabric: FabricSection,
}

#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum FabricSection {
    Fake { directory: PathBuf },
    Loop { backing_directory: PathBuf },
}

/// The path of the access file for `rds-csi ctl --config`.
pub(crate) fn operator_access(directory: &Path) -> PathBuf {
    directory.join("ctl.toml")
}

/// `ctl` for the cluster in `directory`. This program may not be in PATH, for example after `cargo run`.
pub(crate) fn ctl_command(directory: &Path) -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| "rds-csi".into());
    format!("{} ctl --config {}", program.display(), operator_access(directory).display())
}

/// After a reboot of this machine, the next start of a cluster waits this long. The default of 40 s protects
/// against cloned nodes, which a development cluster does not have.
const REBOOT_SILENCE_SECONDS: u32 = 6;

/// Options for the settings files.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) latencies: SimulatedLatencies,
    /// Used instead of the simulated appliance.
    pub(crate) external_appliance: Option<ExternalAppliance>,
    /// Of a simulated Kubernetes.
    pub(crate) api_server: Option<SocketAddr>,
    pub(crate) recovery: Option<toml::Table>,
    pub(crate) reap_after_seconds: Option<u32>,
    pub(crate) cut_after_ms: Option<u32>,
    pub(crate) election_min_ms: Option<u32>,
    pub(crate) max_volumes: Option<u32>,
    /// Keeps the existing settings files of controllers and nodes.
    pub(crate) keep_existing: bool,
    pub(crate) reboot_silence_seconds: u32,
    /// Beside the default appliance.
    pub(crate) servers: Vec<Server>,
    /// Controllers start `serve` in place of `login`, which also works without the pool's service.
    pub(crate) uses_serve: bool,
    /// The capacity of the default Linux server.
    pub(crate) pool_bytes: u64,
}

impl Settings {
    /// The command of `storage-server` that controllers start.
    pub(super) fn login_command(&self) -> &'static str {
        if self.uses_serve { "serve" } else { "login" }
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            latencies: SimulatedLatencies::default(),
            external_appliance: None,
            api_server: None,
            recovery: None,
            reap_after_seconds: None,
            cut_after_ms: None,
            election_min_ms: None,
            max_volumes: None,
            keep_existing: false,
            reboot_silence_seconds: REBOOT_SILENCE_SECONDS,
            servers: Vec::new(),
            uses_serve: false,
            pool_bytes: POOL_BYTES,
        }
    }
}

/// A volume's file in a Linux server's pool.
pub(crate) fn volume_file(layout: &Layout, volume: &str) -> PathBuf {
    layout.backing_directory().join(VOLUME_PATH.trim_start_matches('/')).join(format!("{volume}.img"))
}

pub(crate) fn server_config(layout: &Layout) -> ServerConfig {
    ServerConfig {
        directory: layout.backing_directory(),
        capacity_bytes: Some(POOL_BYTES),
        simulated_nvmet: Some(layout.state_directory(STORAGE_SERVER)),
        ..ServerConfig::default()
    }
}

/// Creates missing keys and certificates, and overwrites the settings files.
pub(crate) fn write_all(layout: &Layout, settings: Settings, server_program: &Path) -> anyhow::Result<()> {
    let writer = Writer::open(layout, settings.clone())?;
    let client_key = writer.ssh_key("client")?;
    writer.ssh_key("host")?;
    let mut command = Vec::new();
    match layout.appliance {
        Appliance::RouterOs => writer.simulator(client_key)?,
        Appliance::Linux if settings.external_appliance.is_some() => {}
        Appliance::Linux => command = writer.storage_server(server_program)?,
    }
    if settings.keep_existing {
        return writer.operator();
    }
    let login = settings.login_command();
    let create =
        |server: &Server| Ok((server.name.clone(), server.create(layout, server_program, login)?.into()));
    let appliances = settings.servers.iter().map(create).collect::<anyhow::Result<_>>()?;
    for controller in &layout.controllers {
        writer.controller(controller, &command, &appliances)?;
    }
    for node in &layout.nodes {
        writer.node(node)?;
    }
    writer.operator()
}

struct Writer<'a> {
    layout: &'a Layout,
    settings: Settings,
    authority: Authority,
    keys: PathBuf,
}

impl<'a> Writer<'a> {
    fn open(layout: &'a Layout, settings: Settings) -> anyhow::Result<Self> {
        let certificates = create_directory(&layout.directory().join("certificates"))?;
        let keys = create_directory(&layout.directory().join("ssh"))?;
        Ok(Self { layout, settings, authority: Authority::open_or_create(&certificates)?, keys })
    }

    /// Returns the command that serves a controller.
    fn storage_server(&self, program: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let config =
            ServerConfig { capacity_bytes: Some(self.settings.pool_bytes), ..server_config(self.layout) };
        let path = self.layout.config_path(STORAGE_SERVER);
        create_directory(&config.directory)?;
        Pool::init(&config).context("cannot create the pool")?;
        write_server_config(&path, &config)?;
        let login = self.settings.login_command();
        Ok(vec![program.to_owned(), "storage-server".into(), login.into(), "--config".into(), path])
    }

    fn simulator(&self, client: String) -> anyhow::Result<()> {
        let state_directory = create_directory(&self.layout.state_directory(SIMULATOR))?;
        let backing_directory = match self.layout.fabric {
            Fabric::Fake => None,
            Fabric::Loop => Some(create_directory(&self.layout.backing_directory())?),
        };
        let settings = SimulatorSettings {
            listen: self.layout.simulator_address(),
            latencies: self.settings.latencies,
            authorized_keys: vec![client],
            host_key_file: Some(self.keys.join("host")),
            state_file: Some(state_directory.join("state.json")),
            backing_directory,
            exporter: None,
            pools: vec![SimulatedPool { name: POOL.to_owned(), size_bytes: POOL_BYTES }],
        };
        write_toml(&self.layout.config_path(SIMULATOR), &settings)
    }

    fn controller(
        &self,
        controller: &ControllerLayout,
        command: &[PathBuf],
        appliances: &toml::Table,
    ) -> anyhow::Result<()> {
        let files = self.authority.files(&Owner::Replica(controller.name.clone()), &controller.name)?;
        let peer = |peer: &ControllerLayout| PeerSection {
            name: peer.name.clone(),
            address: peer.address().to_string(),
        };
        let simulator = self.layout.simulator_address();
        let appliance = self
            .settings
            .external_appliance
            .unwrap_or(ExternalAppliance { ssh: simulator, nvme_address: simulator.ip() });
        let file = ControllerFile {
            name: controller.name.clone(),
            data_dir: create_directory(&self.layout.state_directory(&controller.name))?,
            listen: controller.address().to_string(),
            csi_socket: self.endpoint(&controller.name),
            metrics_address: controller.metrics_address().to_string(),
            status_page_address: controller.page_address(),
            reap_after_seconds: self.settings.reap_after_seconds,
            cut_after_ms: self.settings.cut_after_ms,
            timing: self.settings.election_min_ms.map(|ms| TimingSection {
                heartbeat_ms: ms / 3,
                election_min_ms: ms,
                election_max_ms: ms * 2,
            }),
            reboot_silence_seconds: self.settings.reboot_silence_seconds,
            tls: self.tls(files),
            appliance: ApplianceSection {
                kind: self.layout.appliance,
                command: command.to_vec(),
                address: appliance.ssh.ip().to_string(),
                port: appliance.ssh.port(),
                private_key_file: self.keys.join("client"),
                host_key_file: self.keys.join("host.pub"),
                change_pause_ms: 0,
            },
            volumes: VolumesSection {
                nvme_address: appliance.nvme_address.to_string(),
                volume_path: VOLUME_PATH.to_owned(),
            },
            appliances: appliances.clone(),
            kubernetes: self.settings.api_server.map(|address| KubernetesSection {
                enabled: true,
                simulated_api_server: format!("http://{address}"),
            }),
            recovery: self.settings.recovery.clone(),
            peers: self.layout.controllers.iter().map(peer).collect(),
        };
        write_toml(&self.layout.config_path(&controller.name), &file)
    }

    fn node(&self, node: &NodeLayout) -> anyhow::Result<()> {
        let files = self.authority.files(&Owner::Node(node.name.clone()), &node.name)?;
        let state_directory = self.layout.state_directory(&node.name);
        let fabric = match self.layout.fabric {
            Fabric::Fake => FabricSection::Fake { directory: create_directory(&state_directory)? },
            Fabric::Loop => FabricSection::Loop { backing_directory: self.layout.backing_directory() },
        };
        let file = NodeFile {
            node_id: node.name.clone(),
            csi_socket: self.endpoint(&node.name),
            controllers: self.controller_addresses(),
            host_nqn: node.host_nqn.clone(),
            max_volumes: self.settings.max_volumes,
            recovery: self.settings.recovery.is_some(),
            snapshots: self.layout.appliance == Appliance::Linux || !self.settings.servers.is_empty(),
            metrics_address: node.metrics_address().to_string(),
            kubelet_directory: create_directory(&state_directory.join("kubelet"))?,
            session_interval_seconds: (self.settings.reboot_silence_seconds / 3).clamp(1, 10),
            tls: self.tls(files),
            fabric,
        };
        write_toml(&self.layout.config_path(&node.name), &file)
    }

    fn operator(&self) -> anyhow::Result<()> {
        let files = self.authority.files(&Owner::Operator(OPERATOR.to_owned()), "operator")?;
        let TlsSection { ca, cert, key } = self.tls(files);
        let file = AccessFile { endpoints: self.controller_addresses(), ca, cert, key };
        write_toml(&operator_access(self.layout.directory()), &file)
    }

    fn tls(&self, files: CertificateFiles) -> TlsSection {
        TlsSection { ca: self.authority.certificate(), cert: files.cert, key: files.key }
    }

    fn endpoint(&self, name: &str) -> String {
        format!("unix://{}", self.layout.csi_socket(name).display())
    }

    fn controller_addresses(&self) -> Vec<String> {
        self.layout.controllers.iter().map(|controller| controller.address().to_string()).collect()
    }

    /// Creates the key `name` if it is missing. Returns the public key, which is also in `<name>.pub`.
    fn ssh_key(&self, name: &str) -> anyhow::Result<String> {
        let (private, public) = (self.keys.join(name), self.keys.join(format!("{name}.pub")));
        if !public.exists() {
            // An interrupted start left a private key without its public key.
            if private.exists() {
                fs::remove_file(&private).with_context(|| format!("cannot remove {}", private.display()))?;
            }
            let line = generate_client_key(&private)
                .with_context(|| format!("cannot create {}", private.display()))?;
            fs::write(&public, format!("{line}\n"))
                .with_context(|| format!("cannot write {}", public.display()))?;
        }
        let line =
            fs::read_to_string(&public).with_context(|| format!("cannot read {}", public.display()))?;
        Ok(line.trim().to_owned())
    }
}

pub(super) fn create_directory(path: &Path) -> anyhow::Result<PathBuf> {
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    Ok(path.to_owned())
}

/// Leaves out the defaults, as a released program refuses the settings that it does not know.
pub(super) fn write_server_config(path: &Path, config: &ServerConfig) -> anyhow::Result<()> {
    let defaults = toml::Table::try_from(ServerConfig::default())?;
    let settings = toml::Table::try_from(config)?.into_iter();
    let changed: toml::Table = settings.filter(|(name, value)| defaults.get(name) != Some(value)).collect();
    write_toml(path, &changed)
}

pub(super) fn write_toml(path: &Path, value: &impl Serialize) -> anyhow::Result<()> {
    let text = toml::to_string(value).with_context(|| format!("cannot write {}", path.display()))?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use controller::ControllerConfig;
    use node::NodeConfig;

    use super::super::layout::LayoutOptions;
    use super::*;
    use crate::dev::tests::TURN;
    use controller::command::{ReplicaArguments, controller_config};
    use node::command::node_config;

    fn read(layout: &Layout, name: &str) -> String {
        fs::read_to_string(layout.config_path(name)).unwrap()
    }

    #[test]
    fn every_program_accepts_its_file() {
        let _turn = TURN.blocking_lock();
        for fabric in [Fabric::Fake, Fabric::Loop] {
            let directory = tempfile::tempdir().unwrap();
            let options = LayoutOptions { fabric: Some(fabric), ..LayoutOptions::default() };
            let layout = Layout::open_or_create(directory.path(), &options).unwrap();
            write_all(&layout, Settings::default(), Path::new("rds-csi")).unwrap();
            for controller in &layout.controllers {
                let config = ControllerConfig::parse(&read(&layout, &controller.name)).unwrap();
                assert_eq!(config.listen, controller.address());
                backend::RouterOs::new(config.appliance.unwrap()).unwrap();
            }
            for node in &layout.nodes {
                let config: NodeConfig = toml::from_str(&read(&layout, &node.name)).unwrap();
                assert_eq!(config.validate(), Vec::<String>::new());
            }
            let settings = SimulatorSettings::parse(&read(&layout, SIMULATOR)).unwrap();
            assert_eq!(settings.backing_directory.is_some(), fabric == Fabric::Loop);
            let access = AccessFile::read(&operator_access(layout.directory())).unwrap();
            assert_eq!(access.endpoints.len(), 3);
        }
    }

    /// The text in each encoding that editors and shells write.
    fn encodings(text: &str) -> Vec<(&'static str, Vec<u8>)> {
        let utf16 = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [mark.to_vec(), text.encode_utf16().flat_map(bytes).collect()].concat()
        };
        let spaced: String = text.lines().map(|line| format!("\t{line} \t\r\n")).collect();
        vec![
            ("a byte order mark", [b"\xEF\xBB\xBF", text.as_bytes()].concat()),
            ("Windows line endings", text.replace('\n', "\r\n").into_bytes()),
            ("tabs and trailing spaces", spaced.into_bytes()),
            ("UTF-16, little-endian", utf16(b"\xFF\xFE", u16::to_le_bytes)),
            ("UTF-16, big-endian", utf16(b"\xFE\xFF", u16::to_be_bytes)),
            ("UTF-16 without a byte order mark", utf16(b"", u16::to_le_bytes)),
            ("no final line ending", text.trim_end().as_bytes().to_vec()),
        ]
    }

    #[test]
    fn every_program_reads_its_file_in_each_encoding() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        write_all(&layout, Settings::default(), Path::new("rds-csi")).unwrap();
        let (controller, node) = (&layout.controllers[0], &layout.nodes[0]);
        let clean = |path: &Path| fs::read_to_string(path).unwrap();
        let path = layout.config_path(&controller.name);
        let arguments = ReplicaArguments { config: path.clone(), name: None };
        let host_key = directory.path().join("ssh/host.pub");
        for (file, text) in [(&path, clean(&path)), (&host_key, clean(&host_key))] {
            for (encoding, bytes) in encodings(&text) {
                fs::write(file, bytes).unwrap();
                let read = controller_config(&arguments).unwrap_or_else(|why| panic!("{encoding}: {why}"));
                assert_eq!((read.listen, &read.name), (controller.address(), &controller.name), "{encoding}");
            }
            fs::write(file, &text).unwrap();
        }
        let path = layout.config_path(&node.name);
        for (encoding, bytes) in encodings(&clean(&path)) {
            fs::write(&path, bytes).unwrap();
            let read = node_config(&path, None).unwrap_or_else(|why| panic!("{encoding}: {why}"));
            assert_eq!((&read.node_id, read.controllers.len()), (&node.name, 3), "{encoding}");
        }
        let path = operator_access(layout.directory());
        for (encoding, bytes) in encodings(&clean(&path)) {
            fs::write(&path, bytes).unwrap();
            let read = AccessFile::read(&path).unwrap();
            assert_eq!(read.endpoints[0], controller.address().to_string(), "{encoding}");
        }
    }

    #[test]
    fn keys_survive_a_second_start() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        let layout = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        write_all(&layout, Settings::default(), Path::new("rds-csi")).unwrap();
        let keys = || ["ssh/client", "ssh/host"].map(|key| fs::read(directory.path().join(key)).unwrap());
        let before = keys();
        write_all(&layout, Settings::default(), Path::new("rds-csi")).unwrap();
        assert_eq!(keys(), before);
    }
}
