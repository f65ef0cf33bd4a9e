//! The names, ports and paths of a cluster. They are stored in `cluster.toml`, so that the next start in the
//! same directory continues with the same cluster.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ports::{self, Reserved};

const FORMAT_VERSION: u32 = 1;
/// A port of a new layout.
const NOT_CHOSEN: u16 = 0;
const FILE: &str = "cluster.toml";
/// The name of the simulated appliance's process.
pub(crate) const SIMULATOR: &str = "simulator";
/// The name of a Linux server's settings and state.
pub const STORAGE_SERVER: &str = "storage-server";
pub(crate) const MAX_CONTROLLERS: u32 = 7;
/// Nodes are named by letters.
pub(crate) const MAX_NODES: u32 = 26;
/// The path of a unix socket has at most 107 bytes.
const MAX_DIRECTORY_BYTES: usize = 107 - "/controller-0.sock".len();

/// How the nodes of a development cluster connect to volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Fabric {
    /// Plain files that represent devices; works without root.
    #[default]
    Fake,
    /// Loop devices on the simulated appliance's files, with real file systems and mounts; needs root.
    Loop,
}

/// What stores the volumes of a development cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
#[value(rename_all = "lower")]
pub enum Appliance {
    /// A simulated MikroTik ROSE Data Server.
    #[default]
    RouterOs,
    /// The real `storage-server`, with a plain directory in place of the kernel's NVMe target.
    Linux,
}

impl Appliance {
    /// The default is not written to files, which released programs have to read.
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ControllerLayout {
    pub(crate) name: String,
    /// The loopback interface if not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ip: Option<IpAddr>,
    port: u16,
    metrics_port: u16,
    /// Chosen at each start, if the options ask for it.
    #[serde(skip)]
    page_port: Option<u16>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeLayout {
    pub(crate) name: String,
    metrics_port: u16,
    pub(crate) host_nqn: String,
}

impl ControllerLayout {
    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), self.port)
    }

    pub(crate) fn metrics_address(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), self.metrics_port)
    }

    pub(crate) fn page_address(&self) -> Option<SocketAddr> {
        self.page_port.map(ports::address)
    }

    fn ip(&self) -> IpAddr {
        self.ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }
}

impl NodeLayout {
    pub(crate) fn metrics_address(&self) -> SocketAddr {
        ports::address(self.metrics_port)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    version: u32,
    pub(crate) fabric: Fabric,
    #[serde(default, skip_serializing_if = "Appliance::is_default")]
    pub(crate) appliance: Appliance,
    simulator_port: u16,
    pub(crate) controllers: Vec<ControllerLayout>,
    pub(crate) nodes: Vec<NodeLayout>,
    #[serde(skip)]
    directory: PathBuf,
    /// Keeps the ports for this cluster until the last clone is dropped.
    #[serde(skip)]
    reserved: Arc<[Reserved]>,
}

/// The requested layout. Options that are not set are taken from the existing cluster, or have a default.
#[derive(Debug, Clone, Default)]
pub(crate) struct LayoutOptions {
    pub(crate) controllers: Option<u32>,
    pub(crate) nodes: Option<u32>,
    pub(crate) fabric: Option<Fabric>,
    pub(crate) appliance: Option<Appliance>,
    /// The addresses of the controllers, in their order, instead of the loopback interface.
    pub(crate) controller_addresses: Vec<IpAddr>,
    pub(crate) has_status_pages: bool,
}

const DEFAULT_CONTROLLERS: u32 = 3;
/// Source and target of a migration.
const DEFAULT_NODES: u32 = 2;

impl LayoutOptions {
    pub(crate) fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Vec::new();
        if let Some(count) = self.controllers
            && (count == 0 || count > MAX_CONTROLLERS || count.is_multiple_of(2))
        {
            mistakes.push(format!("--controllers {count}: use an odd number up to {MAX_CONTROLLERS}"));
        }
        if let Some(count) = self.nodes
            && count > MAX_NODES
        {
            mistakes.push(format!("--nodes {count}: use at most {MAX_NODES}"));
        }
        mistakes
    }
}

impl Layout {
    /// Opens the layout in `directory` or creates one. Replaces ports that another program
    /// uses now.
    pub(crate) fn open_or_create(directory: &Path, options: &LayoutOptions) -> anyhow::Result<Self> {
        let directory =
            directory.canonicalize().with_context(|| format!("cannot open {}", directory.display()))?;
        if directory.as_os_str().len() > MAX_DIRECTORY_BYTES {
            bail!("the path {} is too long for unix sockets; use a shorter one", directory.display());
        }
        let mut layout = match Self::read(&directory)? {
            Some(layout) => layout.checked_against(options)?,
            None => Self::create(&directory, options),
        };
        for controller in &mut layout.controllers {
            controller.page_port = options.has_status_pages.then_some(NOT_CHOSEN);
        }
        layout.reserve_ports()?;
        layout.save()?;
        Ok(layout)
    }

