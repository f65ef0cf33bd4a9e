//! Shared by the test binaries: a simulated appliance with keys, and disk specs.

// Each test binary uses only some of this, and a failure here ends the test or the measurement.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use backend::{ApplianceConfig, Disk, DiskSpec, Fencing, RouterOs};
use routeros_simulator::{Simulator, SimulatorConfig, generate_client_key};
use state_machine::{AppliancePath, ByteSize, HostAddress, Nqn, VolumeId};
use tempfile::TempDir;

pub const GIB: u64 = 1 << 30;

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

pub fn volume(name: &str) -> VolumeId {
    VolumeId::parse(name).unwrap()
}

pub fn directory() -> AppliancePath {
    AppliancePath::parse("/storage-pool/csi").unwrap()
}

pub fn spec(name: &str, size_bytes: u64) -> DiskSpec {
    let volume = volume(name);
    let prefix = Nqn::parse("nqn.2000-02.com.mikrotik").unwrap();
    DiskSpec {
        nqn: Nqn::of_volume(&prefix, &volume).unwrap(),
        has_legacy_name: false,
        is_preallocated: false,
        is_read_only: false,
        volume,
        directory: directory(),
        size: ByteSize::exactly(size_bytes).unwrap(),
        nvme_port: 4420,
    }
}

/// The complete disk for `spec`.
pub fn disk_of(spec: &DiskSpec) -> Disk {
    Disk {
        volume: spec.volume.clone(),
        file_path: spec.file_path(),
        size_bytes: spec.size.bytes(),
        exported: true,
        nqn: Some(spec.nqn.clone()),
        nvme_port: Some(spec.nvme_port),
        hazard: None,
    }
}

pub async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    testkit::wait_for(what, async || condition()).await;
}
