//! The suite that every backend passes: the in-memory one, RouterOS against all variants of the simulator,
//! and a Linux server with a plain directory in place of the kernel's target.

// A test fails by panicking.
#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod linux;
mod suite;

use backend::{Backend, Disk, Fencing, Memory, MemoryAppliance, RouterOs, Volumes};
use routeros_simulator::{ErrorStream, SimulatedDisk, SimulatorConfig};

use support::Lab;

/// A kind of appliance under test.
trait Fixture {
    type Client: Fencing + Volumes + Into<Backend>;
    /// Whether an export makes a disk of a file that has the volume's path and size.
    const REPAIRS_DISKS: bool = false;
    /// A client of the same appliance for another leader.
    fn connect(&self) -> Self::Client;
    /// Adds a disk without any check, in the slot that earlier releases used.
    fn plant(&self, disk: Disk);
    /// Adds a file without a disk.
    fn plant_file(&self, path: &str, size_bytes: u64);
}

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

macro_rules! conformance {
    (
        with_slots { $($kind:ident: $fixture:expr;)* }
        without_slots { $($other_kind:ident: $other_fixture:expr;)* }
    ) => {
        $(conformance!(@common $kind, $fixture,
            disables_the_appliances_own_mount, never_removes_the_file_of_another_slot, undoes_an_incomplete_disk,
        );)*
        $(conformance!(@common $other_kind, $other_fixture,);)*
    };
    (@common $kind:ident, $fixture:expr, $($more:ident,)*) => {
        conformance!(@kind $kind, $fixture,
            creates_a_disk_as_specified, sizes_are_exact, create_is_idempotent,
            completes_a_disk_without_its_export, export_never_creates_a_disk,
            the_client_of_an_earlier_term_is_rejected, never_changes_a_different_disk,
            never_reuses_an_existing_file, grows_and_never_shrinks, removes_disk_and_file,
            removes_a_leftover_file, never_removes_a_different_file, removes_only_while_unneeded,
            finds_files_without_a_disk, reports_a_full_pool, lists_own_and_foreign_volumes,
            reports_the_capacity, rejects_changes_before_a_term, rejects_a_deposed_leader,
            begin_term_is_idempotent, concurrent_calls, reports_the_highest_term,
            cuts_exactly_if_it_says_so, never_undoes_a_volume_that_was_exported, $($more,)*
        );
    };
    (@kind $kind:ident, $fixture:expr, $($test:ident,)*) => {
        mod $kind {
            use super::*;
            $(
                #[tokio::test]
                async fn $test() {
                    suite::$test(&$fixture.await).await;
                }
            )*
        }
    };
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