    fn read(directory: &Path) -> anyhow::Result<Option<Self>> {
        let path = directory.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut layout: Self =
            toml::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))?;
        if layout.version != FORMAT_VERSION {
            bail!(
                "{} has format {}, but this program supports only {FORMAT_VERSION}; use another directory",
                path.display(),
                layout.version
            );
        }
        layout.directory = directory.to_owned();
        Ok(Some(layout))
    }

    fn checked_against(self, options: &LayoutOptions) -> anyhow::Result<Self> {
        let differs =
            |option: Option<u32>, existing: usize| option.is_some_and(|count| count as usize != existing);
        if differs(options.controllers, self.controllers.len())
            || differs(options.nodes, self.nodes.len())
            || options.fabric.is_some_and(|fabric| fabric != self.fabric)
            || options.appliance.is_some_and(|appliance| appliance != self.appliance)
        {
            bail!(
                "{} contains a cluster of {} controllers and {} nodes with the fabric {:?} and the appliance {:?}; \
                 for other options, use another directory",
                self.directory.display(),
                self.controllers.len(),
                self.nodes.len(),
                self.fabric,
                self.appliance
            );
        }
        Ok(self)
    }

    /// A new layout, without its ports.
    fn create(directory: &Path, options: &LayoutOptions) -> Self {
        let controllers = options.controllers.unwrap_or(DEFAULT_CONTROLLERS);
        let nodes = options.nodes.unwrap_or(DEFAULT_NODES);
        Self {
            version: FORMAT_VERSION,
            fabric: options.fabric.unwrap_or_default(),
            appliance: options.appliance.unwrap_or_default(),
            simulator_port: NOT_CHOSEN,
            controllers: (0..controllers)
                .map(|index| ControllerLayout {
                    name: format!("controller-{index}"),
                    ip: options.controller_addresses.get(index as usize).copied(),
                    port: NOT_CHOSEN,
                    metrics_port: NOT_CHOSEN,
                    page_port: None,
                })
                .collect(),
            nodes: ('a'..='z')
                .take(nodes as usize)
                .map(|letter| NodeLayout {
                    name: format!("node-{letter}"),
                    metrics_port: NOT_CHOSEN,
                    host_nqn: format!("nqn.2014-08.org.nvmexpress:uuid:{}", Uuid::new_v4()),
                })
                .collect(),
            directory: directory.to_owned(),
            reserved: Arc::default(),
        }
    }

    /// Reserves the saved ports, and chooses others for those that are taken or not chosen yet.
    fn reserve_ports(&mut self) -> anyhow::Result<()> {
        let (mut reserved, mut missing) = (Vec::new(), Vec::new());
        for port in self.ports() {
            match ports::reserve(*port) {
                Ok(one) if *port != NOT_CHOSEN => reserved.push(one),
                Ok(_) | Err(_) => missing.push(port),
            }
        }
        for port in missing {
            let free = ports::reserve_any().context("cannot choose ports")?;
            if *port != NOT_CHOSEN {
                tracing::warn!(
                    taken = *port,
                    replacement = free.port,
                    "another program uses a saved port; replacing it"
                );
            }
            *port = free.port;
            reserved.push(free);
        }
        self.reserved = reserved.into();
        Ok(())
    }

    fn ports(&mut self) -> Vec<&mut u16> {
        let controllers = self
            .controllers
            .iter_mut()
            .flat_map(|one| [&mut one.port, &mut one.metrics_port].into_iter().chain(&mut one.page_port));
        let nodes = self.nodes.iter_mut().map(|node| &mut node.metrics_port);
        std::iter::once(&mut self.simulator_port).chain(controllers).chain(nodes).collect()
    }

    fn save(&self) -> anyhow::Result<()> {
        let path = self.directory.join(FILE);
        let text = toml::to_string(self).context("cannot convert the cluster's layout to TOML")?;
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn controller(&self, name: &str) -> anyhow::Result<&ControllerLayout> {
        let controller = self.controllers.iter().find(|controller| controller.name == name);
        controller.with_context(|| format!("there is no controller {name}"))
    }

    pub(crate) fn simulator_address(&self) -> SocketAddr {
        ports::address(self.simulator_port)
    }

    pub(crate) fn config_path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.toml"))
    }

    pub(crate) fn log_path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.log"))
    }

    pub(crate) fn csi_socket(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.sock"))
    }

    pub(crate) fn state_directory(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The appliance's `/` if its disks are real files.
    pub(crate) fn backing_directory(&self) -> PathBuf {
        self.directory.join("appliance")
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::dev::tests::TURN;

    #[test]
    fn an_existing_layout_is_reused_with_its_ports() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        let first = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        assert_eq!((first.controllers.len(), first.nodes.len()), (3, 2));
        assert_eq!(first.nodes[1].name, "node-b");
        let saved = toml::to_string(&first).unwrap();
        drop(first);
        let second = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        assert_eq!(saved, toml::to_string(&second).unwrap());
    }

    #[test]
    fn a_port_that_another_program_uses_is_replaced() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        let mut first = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        first.reserved = Arc::default();
        let _listener = TcpListener::bind(first.controllers[0].address()).unwrap();
        let second = Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        assert_ne!(first.controllers[0].address(), second.controllers[0].address());
        assert_eq!(first.controllers[1].address(), second.controllers[1].address());
    }

    #[test]
    fn an_existing_layout_refuses_other_options() {
        let _turn = TURN.blocking_lock();
        let directory = tempfile::tempdir().unwrap();
        Layout::open_or_create(directory.path(), &LayoutOptions::default()).unwrap();
        let options = LayoutOptions { nodes: Some(3), ..LayoutOptions::default() };
        let error = Layout::open_or_create(directory.path(), &options).unwrap_err();
        assert!(error.to_string().contains("3 controllers and 2 nodes"), "{error}");
    }

    #[test]
    fn all_invalid_options_are_reported() {
        let options = LayoutOptions { controllers: Some(4), nodes: Some(27), ..LayoutOptions::default() };
        assert_eq!(options.mistakes().len(), 2);
        let options = LayoutOptions { controllers: Some(3), nodes: Some(2), ..LayoutOptions::default() };
        assert!(options.mistakes().is_empty());
    }
}
