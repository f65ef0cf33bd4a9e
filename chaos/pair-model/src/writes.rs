//! A node's write on its way through DRBD. On a disk with a cache, the file system follows it with an empty flush.

use appliance::pair::Disk;

use crate::blocks::BLOCKS;
use crate::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// DRBD accepts no request while I/O is suspended, and none for what its verification compares.
    Queued,
    /// The local disk has the request.
    Writing,
    /// It waits for the peer, or for the end of a suspension.
    Written,
    /// The local disk has the flush, which does not wait for the peer.
    Flushing,
}

/// A write that the primary has not completed yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    pub(crate) block: usize,
    pub(crate) number: u32,
    pub(crate) stage: Stage,
    /// When DRBD got the write, or its flush.
    pub(crate) since: u64,
    pub(crate) is_local: bool,
    pub(crate) is_remote: bool,
}

impl Write {
    pub(crate) fn is_on_disk(self) -> bool {
        matches!(self.stage, Stage::Writing | Stage::Flushing)
    }
}

impl World {
    pub(crate) fn is_disk_hung(&self, at: usize) -> bool {
        self.now < self.servers[at].disk_hung_until && self.servers[at].drbd.has_disk()
    }

    /// Whether a write that begins now would have to wait.
    pub(crate) fn holds_writes(&self, at: usize) -> bool {
        let drbd = &self.servers[at].drbd;
        let has_hung_disk = self.is_disk_hung(at) || drbd.kernel.link.is_up() && self.is_disk_hung(1 - at);
        drbd.is_suspended() || has_hung_disk || self.is_unaware(at) || self.is_comparing(at)
    }

    pub(crate) fn submit(&mut self, at: usize, block: usize, number: u32) {
        let drbd = &mut self.servers[at].drbd;
        if drbd.has_disk() {
            let evicted = (1 << self.rng.index(BLOCKS)) & !drbd.kernel.transfer_log;
            drbd.metadata.activity_log = drbd.metadata.activity_log & !evicted | 1 << block;
        }
        drbd.kernel.write = Some(Write {
            block,
            number,
            stage: Stage::Queued,
            since: self.now,
            is_local: false,
            is_remote: false,
        });
    }

    /// Whether the disk's flush ends in this tick.
    fn ends_flush(&mut self, at: usize) -> bool {
        !self.is_disk_hung(at) && self.rng.one_in(self.profile.ticks_per_flush)
    }

    /// Goes on with the server's requests, and returns its write once that is complete. It has failed if it is on neither disk.
    pub(crate) fn step_write(&mut self, at: usize) -> Option<Write> {
        if !self.is_awake(at) {
            return None;
        }
        if self.servers[at].drbd.kernel.owes_flush && self.ends_flush(at) {
            self.servers[at].drbd.kernel.owes_flush = false;
            self.servers[at].drbd.blocks.flush();
        }
        let write = self.servers[at].drbd.kernel.write?;
        if write.stage == Stage::Queued && self.is_comparing(at) {
            return None;
        }
        if write.stage == Stage::Flushing { self.step_flush(at, write) } else { self.step_data(at, write) }
    }

    fn step_data(&mut self, at: usize, mut write: Write) -> Option<Write> {
        let (is_working, is_hung) = (self.is_link_working(), [at, 1 - at].map(|at| self.is_disk_hung(at)));
        let [own, peer] = self.servers.get_disjoint_mut([at, 1 - at]).ok()?.map(|server| &mut server.drbd);
        if write.stage == Stage::Queued && !own.is_suspended() {
            write.stage = Stage::Writing;
        }
        if write.stage == Stage::Writing && !is_hung[0] && !self.rng.one_in(4) {
            (write.stage, write.is_local) = (Stage::Written, own.has_disk());
            if write.is_local {
                own.blocks.write(write.block, write.number);
            }
        }
        own.kernel.write = Some(write);
        if own.is_suspended() {
            return None;
        }
        let (has_peer, bit) =
            (own.kernel.link.is_up() && own.kernel.peer_disk != Disk::Failed, 1 << write.block);
        if is_working && peer.has_disk() && !is_hung[1] && !write.is_remote && !self.rng.one_in(4) {
            peer.blocks.write(write.block, write.number);
            own.kernel.transfer_log |= bit;
            own.kernel.sent_kib += 4;
            write.is_remote = true;
        }
        if !has_peer && own.has_disk() {
            own.metadata.bitmap |= bit;
        }
        if is_working && !own.has_disk() && peer.has_disk() {
            peer.metadata.bitmap |= bit;
        }
        let is_written = write.stage == Stage::Written && (write.is_remote || !has_peer);
        let is_complete = is_written && !(own.blocks.has_cache && own.has_disk());
        if is_written {
            write.stage = Stage::Flushing;
            write.since = self.now;
        }
        own.kernel.write = (!is_complete).then_some(write);
        is_complete.then_some(write)
    }

    /// With a peer, the flush succeeds also if the local disk has failed. The node repeats a write whose flush is stuck.
    fn step_flush(&mut self, at: usize, write: Write) -> Option<Write> {
        if self.servers[at].drbd.has_disk() && !self.ends_flush(at) {
            return None;
        }
        let drbd = &mut self.servers[at].drbd;
        drbd.blocks.flush();
        drbd.kernel.write = None;
        if !drbd.is_suspended() {
            return Some(write);
        }
        drbd.kernel.has_stuck_flush = true;
        drbd.kernel.stuck_since = write.since;
        self.count("flush stuck");
        None
    }
}
