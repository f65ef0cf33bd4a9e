//! What DRBD does between the two servers: handshake, timeouts, resynchronization, verification and replication.

use appliance::pair::{Disk, Link};

use crate::blocks::{BLOCKS, BlockSet};
use crate::drbd::{Drbd, Write};
use crate::world::{SECOND, World};

#[derive(Debug, Default)]
pub(crate) struct Wire {
    /// Neither server has closed the connection.
    pub(crate) is_established: bool,
    pub(crate) cut_until: u64,
    /// The source of the last resynchronization.
    source: usize,
}

/// The result of comparing two copies.
enum Handshake {
    Equal,
    Copy { source: usize, is_full: bool },
    Refused,
}

/// After `drbd_uuid_compare` and `drbd_sync_handshake`.
fn compare(copies: [&Drbd; 2]) -> Handshake {
    let only = |holds: &dyn Fn(&Drbd, &Drbd) -> bool| {
        (0..2).find(|&it| holds(copies[it], copies[1 - it]) && !holds(copies[1 - it], copies[it]))
    };
    let [one, other] = copies.map(|copy| &copy.metadata);
    let is_equal = one.generation == other.generation;
    let is_new = one.generation == 0 || other.generation == 0;
    let newer = only(&|own, peer| own.metadata.base == peer.metadata.generation);
    let (source, is_full) = if let Some(whole) = only(&|own, _| own.kernel.disk != Disk::Incomplete) {
        (Some(whole), is_new || !is_equal && newer.is_none())
    } else if !is_equal {
        (newer.or_else(|| only(&|_, peer| peer.kernel.gives_way)), false)
    } else if copies.iter().any(|copy| copy.kernel.has_crashed) {
        let crashed = || only(&|own, _| own.kernel.has_crashed);
        (only(&|own, _| own.kernel.is_primary).or_else(crashed).or(Some(0)), false)
    } else {
        return Handshake::Equal;
    };
    let is_allowed =
        |&it: &usize| copies[it].kernel.disk != Disk::Incomplete && !copies[1 - it].kernel.is_primary;
    source.filter(is_allowed).map_or(Handshake::Refused, |source| Handshake::Copy { source, is_full })
}

impl World {
    fn is_path_open(&self) -> bool {
        self.now >= self.wire.cut_until && self.is_awake(0) && self.is_awake(1)
    }

    pub(crate) fn is_link_working(&self) -> bool {
        self.wire.is_established && self.is_path_open()
    }

    /// Whether the server counts on a link that does not work.
    pub(crate) fn is_unaware(&self, at: usize) -> bool {
        self.servers[at].drbd.kernel.link.is_up() && !self.is_link_working()
    }

    pub(crate) fn disconnect(&mut self, at: usize) {
        if self.servers[at].drbd.kernel.link.is_up() {
            if self.is_link_working() {
                // The peer sees the socket close.
                self.servers[1 - at].drbd.kernel.silence = 3 * SECOND;
            }
            self.wire.is_established = false;
        }
        self.servers[at].drbd.lose_link(Link::Off, &mut self.rng);
    }

    pub(crate) fn step_link(&mut self) {
        if self.is_link_working() {
            self.exchange_states();
            self.step_background();
            return;
        }
        for at in 0..2 {
            if self.is_awake(at) && self.is_unaware(at) {
                let drbd = &mut self.servers[at].drbd;
                drbd.kernel.silence += 1;
                if drbd.kernel.silence >= self.rng.between(2 * SECOND, 3 * SECOND) {
                    drbd.lose_link(Link::Waiting, &mut self.rng);
                    self.wire.is_established = false;
                    self.tell(format_args!("server {at} loses the link"));
                }
            }
        }
        let are_waiting = self.servers.iter().all(|server| server.drbd.kernel.link == Link::Waiting);
        if are_waiting && self.is_path_open() && self.rng.one_in(SECOND / 2) {
            self.shake_hands();
        }
    }

    pub(crate) fn exchange_states(&mut self) {
        for at in 0..2 {
            let peer = &self.servers[1 - at].drbd;
            let (is_primary, disk, generation) =
                (peer.kernel.is_primary, peer.kernel.disk, peer.metadata.generation);
            let own = &mut self.servers[at].drbd;
            (own.kernel.peer_is_primary, own.kernel.peer_disk, own.kernel.silence) = (is_primary, disk, 0);
            if disk != Disk::Failed {
                own.kernel.exposed = generation;
            } else if own.kernel.disk == Disk::UpToDate && (is_primary || own.kernel.is_primary) {
                own.diverge(&mut self.rng);
            }
            if disk == Disk::Failed || !own.has_disk() {
                own.kernel.link = Link::Connected;
            }
            own.check_data();
            own.save();
        }
    }

