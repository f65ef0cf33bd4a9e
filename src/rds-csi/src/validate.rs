//! `rds-csi validate`: reads a settings file as its program would at the start.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use commands::Failure;
use commands::output::print;
use controller::command::{ReplicaArguments, controller_config};
use node::command::node_config;

#[derive(Debug, Args)]
pub struct ValidateArguments {
    #[command(subcommand)]
    settings: Settings,
}

#[derive(Debug, Subcommand)]
enum Settings {
    /// The settings of a controller
    Controller(ReplicaArguments),
    /// The settings of a node plugin
    Node {
        /// The settings file (TOML)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// The name of the Kubernetes node [default: `node_id` in the settings file]
        #[arg(long, value_name = "ID", env = "NODE_NAME")]
        node_id: Option<String>,
    },
    /// The settings of a Linux server; `storage-server check` also tests the machine
    StorageServer {
        /// The settings file (TOML)
        #[arg(long, value_name = "FILE", default_value = server_admin::SETTINGS)]
        config: PathBuf,
    },
}

pub(crate) fn run(arguments: &ValidateArguments) -> Result<(), Failure> {
    let file = match &arguments.settings {
        Settings::Controller(replica) => controller_config(replica).map(|_| &replica.config)?,
        Settings::Node { config, node_id } => node_config(config, node_id.as_deref()).map(|_| config)?,
        Settings::StorageServer { config } => {
            if let Some(mistake) =
                server_admin::read_file(config).map_err(Failure::Usage)?.mistake_in_capacity()
            {
                return Err(Failure::Usage(vec![format!("{}: {mistake}", config.display())]));
            }
            config
        }
    };
    Ok(print(&format!("{} is valid\n", file.display()))?)
}
