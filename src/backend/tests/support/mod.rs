//! Shared by the test binaries: a simulated appliance with keys, and disk specs.

// Each test binary uses only some of this, and a failure here ends the test or the measurement.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

mod specs;

use backend::{ApplianceConfig, Fencing, RouterOs};
use routeros_simulator::{Simulator, SimulatorConfig, generate_client_key};
use tempfile::TempDir;
use types::HostAddress;

#[allow(unused_imports)]
pub use self::specs::*;

/// A simulated appliance and an authorized key.
pub struct Lab {
    pub simulator: Simulator,
    directory: TempDir,
}

impl Lab {
    pub async fn start(config: SimulatorConfig) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let public = generate_client_key(&directory.path().join("key")).unwrap();
        let config = SimulatorConfig { authorized_keys: vec![public], ..config };
        Self { simulator: Simulator::start(config).await.unwrap(), directory }
    }

    /// A config for this appliance, with short timeouts for tests.
    pub fn config(&self) -> ApplianceConfig {
        let address = self.simulator.address();
        ApplianceConfig {
            port: address.port(),
            connect_timeout_ms: 2_000,
            read_timeout_ms: 2_000,
            change_timeout_ms: 2_000,
            operation_timeout_ms: 10_000,
            change_pause_ms: 0,
            ..ApplianceConfig::new(
                HostAddress::parse(&address.ip().to_string()).unwrap(),
                self.directory.path().join("key"),
                vec![self.simulator.host_public_key().to_owned()],
            )
        }
    }

    pub fn connect(&self) -> RouterOs {
        RouterOs::new(self.config()).unwrap()
    }

    /// The client of a leader that has begun `term`.
    pub async fn leader(&self, term: u64) -> RouterOs {
        let leader = self.connect();
        leader.begin_term(term).await.unwrap();
        leader
    }

    /// The appliance's disks: file names without directory and suffix, and sizes.
    pub fn disks(&self) -> Vec<(String, u64)> {
        let stem = |path: String| {
            let name = path.rsplit('/').next().unwrap_or_default();
            name.trim_end_matches(".img").to_owned()
        };
        let disks = self.simulator.disks().into_iter();
        disks.map(|disk| (stem(disk.file_path), disk.size_bytes)).collect()
    }

    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }
}

pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    testkit::wait_for(what, async || condition()).await;
}