    fn shake_hands(&mut self) {
        for at in 0..2 {
            // Suspended writes are not sent again to a peer that has rebooted.
            if self.servers[at].drbd.kernel.is_fenced
                && self.servers[1 - at].drbd.kernel.disk != Disk::UpToDate
            {
                self.servers[at].drbd.diverge(&mut self.rng);
            }
        }
        let copies = self.servers.each_ref().map(|server| &server.drbd);
        let diskless = (0..2).find(|&at| !copies[at].has_disk());
        let is_other_data = |at: usize| copies[at].kernel.exposed != copies[1 - at].metadata.generation;
        let handshake = match diskless {
            _ if copies.iter().all(|copy| copy.kernel.is_primary) => Handshake::Refused,
            Some(at) if copies[at].kernel.is_primary && is_other_data(at) => Handshake::Refused,
            Some(_) => Handshake::Equal,
            None => compare(copies),
        };
        let link = match handshake {
            Handshake::Refused => {
                self.count("handshake refused");
                self.servers.iter_mut().for_each(|server| server.drbd.kernel.link = Link::Off);
                return;
            }
            Handshake::Equal => {
                self.count("reconnection without a copy");
                Link::Connected
            }
            Handshake::Copy { source, is_full } => {
                self.begin_copy(source, is_full);
                Link::Copying
            }
        };
        for kernel in self.servers.iter_mut().map(|server| &mut server.drbd.kernel) {
            if kernel.disk == Disk::Consistent {
                kernel.disk = Disk::UpToDate;
            }
            // The transfer log is emptied as if the peer had flushed.
            (kernel.link, kernel.is_fenced, kernel.gives_way, kernel.unflushed) = (link, false, false, 0);
        }
        self.wire.is_established = true;
        self.exchange_states();
    }

    fn begin_copy(&mut self, source: usize, is_full: bool) {
        self.count(if is_full { "full resynchronization" } else { "partial resynchronization" });
        let marked = self.servers.iter().fold(0, |all, server| all | server.drbd.metadata.bitmap);
        let (bitmap, base) = (if is_full { BlockSet::MAX } else { marked }, self.rng.number());
        let from = &mut self.servers[source].drbd;
        (from.metadata.bitmap, from.metadata.base) = (bitmap, base);
        let to = &mut self.servers[1 - source].drbd;
        (to.metadata.bitmap, to.metadata.generation, to.metadata.base) = (bitmap, base, 0);
        to.kernel.disk = Disk::Incomplete;
        self.wire.source = source;
    }

    fn step_background(&mut self) {
        match self.servers[0].drbd.kernel.link {
            Link::Copying if self.rng.one_in(self.profile.ticks_per_copied_block) => self.copy_block(),
            Link::Verifying if self.rng.one_in(5 * SECOND) => {
                self.servers.iter_mut().for_each(|server| server.drbd.kernel.link = Link::Connected);
            }
            Link::Off | Link::Waiting | Link::Copying | Link::Verifying | Link::Connected => {}
        }
        for at in 0..2 {
            // Trap 2: the standby flushes after the write was acknowledged.
            if self.servers[at].drbd.kernel.unflushed != 0 && self.rng.one_in(self.profile.ticks_per_flush) {
                self.flush_peer(at);
            }
        }
    }

    pub(crate) fn flush_peer(&mut self, at: usize) {
        self.servers[at].drbd.kernel.unflushed = 0;
        self.servers[1 - at].drbd.blocks.flush();
    }

    /// Trap 1: the block is crossed off, although it is only in the target's cache.
    fn copy_block(&mut self) {
        let source = &self.servers[self.wire.source].drbd;
        let (block, generation) =
            (source.metadata.bitmap.trailing_zeros() as usize, source.metadata.generation);
        if source.kernel.write.is_some_and(|write| write.block == block) {
            return;
        }
        if let Some(&number) = source.blocks.visible.get(block) {
            self.servers[1 - self.wire.source].drbd.blocks.write(block, number);
            self.servers.iter_mut().for_each(|server| server.drbd.metadata.bitmap &= !(1 << block));
            return;
        }
        for drbd in self.servers.iter_mut().map(|server| &mut server.drbd) {
            (drbd.metadata.generation, drbd.metadata.base, drbd.metadata.bitmap) = (generation, 0, 0);
            (drbd.kernel.link, drbd.kernel.disk, drbd.kernel.has_crashed) =
                (Link::Connected, Disk::UpToDate, false);
        }
        self.is_damaged = false;
        self.exchange_states();
        self.tell(format_args!("the resynchronization ends"));
    }

    pub(crate) fn submit(&mut self, at: usize, block: usize, number: u32) {
        let drbd = &mut self.servers[at].drbd;
        if drbd.has_disk() {
            let evicted = (1 << self.rng.index(BLOCKS)) & !drbd.kernel.unflushed;
            drbd.metadata.activity_log = drbd.metadata.activity_log & !evicted | 1 << block;
        }
        drbd.kernel.write = Some(Write { block, number, is_local: false, is_remote: false });
    }

    /// Goes on with the server's write, and returns it once it is complete. It has failed if it is on neither disk.
    pub(crate) fn step_write(&mut self, at: usize) -> Option<Write> {
        let is_working = self.is_link_working();
        let is_running = self.is_awake(at) && !self.servers[at].drbd.is_suspended();
        let [own, peer] = self.servers.get_disjoint_mut([at, 1 - at]).ok()?.map(|server| &mut server.drbd);
        let mut write = own.kernel.write.filter(|_| is_running)?;
        let has_peer = own.kernel.link.is_up() && own.kernel.peer_disk != Disk::Failed;
        let bit = 1 << write.block;
        if own.has_disk() && !write.is_local && !self.rng.one_in(4) {
            own.blocks.write(write.block, write.number);
            own.blocks.flush();
            write.is_local = true;
        }
        if is_working && peer.has_disk() && !write.is_remote && !self.rng.one_in(4) {
            peer.blocks.write(write.block, write.number);
            own.kernel.unflushed |= bit;
            write.is_remote = true;
        }
        if !has_peer && own.has_disk() {
            own.metadata.bitmap |= bit;
        }
        if is_working && !own.has_disk() && peer.has_disk() {
            peer.metadata.bitmap |= bit;
        }
        let is_complete = (write.is_local || !own.has_disk()) && (write.is_remote || !has_peer);
        own.kernel.write = (!is_complete).then_some(write);
        is_complete.then_some(write)
    }
}
