//! DRBD 8.4 on one server, with the options of `src/storage-server/src/pair/drbd.rs`.
//!
//! This crate follows `drivers/block/drbd/` of Linux 6.12: `drbd_nl.c`, `drbd_receiver.c`, `drbd_req.c` and `drbd_worker.c`.

use appliance::pair::{Disk, Facts, Link};
use types::Incarnation;

use crate::blocks::{BlockSet, Blocks};
use crate::generations::Generations;
use crate::rng::Rng;
use crate::writes::Write;

/// What DRBD keeps across reboots. The default is that of `create-md`.
#[derive(Debug, Default)]
pub(crate) struct Metadata {
    pub(crate) generations: Generations,
    pub(crate) bitmap: BlockSet,
    pub(crate) activity_log: BlockSet,
    is_consistent: bool,
    is_peer_outdated: bool,
    was_primary: bool,
}

/// What a reboot or `drbdsetup down` resets.
#[derive(Debug, Default)]
pub(crate) struct Kernel {
    pub(crate) incarnation: Option<Incarnation>,
    pub(crate) is_primary: bool,
    pub(crate) peer_is_primary: bool,
    pub(crate) link: Link,
    pub(crate) disk: Disk,
    pub(crate) peer_disk: Disk,
    /// I/O is suspended because the link was lost.
    pub(crate) is_fenced: bool,
    /// I/O is suspended because no disk is up to date.
    pub(crate) lacks_data: bool,
    /// The server was the primary when it crashed, and has not been synchronized since.
    pub(crate) has_crashed: bool,
    /// `--discard-my-data`, which holds for one connection.
    pub(crate) gives_way: bool,
    /// The generation that a primary without a disk has last used.
    pub(crate) exposed: u64,
    pub(crate) write: Option<Write>,
    /// The transfer log: writes that the peer has acknowledged, but not the barrier after them.
    pub(crate) transfer_log: BlockSet,
    /// This server has acknowledged a barrier, and its flush has not ended.
    pub(crate) owes_flush: bool,
    /// An empty flush has ended during a suspension. Only a reboot ends that.
    pub(crate) has_stuck_flush: bool,
    pub(crate) stuck_since: u64,
    /// The link was lost, and DRBD reconnects by itself: the member has not acted on the link since.
    pub(crate) is_unattended: bool,
    /// I/O is suspended by a command.
    pub(crate) is_held: bool,
    /// Since the last command to connect.
    pub(crate) sent_kib: u64,
    pub(crate) is_shut_down: bool,
    /// Ticks since the last packet from the peer.
    pub(crate) silence: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Drbd {
    pub(crate) blocks: Blocks,
    pub(crate) metadata: Metadata,
    pub(crate) kernel: Kernel,
}

impl Drbd {
    pub(crate) fn facts(&self) -> Facts {
        let Kernel { incarnation, is_primary, peer_is_primary, link, disk, peer_disk, .. } = self.kernel;
        let differing = if self.has_disk() { self.metadata.bitmap.count_ones() } else { 0 };
        Facts {
            incarnation,
            is_primary,
            peer_is_primary,
            link,
            disk,
            peer_disk,
            is_suspended: self.is_suspended(),
            differing_bytes: u64::from(differing) * 4096,
            ..Facts::default()
        }
    }

    /// Whether a request can succeed.
    pub(crate) fn has_data(&self) -> bool {
        self.kernel.disk == Disk::UpToDate || self.kernel.peer_disk == Disk::UpToDate
    }

    pub(crate) fn has_disk(&self) -> bool {
        !matches!(self.kernel.disk, Disk::Unknown | Disk::Failed)
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.kernel.is_fenced || self.kernel.lacks_data || self.kernel.is_held
    }

    /// `lo:` in /proc/drbd is not 0.
    pub(crate) fn is_disk_busy(&self) -> bool {
        self.has_disk() && self.kernel.write.is_some_and(Write::is_on_disk)
    }

