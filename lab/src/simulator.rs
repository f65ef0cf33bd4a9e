//! `rds-csi simulator`: the simulated appliance and its settings file.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use commands::Failure;
use commands::settings;
use commands::termination::stop_token;
use routeros_simulator::{Latencies, NvmetTarget, Pool, Simulator, SimulatorConfig};
use serde::{Deserialize, Serialize};

/// Valid settings with every required setting, as [`settings::read`] needs them.
const SAMPLE: &str = r#"
    listen = "127.0.0.1:1"
    authorized_keys = []
    pools = []
"#;

#[derive(Debug, Args)]
pub struct SimulatorArguments {
    /// The simulator's settings file (TOML)
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Exit when standard input closes, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SimulatorSettings {
    /// The address of the SSH server.
    pub(crate) listen: SocketAddr,
    #[serde(default)]
    pub(crate) latencies: SimulatedLatencies,
    /// Public keys that may log in, as OpenSSH lines.
    pub(crate) authorized_keys: Vec<String>,
    /// Stores the host key. Without it, each start has a new key.
    pub(crate) host_key_file: Option<PathBuf>,
    /// Stores disks, files and scripts. Without it, they are lost at the end.
    pub(crate) state_file: Option<PathBuf>,
    /// Stores each disk as a sparse file. Without it, a disk only has a size.
    pub(crate) backing_directory: Option<PathBuf>,
    /// Makes the exported disks reachable over NVMe/TCP. Without it, an export is only recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) exporter: Option<SimulatedExporter>,
    pub(crate) pools: Vec<SimulatedPool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum SimulatedExporter {
    /// The NVMe/TCP target of this machine's Linux kernel. Needs root and the modules nvmet and nvmet-tcp.
    Nvmet {
        /// The address to listen on; the port is that of the disk.
        listen: IpAddr,
    },
}

/// How long the simulated commands take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SimulatedLatencies {
    None,
    /// As measured on hardware.
    #[default]
    AsMeasured,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SimulatedPool {
    /// Both the slot and the mount point.
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
}

/// Runs the simulated appliance until a signal stops it.
pub async fn run(arguments: &SimulatorArguments) -> Result<(), Failure> {
    let config = read_settings(&arguments.config)?.into_config();
    let stop = stop_token(arguments.exit_with_parent)?;
    let listen = config.listen;
    let simulator = Simulator::start(config)
        .await
        .with_context(|| format!("cannot start the simulated appliance on {listen} (setting listen)"))?;
    tracing::info!(address = %simulator.address(), "simulated appliance is listening (RouterOS over SSH)");
    stop.cancelled().await;
    simulator.shutdown();
    Ok(())
}

fn read_settings(path: &Path) -> Result<SimulatorSettings, Failure> {
    let config = settings::read::<SimulatorSettings, _>(path, SAMPLE, SimulatorSettings::parse);
    config.map_err(Failure::Usage)
}

impl SimulatorSettings {
    /// Reads a TOML document; the error lists every mistake in it.
    pub(crate) fn parse(text: &str) -> Result<Self, Vec<String>> {
        let settings: Self = toml::from_str(text).map_err(|error| vec![error.to_string()])?;
        let mut mistakes = Vec::new();
        if settings.authorized_keys.is_empty() {
            mistakes.push("authorized_keys: add a key; without one, no login is possible".to_owned());
        }
        if settings.pools.is_empty() {
            mistakes.push("pools: add a pool; without one, no disk can be created".to_owned());
        }
        if settings.exporter.is_some() && settings.backing_directory.is_none() {
            mistakes.push("exporter: set backing_directory too; it stores what is exported".to_owned());
        }
        if mistakes.is_empty() { Ok(settings) } else { Err(mistakes) }
    }

    pub(crate) fn into_config(self) -> SimulatorConfig {
        let pool = |pool: SimulatedPool| Pool {
            slot: pool.name.clone(),
            mount_point: pool.name,
            size_bytes: pool.size_bytes,
            free_bytes: pool.size_bytes,
        };
        SimulatorConfig {
            listen: self.listen,
            authorized_keys: self.authorized_keys,
            host_key_file: self.host_key_file,
            backing_directory: self.backing_directory,
            exporter: self.exporter.map(|exporter| match exporter {
                SimulatedExporter::Nvmet { listen } => NvmetTarget::of_this_machine(listen),
            }),
            state_file: self.state_file,
            pools: self.pools.into_iter().map(pool).collect(),
            latencies: match self.latencies {
                SimulatedLatencies::None => Latencies::NONE,
                SimulatedLatencies::AsMeasured => Latencies::AS_MEASURED,
            },
            ..SimulatorConfig::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_mistake_is_reported_with_the_files_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("simulator.toml");
        let missing = read_settings(&path).unwrap_err();
        std::assert_matches!(&missing, Failure::Usage(mistakes) if mistakes[0].contains("simulator.toml"));

        let text = "listen = '127.0.0.1:0'\nauthorized_keys = []\npools = []\n\
                    exporter = { kind = 'nvmet', listen = '0.0.0.0' }\n";
        fs::write(&path, text).unwrap();
        let Failure::Usage(mistakes) = read_settings(&path).unwrap_err() else {
            panic!("not a usage failure");
        };
        assert_eq!(mistakes.len(), 3, "{mistakes:?}");
        assert!(mistakes.iter().all(|mistake| mistake.contains("simulator.toml")), "{mistakes:?}");
    }

    #[test]
    fn the_sample_can_be_read() {
        toml::from_str::<SimulatorSettings>(SAMPLE).unwrap();
    }
}
