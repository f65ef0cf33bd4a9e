//! What DRBD does between the two servers: handshake, timeouts, barriers, resynchronization and verification.

use appliance::pair::{Disk, Link};

use crate::blocks::{BlockSet, DISK_BYTES};
use crate::drbd::Drbd;
use crate::generations::{Generations, Relation, relate};
use crate::world::{SECOND, World};

#[derive(Debug, Default)]
pub(crate) struct Wire {
    /// Neither server has closed the connection.
    pub(crate) is_established: bool,
    pub(crate) cut_until: u64,
    /// The source of the last resynchronization.
    source: usize,
    /// DRBD's verification holds back writes until then.
    compares_until: u64,
}

/// The result of comparing two copies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handshake {
    Equal,
    Copy { source: usize, is_full: bool },
    Refused,
}

/// After `drbd_sync_handshake`.
fn compare(copies: [&Drbd; 2]) -> Handshake {
    let only = |holds: fn(&Drbd) -> bool| (0..2).find(|&it| holds(copies[it]) && !holds(copies[1 - it]));
    let whole = only(|own| own.kernel.disk != Disk::Incomplete);
    let (source, is_full) = match relate(copies.map(|copy| copy.metadata.generations)) {
        Relation::Unrelated => return Handshake::Refused,
        Relation::Newer { at, is_full } => (whole.or(Some(at)), is_full),
        Relation::Split { is_full } if whole.is_some() => (whole, is_full),
        Relation::Split { .. } => (only(|own| !own.kernel.gives_way), false),
        Relation::Equal if whole.is_some() => (whole, false),
        Relation::Equal if copies.iter().any(|copy| copy.kernel.has_crashed) => {
            (only(|own| own.kernel.is_primary).or(only(|own| own.kernel.has_crashed)).or(Some(0)), false)
        }
        Relation::Equal => return Handshake::Equal,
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
        self.servers[at].drbd.kernel.is_unattended = false;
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
                (peer.kernel.is_primary, peer.kernel.disk, peer.metadata.generations.current);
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

    /// A connection waits until no request is open, and holds back all others meanwhile: at once unless I/O is suspended, and
    /// otherwise before a resynchronization. Returns whether that has frozen a server.
    fn freezes(&mut self, is_copy: bool) -> bool {
        let waits = |drbd: &Drbd| drbd.kernel.has_stuck_flush && (is_copy || !drbd.is_suspended());
        let Some(at) = (0..2).find(|&at| waits(&self.servers[at].drbd)) else { return false };
        // A known limit (`chaos/README.md`): DRBD can be faster than the member, if the standby may connect or has never stopped.
        let peer = &self.servers[1 - at];
        let is_expected =
            peer.note.pair.is_some_and(|pair| pair.admits_standby) || peer.drbd.kernel.is_unattended;
        if self.servers[at].drbd.kernel.is_unattended && is_expected {
            self.count("frozen before the member could act");
            self.power_off(at);
        } else {
            self.violate("freeze", format!("server {at} connects with a stuck flush"));
        }
        true
    }

    pub(crate) fn shake_hands(&mut self) {
        if let Some(at) = self.servers.iter().position(|it| it.is_mounted_past_drbd) {
            self.violate("loss", format!("server {at} connects while DRBD does not see its writes"));
        }
        let is_equal = compare(self.servers.each_ref().map(|server| &server.drbd)) == Handshake::Equal;
        for at in 0..2 {
            let peer_disk = self.servers[1 - at].drbd.kernel.disk;
            let own = &mut self.servers[at].drbd;
            if own.kernel.is_fenced && peer_disk == Disk::Consistent && is_equal {
                // The held writes are not sent to a peer that has rebooted. They complete alone, and the attempt is aborted.
                own.resume(&mut self.rng);
                own.check_data();
                return self.count("resumed by a rebooted standby");
            }
            if own.kernel.is_fenced && peer_disk != Disk::UpToDate {
                own.diverge(&mut self.rng);
            }
        }
        let copies = self.servers.each_ref().map(|server| &server.drbd);
        let diskless = (0..2).find(|&at| !copies[at].has_disk());
        let is_other_data =
            |at: usize| copies[at].kernel.exposed != copies[1 - at].metadata.generations.current;
        let handshake = match diskless {
            _ if copies.iter().all(|copy| copy.kernel.is_primary) => Handshake::Refused,
            Some(at) if copies[at].kernel.is_primary && is_other_data(at) => Handshake::Refused,
            Some(_) => Handshake::Equal,
            None => compare(copies),
        };
        if self.freezes(matches!(handshake, Handshake::Copy { .. })) {
            return;
        }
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
            (kernel.link, kernel.is_fenced, kernel.gives_way, kernel.transfer_log) = (link, false, false, 0);
        }
        self.wire.is_established = true;
        self.wire.compares_until = 0;
        self.exchange_states();
    }

    fn begin_copy(&mut self, source: usize, is_full: bool) {
        self.count(if is_full { "full resynchronization" } else { "partial resynchronization" });
        let marked = self.servers.iter().fold(0, |all, server| all | server.drbd.metadata.bitmap);
        let (bitmap, base) = (if is_full { BlockSet::MAX } else { marked }, self.rng.number());
        let from = &mut self.servers[source].drbd;
        from.metadata.bitmap = bitmap;
        from.metadata.generations.set_base(base);
        let to = &mut self.servers[1 - source].drbd;
        to.metadata.bitmap = bitmap;
        to.metadata.generations = Generations { current: base, base: 0, ..to.metadata.generations };
        to.kernel.disk = Disk::Incomplete;
        self.wire.source = source;
    }

    /// DRBD compares 16 MiB at a time, which here is the whole disk. Returns false without a link.
    pub(crate) fn begin_drbd_verification(&mut self) -> bool {
        let is_possible = self.is_link_working() && self.servers.iter().all(|it| it.facts().is_mirroring());
        if is_possible {
            self.servers.iter_mut().for_each(|server| server.drbd.kernel.link = Link::Verifying);
            self.wire.compares_until = self.now + self.profile.ticks_to_read(DISK_BYTES);
        }
        is_possible
    }

    /// A write cannot enter the activity log while its extent is being compared.
    pub(crate) fn is_comparing(&self, at: usize) -> bool {
        self.servers[at].drbd.kernel.link == Link::Verifying && self.now < self.wire.compares_until
    }

    fn step_background(&mut self) {
        match self.servers[0].drbd.kernel.link {
            Link::Copying if self.rng.one_in(self.profile.ticks_per_copied_block) => self.copy_block(),
            Link::Verifying if !self.is_comparing(0) && self.rng.one_in(5 * SECOND) => {
                self.servers.iter_mut().for_each(|server| server.drbd.kernel.link = Link::Connected);
            }
            Link::Off | Link::Waiting | Link::Copying | Link::Verifying | Link::Connected => {}
        }
        for at in 0..2 {
            if self.servers[at].drbd.kernel.transfer_log != 0 && self.rng.one_in(2) {
                self.acknowledge_barrier(at);
            }
        }
    }

    /// The peer acknowledges first, and flushes afterwards. No bitmap has the writes that a power cut loses in between.
    pub(crate) fn acknowledge_barrier(&mut self, at: usize) {
        self.servers[at].drbd.kernel.transfer_log = 0;
        self.servers[1 - at].drbd.kernel.owes_flush = true;
    }

    /// The block is crossed off, although it is only in the target's cache.
    fn copy_block(&mut self) {
        let source = &self.servers[self.wire.source].drbd;
        let (block, Generations { current, base, history }) =
            (source.metadata.bitmap.trailing_zeros() as usize, source.metadata.generations);
        if source.kernel.write.is_some_and(|write| write.block == block)
            || (0..2).any(|at| self.is_disk_hung(at))
        {
            return;
        }
        if let Some(&number) = source.blocks.visible.get(block) {
            self.servers[1 - self.wire.source].drbd.blocks.write(block, number);
            self.servers.iter_mut().for_each(|server| server.drbd.metadata.bitmap &= !(1 << block));
            return;
        }
        for (at, drbd) in self.servers.iter_mut().map(|server| &mut server.drbd).enumerate() {
            // The target adds the base twice: as the source's, and as its own last generation.
            let history = [base, if at == self.wire.source { history[0] } else { base }];
            (drbd.metadata.generations, drbd.metadata.bitmap) =
                (Generations { current, base: 0, history }, 0);
            (drbd.kernel.link, drbd.kernel.disk, drbd.kernel.has_crashed) =
                (Link::Connected, Disk::UpToDate, false);
        }
        self.is_damaged = false;
        self.exchange_states();
        self.tell(format_args!("the resynchronization ends"));
    }
}