    /// Writes the state to the metadata. A failed disk keeps the flags that it had.
    pub(crate) fn save(&mut self) {
        if self.has_disk() {
            self.metadata.is_consistent = self.kernel.disk != Disk::Incomplete;
            self.metadata.is_peer_outdated = self.kernel.peer_disk == Disk::Incomplete;
            self.metadata.was_primary = self.kernel.is_primary || self.kernel.has_crashed;
        }
    }

    pub(crate) fn attach(&mut self, incarnation: Incarnation) {
        let metadata = &mut self.metadata;
        if metadata.was_primary {
            metadata.bitmap |= metadata.activity_log;
        }
        self.kernel = Kernel {
            incarnation: Some(incarnation),
            disk: match (metadata.is_consistent, metadata.is_peer_outdated) {
                (false, _) => Disk::Incomplete,
                (true, false) => Disk::Consistent,
                (true, true) => Disk::UpToDate,
            },
            peer_disk: if metadata.is_peer_outdated { Disk::Incomplete } else { Disk::Unknown },
            has_crashed: metadata.was_primary,
            ..Kernel::default()
        };
    }

    /// Nothing flushes the cache, and the metadata keeps its flags.
    pub(crate) fn detach(&mut self) {
        if self.has_disk() {
            self.metadata.bitmap |= self.kernel.transfer_log;
            self.kernel.disk = Disk::Failed;
            self.check_data();
        }
    }

    /// Before this copy gets a write that the peer does not get.
    pub(crate) fn diverge(&mut self, rng: &mut Rng) {
        if self.has_disk() {
            self.metadata.bitmap |= std::mem::take(&mut self.kernel.transfer_log);
            let generations = &mut self.metadata.generations;
            if generations.base == 0 {
                (generations.base, generations.current) = (generations.current, rng.number());
            }
        }
    }

    /// `link` is `Waiting` after a timeout, and `Off` after a command.
    pub(crate) fn lose_link(&mut self, link: Link, rng: &mut Rng) {
        let was_up = std::mem::replace(&mut self.kernel.link, link).is_up();
        if !was_up {
            return;
        }
        (self.kernel.peer_is_primary, self.kernel.is_unattended) = (false, link == Link::Waiting);
        if self.kernel.peer_disk != Disk::Incomplete {
            self.kernel.peer_disk = Disk::Unknown;
            self.kernel.is_fenced |= self.kernel.is_primary;
        } else if self.kernel.is_primary {
            // A peer that is known to be incomplete is not fenced.
            self.diverge(rng);
        }
        self.check_data();
    }

    pub(crate) fn check_data(&mut self) {
        self.kernel.lacks_data = self.kernel.is_primary && !self.has_data();
    }

    /// `is_permitted`: the fencing handler says that the peer is outdated.
    pub(crate) fn promote(&mut self, is_permitted: bool, is_forced: bool, rng: &mut Rng) -> bool {
        let Kernel { link, disk, peer_disk, peer_is_primary, .. } = self.kernel;
        let has_data = matches!(disk, Disk::Consistent | Disk::UpToDate)
            || peer_disk == Disk::UpToDate
            || is_forced && disk == Disk::Incomplete;
        if peer_is_primary || !has_data || !(link.is_up() || is_permitted || peer_disk == Disk::Incomplete) {
            return false;
        }
        if !link.is_up() {
            (self.kernel.disk, self.kernel.peer_disk) = (Disk::UpToDate, Disk::Incomplete);
            if disk == Disk::Incomplete {
                self.metadata.generations.base = 0;
            }
            self.diverge(rng);
        }
        (self.kernel.is_primary, self.kernel.gives_way) = (true, false);
        self.save();
        true
    }

    /// Releases the writes of the transfer log, in which a stuck flush is not.
    pub(crate) fn resume(&mut self, rng: &mut Rng) {
        if self.kernel.is_fenced {
            self.diverge(rng);
        }
        (self.kernel.is_fenced, self.kernel.lacks_data, self.kernel.is_held) = (false, false, false);
    }

    /// Nothing flushes the cache. The rest stays, so the disk may be attached again.
    pub(crate) fn fail_disk(&mut self, rng: &mut Rng) {
        self.blocks.lose_power(rng);
        (self.kernel.disk, self.kernel.exposed) = (Disk::Failed, self.metadata.generations.current);
        self.check_data();
    }
}
