//! Connections to the exports of a Linux server. The kernel and the VMs know nothing of the ledger: a VM writes for as
//! long as its export exists, and a lost connection returns with its export. The plugin ends a connection that is
//! proven to be cut, as in `src/node/src/exports.rs`.

use std::sync::Arc;

use invariants::history::{Connection, Export};
use state_machine::{Generation, VolumeId};

use super::NodeError;
use crate::runtime::sleep_ms;
use crate::situations::Situation;
use crate::world::World;

/// Interval of a VM's writes, and of the kernel's attempts to reconnect, in ms.
const IO_INTERVAL_MS: u64 = 500;
/// Interval at which the plugin looks for lost connections, in ms, as in production.
const LOST_POLL_MS: u64 = 2_000;

impl World {
    /// The I/O of all machines. Never returns.
    pub(crate) async fn run_io(self: Arc<Self>) {
        loop {
            sleep_ms(IO_INTERVAL_MS).await;
            for node in 0..self.nodes.len() {
                if self.reaches_server(node) {
                    self.reconnect_and_write(node);
                }
                self.give_signs_of_life(node);
            }
        }
    }

    fn reconnect_and_write(&self, node: usize) {
        for (volume, used) in self.nodes[node].connected() {
            let generation = used.generation();
            let appliance = self.appliance_of(&volume);
            if !appliance.is_linux || !appliance.exports(&volume, generation) {
                continue;
            }
            if used.is_lost {
                self.set_lost(node, &volume, false);
                self.record_connection(node, &volume, Connection::Connected, None);
                if used.is_used() {
                    self.record_connection(node, &volume, Connection::Opened, used.vm);
                }
            }
            if used.vm.is_some() {
                self.record_export(&volume, generation, Export::Written);
                if used.is_lost {
                    self.count(Situation::WriterResumed);
                }
            }
        }
    }

    fn set_lost(&self, node: usize, volume: &VolumeId, is_lost: bool) {
        if let Some(used) = self.nodes[node].inner().connected.get_mut(volume) {
            used.is_lost = is_lost;
        }
    }

    /// The server has withdrawn an export. Returns whether a VM was writing through it.
    pub(crate) fn lose_connections(&self, volume: &VolumeId, generation: Generation) -> bool {
        let mut had_writer = false;
        for (node, machine) in self.nodes.iter().enumerate() {
            let used = machine.inner().connected.get(volume).copied();
            if let Some(used) = used.filter(|used| used.generation() == generation && !used.is_lost) {
                had_writer |= used.vm.is_some();
                self.record_end_of(node, volume, used);
                self.set_lost(node, volume, true);
            }
        }
        had_writer
    }

    /// Runs as long as the plugin's process.
    pub(crate) async fn end_cut_connections(self: Arc<Self>, node: usize) {
        loop {
            for (volume, used) in self.nodes[node].connected().into_iter().filter(|(_, used)| used.is_lost) {
                self.end_if_cut(node, &volume, used.generation()).await;
            }
            sleep_ms(LOST_POLL_MS).await;
        }
    }

    /// Ends the connection that an earlier attachment of the volume has left.
    pub(super) async fn end_earlier_connection(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        generation: Generation,
    ) -> Result<(), NodeError> {
        let connected = self.nodes[node].inner().connected.get(volume).map(|used| used.generation());
        match connected.filter(|earlier| self.appliance_of(volume).is_linux && *earlier != generation) {
            Some(earlier) if !self.end_if_cut(node, volume, earlier).await => {
                Err(NodeError::Unavailable("an earlier attachment is still connected".to_owned()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Ends the connection, even if it is in use, if a controller confirms its cut. Returns whether one did.
    async fn end_if_cut(self: &Arc<Self>, node: usize, volume: &VolumeId, generation: Generation) -> bool {
        let is_cut = self.is_cut(node, volume, generation).await;
        if is_cut {
            self.end_connection(node, volume, generation);
        }
        is_cut
    }

    /// Ends the connection to an export that was cut, if the node has it.
    pub(crate) fn end_connection(&self, node: usize, volume: &VolumeId, generation: Generation) {
        let machine = &self.nodes[node];
        let used = machine.inner().connected.get(volume).copied();
        if let Some(used) = used.filter(|used| used.generation() == generation) {
            machine.inner().connected.remove(volume);
            self.log_event(|| format!("{} ends its cut connection to {volume}", machine.name()));
            self.record_end_of(node, volume, used);
            self.count(Situation::CutConnectionEnded);
            machine.notify();
        }
    }
}
