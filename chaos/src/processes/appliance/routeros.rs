//! The simulated RouterOS, which runs in this process. Its own log shows what changed, and in which order.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::dev::ExternalAppliance;
use routeros_simulator::{
    Effect, Latencies, LogEntry, Pool, Simulator, SimulatorConfig, generate_client_key,
};

use crate::processes::clock::Epoch;
use invariants::history::{ApplianceChange, Micros, Mutation};

/// The pool that `rds-csi dev` uses for a cluster's volumes.
const POOL: &str = "storage-pool";
const POOL_BYTES: u64 = 8 << 40;
/// Command durations: a fifth of those measured on hardware, so that kills often hit a command.
const LATENCIES: Latencies = Latencies {
    print: Duration::from_millis(15),
    add: Duration::from_millis(80),
    remove: Duration::from_millis(110),
    set: Duration::from_millis(20),
};

#[derive(Debug)]
pub(in crate::processes) struct RouterOs {
    pub(in crate::processes) simulator: Simulator,
    started: Micros,
}

impl RouterOs {
    /// Starts the appliance at `ip`, with the SSH keys of the cluster that will be created in `directory`.
    pub(super) async fn start(directory: &Path, ip: IpAddr, epoch: Epoch) -> Result<Self> {
        let keys = directory.join("ssh");
        fs::create_dir_all(&keys).with_context(|| format!("cannot create {}", keys.display()))?;
        let key = |name: &str| {
            let line = generate_client_key(&keys.join(name)).context("cannot create an SSH key")?;
            fs::write(keys.join(format!("{name}.pub")), format!("{line}\n"))
                .context("cannot write an SSH key")?;
            Ok::<_, anyhow::Error>(line)
        };
        let client = key("client")?;
        key("host")?;
        let pool = Pool {
            slot: POOL.to_owned(),
            mount_point: POOL.to_owned(),
            size_bytes: POOL_BYTES,
            free_bytes: POOL_BYTES,
        };
        let config = SimulatorConfig {
            listen: SocketAddr::new(ip, 0),
            authorized_keys: vec![client],
            host_key_file: Some(keys.join("host")),
            pools: vec![pool],
            latencies: LATENCIES,
            ..SimulatorConfig::default()
        };
        let started = epoch.now();
        let simulator = Simulator::start(config).await.context("cannot start the simulated appliance")?;
        Ok(Self { simulator, started })
    }

    /// The addresses for controllers and nodes.
    pub(super) fn addresses(&self) -> ExternalAppliance {
        let ssh = self.simulator.address();
        ExternalAppliance { ssh, nvme_address: ssh.ip() }
    }

    /// All changes of volumes, in the order of the appliance's log.
    pub(super) fn mutations(&self) -> Vec<Mutation> {
        let mut disks = BTreeMap::new();
        self.simulator.log().iter().flat_map(|entry| self.mutations_of(entry, &mut disks)).collect()
    }

    fn mutations_of(&self, entry: &LogEntry, disks: &mut BTreeMap<String, (u64, bool)>) -> Vec<Mutation> {
        let (volume, changes) = match &entry.effect {
            Effect::DiskAdded { slot, size_bytes, exported } => {
                disks.insert(slot.clone(), (*size_bytes, *exported));
                let changes = exported.then_some(ApplianceChange::Exported);
                (slot, std::iter::once(ApplianceChange::Created).chain(changes).collect())
            }
            Effect::DiskSet { slot, size_bytes, exported } => {
                let before = disks.insert(slot.clone(), (*size_bytes, *exported)).unwrap_or_default();
                let mut changes = Vec::new();
                match (before.1, *exported) {
                    (false, true) => changes.push(ApplianceChange::Exported),
                    (true, false) => changes.push(ApplianceChange::Unexported),
                    (true, true) | (false, false) => {}
                }
                if *size_bytes > before.0 {
                    changes.push(ApplianceChange::Grown);
                }
                (slot, changes)
            }
            Effect::DiskRemoved { slot } => {
                disks.remove(slot);
                (slot, vec![ApplianceChange::Removed])
            }
            Effect::FileRemoved { .. } | Effect::ScriptSet { .. } | Effect::ScriptRemoved { .. } => {
                return Vec::new();
            }
        };
        let of = |change| {
            super::mutation(self.started + entry.at_ms * 1_000, entry.fence, volume_in(volume), change)
        };
        changes.into_iter().map(of).collect()
    }

    /// The size in bytes of each volume, and whether it is exported.
    pub(super) fn volumes(&self) -> BTreeMap<String, (u64, bool)> {
        let disks = self.simulator.disks().into_iter();
        disks.map(|disk| (volume_in(&disk.slot), (disk.size_bytes, disk.exported))).collect()
    }
}

/// The ID of the volume whose disk is in `slot`: the slot is that ID, or only its UUID.
fn volume_in(slot: &str) -> String {
    uuid::Uuid::try_parse(slot).map_or_else(|_| slot.to_owned(), |uuid| format!("pvc-{uuid}"))
}
