//! The models of appliances pass the suite that every backend passes.

// A test fails by panicking.
#![allow(clippy::unwrap_used)]
#![recursion_limit = "256"]

#[macro_use]
#[path = "../../../src/backend/tests/conformance/suite.rs"]
mod suite;
#[allow(unreachable_pub)]
#[path = "../../../src/backend/tests/support/specs.rs"]
mod support;

use backend::{Disk, LinuxServer};
use simulator::runtime::Simulation;
use simulator::{ApplianceKind, ApplianceModel, SimRouterOs};
use suite::{Fixture, records_of};

const POOL_BYTES: u64 = ApplianceModel::POOL_BYTES;

struct RouterOs(ApplianceModel);

impl Fixture for RouterOs {
    type Client = SimRouterOs;

    fn connect(&self) -> SimRouterOs {
        self.0.routeros_client()
    }

    fn plant(&self, disk: Disk) {
        self.0.plant_disk(disk);
    }

    fn plant_file(&self, path: &str, size_bytes: u64) {
        self.0.plant_file(path, &[], size_bytes);
    }
}

/// The shipped pool, on the models of its file system and of the kernel's target.
struct Linux(ApplianceModel);

impl Fixture for Linux {
    type Client = LinuxServer;
    const REPAIRS_DISKS: bool = true;

    fn connect(&self) -> LinuxServer {
        self.0.linux_client()
    }

    fn plant(&self, disk: Disk) {
        self.plant_file(&disk.file_path, disk.size_bytes);
        for (path, record) in records_of(&disk) {
            self.0.plant_file(&path, record.as_bytes(), record.len() as u64);
        }
    }

    fn plant_file(&self, path: &str, size_bytes: u64) {
        self.0.plant_file(path, &[], size_bytes);
    }
}

fn run(test: impl Future<Output = ()> + Send + 'static) {
    Simulation::new(1).run(test).unwrap();
}

conformance! {
    with_slots {
        routeros: async { RouterOs(ApplianceModel::start(ApplianceKind::RouterOs).await) };
    }
    without_slots {
        linux_server: async { Linux(ApplianceModel::start(ApplianceKind::Linux).await) };
    }
}
