//! What volumes hold. A VM knows nothing of the ledger: it writes for as long as its export exists, and again when that is back.
//!
//! I19: an acknowledged write disappears only after a request to delete its volume, or with a rollback of its pool.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use invariants::history::{Connection, Export};
use state_machine::{Generation, VolumeId};

use crate::recorder::situations::Situation;
use crate::runtime::sleep_ms;
use crate::world::{World, lock};

/// Interval of a VM's writes, and of the kernel's attempts to reconnect, in ms.
const IO_INTERVAL_MS: u64 = 500;

#[derive(Default)]
pub(crate) struct Contents(Mutex<Acknowledged>);

#[derive(Default)]
struct Acknowledged {
    last_number: u64,
    volumes: BTreeMap<VolumeId, LastWrite>,
}

#[derive(Clone, Copy)]
struct LastWrite {
    /// The number of the appliance.
    on: usize,
    number: u64,
}

impl World {
    /// The I/O of all machines. Never returns.
    pub(crate) async fn run_io(self: Arc<Self>) {
        loop {
            sleep_ms(IO_INTERVAL_MS).await;
            self.servers().for_each(|on| self.step_server(on));
            self.check_contents();
            for node in 0..self.nodes.len() {
                if self.reaches_server(node) {
                    self.reconnect_and_write(node);
                }
                self.give_signs_of_life(node);
            }
            self.sample_features();
        }
    }

    fn reconnect_and_write(&self, node: usize) {
        for (volume, used) in self.nodes[node].connected() {
            let appliance = self.appliance_of(&volume);
            if !appliance.exports(&volume, used.generation) {
                continue;
            }
            if used.is_lost {
                self.nodes[node].set_lost(&volume, false);
                self.record_connection(node, &volume, Connection::Connected, None);
                if used.is_used() {
                    self.record_connection(node, &volume, Connection::Opened, used.vm);
                }
            }
            if used.vm.is_some()
                && self.write(&volume, Some(used.generation), None).is_some()
                && appliance.is_linux
            {
                self.record_export(&volume, used.generation, Export::Written);
                if used.is_lost {
                    self.count(Situation::WriterResumed);
                }
            }
        }
    }

    /// Writes to a block of the volume, or to any; through an attachment's export, or else directly. Returns the write's number if it
    /// is acknowledged.
    pub(crate) fn write(
        &self,
        volume: &VolumeId,
        through: Option<Generation>,
        block: Option<u64>,
    ) -> Option<u64> {
        let (on, number) = (self.place_of(volume), lock(&self.contents.0).last_number + 1);
        self.write_on(on, (volume, through), block, number).then(|| {
            let mut acknowledged = lock(&self.contents.0);
            acknowledged.last_number = number;
            acknowledged.volumes.insert(volume.clone(), LastWrite { on, number });
            number
        })
    }

    fn check_contents(&self) {
        lock(&self.contents.0).volumes.retain(|volume, LastWrite { on, number }| {
            let found = self.appliances[*on].read_volume(volume, |writes| writes.last().copied()).flatten();
            if found != Some(*number) {
                let what = format!("{volume} has lost its write {number}; its last one is {found:?}");
                self.records().add_violation("I19", what);
            }
            found == Some(*number)
        });
    }

    /// Its deletion is requested.
    pub(crate) fn forgive_loss_of(&self, volume: &VolumeId) {
        lock(&self.contents.0).volumes.remove(volume);
    }

    pub(crate) fn forgive_losses_on(&self, on: usize) {
        lock(&self.contents.0).volumes.retain(|_, last| last.on != on);
    }

    /// The server has withdrawn an export. Returns whether a VM was writing through it.
    pub(crate) fn lose_connections(&self, volume: &VolumeId, generation: Generation) -> bool {
        let mut had_writer = false;
        for (node, machine) in self.nodes.iter().enumerate() {
            let used = machine.connected().remove(volume);
            if let Some(used) = used.filter(|used| used.generation == generation && !used.is_lost) {
                had_writer |= used.vm.is_some();
                self.record_end_of(node, volume, used);
                machine.set_lost(volume, true);
            }
        }
        had_writer
    }
}
