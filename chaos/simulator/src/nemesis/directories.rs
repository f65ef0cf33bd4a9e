//! Faults of replicas' data directories: copied to another replica, exchanged, or restored from an old copy;
//! and an operator's repair if a replica refuses its directory.

use std::sync::Arc;

use crate::replica::disk::Directory;
use crate::replica::hosts::host_name;
use crate::runtime::{is_kill_pending, kill, sleep_ms, spawn};
use crate::world::{REPLICAS, RunPhase, World, lock};
use invariants::history::Installed;

/// Interval of the check whether a process has ended, in ms.
const POLL_MS: u64 = 1;
/// Interval of the check whether a replica participates again, in ms.
const JOINED_POLL_MS: u64 = 100;

impl World {
    /// Whether a replica may lose data: all replicas run, the others have all of its data, and no other loss
    /// is pending.
    pub(crate) fn can_lose_replica(&self) -> bool {
        self.are_replicas_ready() && !self.objects().is_recovering
    }

    pub(crate) fn are_replicas_ready(&self) -> bool {
        let leader = self.leader().and_then(|host| self.replica(host));
        let take_part = |host| self.replica(host).is_some_and(|replica| replica.participates_fully());
        leader.is_some_and(|leader| leader.why_incomplete().is_none())
            && (0..REPLICAS).all(take_part)
            && !self.has_rolled_back_disk()
    }

    /// Whether a disk was rolled back and its replica does not participate again yet. Only running processes
    /// remember what that replica had acknowledged: the guarantee is lost if both others end now.
    pub(crate) fn has_rolled_back_disk(&self) -> bool {
        !lock(&self.rolled_back).is_empty()
    }

    /// Whether a pending fault may end a replica that has to remember another one's promises.
    fn is_failure_pending(&self) -> bool {
        self.hosts.iter().any(|host| !host.disk().is_healthy() || host.process().is_some_and(is_kill_pending))
    }

    /// Ends the replica on a host, and replaces its directory before the next start.
    pub(crate) fn replace_directory(&self, host: usize, directory: Directory) {
        self.hosts[host].keep_down(true);
        match self.hosts[host].process() {
            Some(process) => {
                self.hosts[host].replace_after_exit(directory);
                spawn(async move { kill(process) });
            }
            None => self.hosts[host].disk().replace(directory),
        }
    }

    /// Ends two replicas and exchanges their directories.
    pub(crate) fn swap_directories(self: &Arc<Self>, one: usize, other: usize) {
        let world = self.clone();
        for host in [one, other] {
            world.hosts[host].keep_down(true);
        }
        spawn(async move {
            for host in [one, other] {
                if let Some(process) = world.hosts[host].process() {
                    kill(process);
                }
            }
            while [one, other].iter().any(|host| world.hosts[*host].process().is_some()) {
                sleep_ms(POLL_MS).await;
            }
            world.exchange_directories(one, other);
        });
    }

    /// An operator repairs the directory of another replica: two exchanged directories are exchanged again,
    /// and a copy is deleted.
    pub(crate) fn repair_directory(&self, host: usize) {
        let created_on = |host: usize| self.hosts[host].disk().identity.created_on;
        if created_on(host) == host {
            return;
        }
        let is_with = |other: &usize| created_on(*other) == host && self.replica(*other).is_none();
        match (0..REPLICAS).filter(|other| *other != host).find(is_with) {
            Some(other) => self.exchange_directories(host, other),
            None => self.wipe(host),
        }
    }

    fn exchange_directories(&self, one: usize, other: usize) {
        let directories = [one, other].map(|host| self.hosts[host].disk().directory());
        for (host, directory) in [other, one].into_iter().zip(directories) {
            self.hosts[host].disk().replace(directory);
        }
        self.log_event(|| format!("{} and {} exchange directories", host_name(one), host_name(other)));
    }

    /// Copies a replica's directory, and restores the copy after `ms`, if no other fault endangers the data
    /// then.
    pub(crate) fn roll_back_after(self: &Arc<Self>, kind: &'static str, host: usize, ms: u64, away_ms: u64) {
        let world = self.clone();
        let directory = world.hosts[host].disk().directory();
        spawn(async move {
            sleep_ms(ms).await;
            let is_same = world.id_of(host) == directory.identity.id;
            if world.phase() != RunPhase::Chaos
                || !is_same
                || !world.can_lose_replica()
                || world.is_failure_pending()
            {
                world.record_fault(kind, host_name(host), Installed::Skipped, None);
                return;
            }
            let fault = world.record_fault(kind, host_name(host), Installed::Yes, Some(host));
            let id = directory.identity.id;
            lock(&world.rolled_back).insert(host);
            world.arm(None);
            world.replace_directory(host, directory);
            sleep_ms(away_ms).await;
            world.hosts[host].keep_down(false);
            world.record_healed(fault);
            while world.id_of(host) == id
                && !world.replica(host).is_some_and(|replica| replica.participates_fully())
            {
                sleep_ms(JOINED_POLL_MS).await;
            }
            lock(&world.rolled_back).remove(&host);
        });
    }
}
