//! An appliance without a cluster and without faults, for the suite that every backend passes.

use std::sync::Arc;

use backend::{Disk, LinuxServer};

use super::{ApplianceKind, Server, SimDisk, SimRouterOs, TOTAL_BYTES};
use crate::network::Endpoint;
use crate::recorder::features::Features;
use crate::runtime::sleep_ms;
use crate::world::{World, spawn_world};

pub struct ApplianceModel(Arc<World>);

impl ApplianceModel {
    pub const POOL_BYTES: u64 = TOTAL_BYTES;

    /// Requires a simulation.
    pub async fn start(kind: ApplianceKind) -> Self {
        let world = World::new(0, kind, Features::default());
        for on in world.servers() {
            *world.server(on) = Server::new(2 * TOTAL_BYTES, 0, backend::DEFAULT_TRASH_SECONDS);
            world.server(on).capacity_bytes = Some(TOTAL_BYTES);
            spawn_world(world.clone().supervise_server(on));
            while !world.server(on).is_serving() {
                sleep_ms(1).await;
            }
        }
        Self(world)
    }

    #[must_use]
    pub fn routeros_client(&self) -> SimRouterOs {
        SimRouterOs::new(self.0.clone(), 0, 0)
    }

    #[must_use]
    pub fn linux_client(&self) -> LinuxServer {
        self.0.client_of_server(Endpoint::Replica(0), 0)
    }

    /// Only for RouterOS.
    pub fn plant_disk(&self, disk: Disk) {
        self.0.appliances[0]
            .contents()
            .disks
            .insert(disk.volume.clone(), SimDisk { disk, blocks: Vec::new() });
    }

    pub fn plant_file(&self, path: &str, bytes: &[u8], size_bytes: u64) {
        if self.0.appliances[0].is_linux {
            self.0.server(0).plant_file(path, bytes, size_bytes);
        } else {
            self.0.appliances[0].contents().files.insert(path.to_owned());
        }
    }
}
