//! The suite that every backend passes: the in-memory one, RouterOS against all variants of the simulator,
//! and a Linux server with a plain directory in place of the kernel's target.

// A test fails by panicking.
#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod linux;
#[macro_use]
mod suite;

use backend::{Disk, Memory, MemoryAppliance, RouterOs};
use routeros_simulator::{ErrorStream, SimulatedDisk, SimulatorConfig};

use suite::Fixture;
use support::Lab;

/// The pool size of all fixtures, in bytes.
const POOL_BYTES: u64 = 4 << 40;

impl Fixture for MemoryAppliance {
    type Client = Memory;

    fn connect(&self) -> Memory {
        MemoryAppliance::connect(self)
    }

    fn plant(&self, disk: Disk) {
        MemoryAppliance::plant(self, disk);
    }

    fn plant_file(&self, path: &str, _: u64) {
        MemoryAppliance::plant_file(self, path);
    }
}

impl Fixture for Lab {
    type Client = RouterOs;

    fn connect(&self) -> RouterOs {
        Lab::connect(self)
    }

    fn plant(&self, disk: Disk) {
        self.simulator.plant_disk(SimulatedDisk {
            slot: disk.volume.to_string(),
            file_path: disk.file_path,
            size_bytes: disk.size_bytes,
            mount_filesystem: disk.hazard.is_some(),
            compress: false,
            exported: disk.exported,
            nvme_port: disk.nvme_port.unwrap_or(4420),
            nqn: disk.nqn.map(String::from).unwrap_or_default(),
            allowed_hosts: String::new(),
        });
    }

    fn plant_file(&self, path: &str, size_bytes: u64) {
        self.simulator.plant_file(path, size_bytes);
    }
}

async fn memory() -> MemoryAppliance {
    MemoryAppliance::new(POOL_BYTES)
}

async fn simulated(change: impl FnOnce(&mut SimulatorConfig)) -> Lab {
    let mut config = SimulatorConfig::default();
    config.pools[0].size_bytes = POOL_BYTES;
    config.pools[0].free_bytes = POOL_BYTES;
    change(&mut config);
    Lab::start(config).await
}

fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

// People give slots their names on RouterOS, so any disk may use any file.
conformance! {
    with_slots {
        in_memory: memory();
        json: simulated(|_| {});
        json_with_fractional_numbers: simulated(|config| config.fractional_json_numbers = true);
        json_errors_on_stderr: simulated(|config| config.error_stream = ErrorStream::Stderr);
        json_errors_on_stderr_with_status_0: simulated(|config| {
            config.error_stream = ErrorStream::Stderr;
            config.error_exit_status = 0;
        });
        slots_of_32_characters_at_most: simulated(|config| config.longest_slot = Some(32));
    }
    without_slots {
        linux_server: linux::server();
    }
}
