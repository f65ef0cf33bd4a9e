//! The commands `controller` and `hand-over`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use commands::termination::stop_token;
use commands::{Failure, open_files, settings};

use crate::ControllerConfig;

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
    /// After an upgrade, the earlier release can be installed again for this long, unless `ctl finalize-upgrade` ends that
    #[arg(long, value_name = "HOURS", env = "RDS_CSI_FINALIZE_AFTER_HOURS", default_value_t = 72)]
    pub finalize_after_hours: u32,
    /// The file in which `kubectl rds` orders the recovery of the ledger; usually it does not exist
    #[arg(long, value_name = "FILE", env = "RDS_CSI_RECOVERY_ORDER")]
    pub recovery_order: Option<PathBuf>,
    /// Exit when standard input closes, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

/// Runs a controller replica until a signal stops it.
pub async fn run(arguments: &ControllerArguments) -> Result<(), Failure> {
    let config = ControllerConfig {
        recovery_order: arguments.recovery_order.clone(),
        finalize_after: Duration::from_secs(3_600) * arguments.finalize_after_hours,
        ..controller_config(&arguments.replica)?
    };
    let stop = stop_token(arguments.exit_with_parent)?;
    match open_files::raise_limit() {
        Ok(limit) => tracing::info!(limit, "open files limit (each node session needs one)"),
        Err(error) => tracing::warn!("{error:#}: nodes beyond the limit cannot open a session"),
    }
    crate::run(config, stop).await.context("the controller failed")?;
    Ok(())
}

/// Transfers leadership away from the controller that runs with these settings.
pub async fn hand_over(arguments: &ReplicaArguments) -> Result<(), Failure> {
    let config = controller_config(arguments)?;
    let result = crate::hand_over(&config).await;
    result.map_err(|why| anyhow::anyhow!("leadership was not handed over: {why}").into())
}

pub fn controller_config(arguments: &ReplicaArguments) -> Result<ControllerConfig, Failure> {
    let parse = |text: &str| ControllerConfig::parse_for(text, arguments.name.as_deref());
    let config = settings::read::<ControllerConfig, _>(&arguments.config, CONTROLLER_SAMPLE, parse);
    config.map_err(Failure::Usage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_can_be_read() {
        toml::from_str::<ControllerConfig>(&CONTROLLER_SAMPLE.replace('*', "any")).unwrap();
    }
}
