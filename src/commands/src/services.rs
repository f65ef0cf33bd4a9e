//! The commands `controller`, `node` and `hand-over`: read the settings, then run until a signal.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use controller::ControllerConfig;
use node::NodeConfig;
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::open_files;
use crate::settings;
use crate::termination;

/// Valid settings with every table and every required setting, as [`settings::read`] needs them.
const CONTROLLER_SAMPLE: &str = r#"
    data_dir = "/"
    listen = "127.0.0.1:1"
    csi_socket = "/csi.sock"
    peers = []
    tls = { ca = "/ca", cert = "/cert", key = "/key" }
    appliance = { address = "127.0.0.1", private_key_file = "/key" }
    volumes = { nvme_address = "127.0.0.1", volume_path = "/pool" }
    appliances."*".login = { address = "127.0.0.1", private_key_file = "/key" }
    appliances."*".volumes = { nvme_address = "127.0.0.1", volume_path = "/pool" }
    timing = {}
    topology = {}
    hotplug = {}
    orphans = {}
    kubernetes.node_tokens = { audience = "a", namespace = "b", service_account = "c" }
"#;
const NODE_SAMPLE: &str = r#"
    controllers = []
    tls = { ca = "/ca" }
    fabric = { kind = "nvme" }
    deadlines = {}
    topology = {}
"#;

#[derive(Debug, Args)]
pub struct ReplicaArguments {
    /// The controller's settings file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// The controller's name among its peers, which is its pod's name [default: `name` in the settings file]
    #[arg(long, value_name = "NAME", env = "POD_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
}

#[derive(Debug, Args)]
pub struct ControllerArguments {
    #[command(flatten)]
    pub replica: ReplicaArguments,
    /// Exit when standard input closes, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

#[derive(Debug, Args)]
pub struct NodeArguments {
    /// The node plugin's settings file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Exit when standard input closes, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// The name of the Kubernetes node [default: `node_id` in the settings file]
    #[arg(long, value_name = "ID", env = "NODE_NAME", value_parser = NonEmptyStringValueParser::new())]
    pub node_id: Option<String>,
    /// The pools' addresses for NVMe/TCP, separated by commas
    #[arg(long, value_name = "HOST:PORT", env = "RDS_CSI_STORAGE_PORTS", value_delimiter = ',')]
    pub storage_ports: Vec<node::StoragePort>,
    /// Forward no connections to --storage-ports. Without it, that rule is removed
    #[arg(long, env = "RDS_CSI_BLOCK_PODS")]
    pub block_pods: bool,
    /// With --block-pods: the addresses or networks of nodes that reach a pool through this node
    #[arg(long, value_name = "NETWORK", env = "RDS_CSI_ROUTED_NODES", value_delimiter = ',')]
    pub routed_nodes: Vec<node::Network>,
}

/// Runs a controller replica until a signal stops it.
pub async fn controller(arguments: &ControllerArguments) -> Result<(), Failure> {
    let config = controller_config(&arguments.replica)?;
    let stop = stop_token(arguments.exit_with_parent)?;
    match open_files::raise_limit() {
        Ok(limit) => tracing::info!(limit, "open files limit (each node session needs one)"),
        Err(error) => tracing::warn!("{error:#}: nodes beyond the limit cannot open a session"),
    }
    controller::run(config, stop).await.context("the controller failed")?;
    Ok(())
}

/// Runs the node plugin until a signal stops it.
pub async fn node(arguments: &NodeArguments) -> Result<(), Failure> {
    let mut config = node_config(&arguments.config, arguments.node_id.as_deref())?;
    config.storage_ports = node::StoragePorts {
        ports: arguments.storage_ports.clone(),
        block_pods: arguments.block_pods,
        routed_nodes: arguments.routed_nodes.clone(),
    };
    let stop = stop_token(arguments.exit_with_parent)?;
    node::run(config, stop).await.context("the node plugin failed")?;
    Ok(())
}

/// Transfers leadership away from the controller that runs with these settings.
pub async fn hand_over(arguments: &ReplicaArguments) -> Result<(), Failure> {
    let config = controller_config(arguments)?;
    let result = controller::hand_over(&config).await;
    result.map_err(|why| anyhow::anyhow!("leadership was not handed over: {why}").into())
}

pub fn controller_config(arguments: &ReplicaArguments) -> Result<ControllerConfig, Failure> {
    let parse = |text: &str| ControllerConfig::parse_for(text, arguments.name.as_deref());
    let config = settings::read::<ControllerConfig, _>(&arguments.config, CONTROLLER_SAMPLE, parse);
    config.map_err(Failure::Usage)
}

pub fn node_config(path: &Path, node_id: Option<&str>) -> Result<NodeConfig, Failure> {
    let config = settings::read::<NodeConfig, _>(path, NODE_SAMPLE, |text| parse_node(text, node_id));
    config.map_err(Failure::Usage)
}

fn parse_node(text: &str, node_id: Option<&str>) -> Result<NodeConfig, Vec<String>> {
    let mut config: NodeConfig = toml::from_str(text).map_err(|error| vec![error.to_string()])?;
    if let Some(node_id) = node_id {
        node_id.clone_into(&mut config.node_id);
    }
    let mistakes = config.validate();
    if mistakes.is_empty() { Ok(config) } else { Err(mistakes) }
}

/// The token that a signal cancels. With `exit_with_parent`, the process also exits when its parent is gone.
pub fn stop_token(exit_with_parent: bool) -> Result<CancellationToken, Failure> {
    if exit_with_parent {
        termination::with_parent();
    }
    Ok(termination::on_signal()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_samples_can_be_read() {
        toml::from_str::<ControllerConfig>(&CONTROLLER_SAMPLE.replace('*', "any")).unwrap();
        toml::from_str::<NodeConfig>(NODE_SAMPLE).unwrap();
    }
}
