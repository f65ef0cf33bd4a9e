//! The command `node`: reads the settings, then runs until a signal.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use commands::termination::stop_token;
use commands::{Failure, settings};

use crate::{HostSettings, Network, NodeConfig, StoragePort, StoragePorts};

/// Valid settings with every table and every required setting, as [`settings::read`] needs them.
const NODE_SAMPLE: &str = r#"
    controllers = []
    tls = { ca = "/ca" }
    fabric = { kind = "nvme" }
    deadlines = {}
    topology = {}
"#;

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
    pub storage_ports: Vec<StoragePort>,
    /// Forward no connections to --storage-ports. Without it, that rule is removed
    #[arg(long, env = "RDS_CSI_BLOCK_PODS")]
    pub block_pods: bool,
    /// With --block-pods: the addresses or networks of nodes that reach a pool through this node
    #[arg(long, value_name = "NETWORK", env = "RDS_CSI_ROUTED_NODES", value_delimiter = ',')]
    pub routed_nodes: Vec<Network>,
    /// The kernel modules to load if they are missing, separated by commas
    #[arg(long, value_name = "NAME", env = "RDS_CSI_MODULES", value_delimiter = ',')]
    pub modules: Vec<String>,
    /// Release volumes although the processes outside kubelet's PID namespace cannot be seen
    #[arg(long, env = "RDS_CSI_NESTED_PID_NAMESPACE")]
    pub nested_pid_namespace: bool,
    /// When systemd shuts the host down: give the pods with volumes this long to end, and release the volumes. 0 turns that off
    #[arg(long, value_name = "SECONDS", env = "RDS_CSI_SHUTDOWN_SECONDS", default_value_t = 0)]
    pub shutdown_seconds: u32,
    /// Be the process that waits for the shutdown, in place of the plugin
    #[arg(long, hide = true)]
    pub guard_shutdown: bool,
}

/// Runs the node plugin until a signal stops it.
pub async fn run(arguments: &NodeArguments) -> Result<(), Failure> {
    let mut config = node_config(&arguments.config, arguments.node_id.as_deref())?;
    config.storage_ports = StoragePorts {
        ports: arguments.storage_ports.clone(),
        block_pods: arguments.block_pods,
        routed_nodes: arguments.routed_nodes.clone(),
    };
    config.host = HostSettings {
        modules: arguments.modules.clone(),
        nested_pid_namespace: arguments.nested_pid_namespace,
        shutdown_seconds: arguments.shutdown_seconds,
    };
    if arguments.guard_shutdown {
        return Ok(crate::run::guard(config).await.context("the guard of the shutdown failed")?);
    }
    let stop = stop_token(arguments.exit_with_parent)?;
    crate::run(config, stop).await.context("the node plugin failed")?;
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_can_be_read() {
        toml::from_str::<NodeConfig>(NODE_SAMPLE).unwrap();
    }
}
