//! Disk faults: a full disk, a power cut, a failed sync, slow syncs.

use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use super::{FaultOutcome, Nemesis, POLL};
use invariants::history::Installed;

/// How long to wait until the replica needs space on the full disk. It writes its log continuously, so this
/// is short.
const FULL_LIMIT: Duration = Duration::from_secs(6);
/// Duration of slow syncs, in ms.
const DURATION_MS: std::ops::Range<u64> = 1_500..4_000;
/// How long controllers stay down after a power cut, in ms.
const AWAY_MS: std::ops::Range<u64> = 100..800;
/// How long a controller may take to exit after a failed sync.
const END_LIMIT: Duration = Duration::from_secs(3);
/// How long to wait until the controller syncs.
const TRIGGER_LIMIT: Duration = Duration::from_secs(3);

impl Nemesis {
    /// The replica exits when it needs space; only that counts as a fault in effect. It restarts with free
    /// space.
    pub(super) async fn fill_disk(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_controller() else { return Ok(self.skipped("a controller")) };
        let hit_leader = self.is_leader(&target);
        let lab = self.lab.clone();
        let disk = lab.disks.get(&target).context("the controller has no disk of its own")?;
        disk.fill()?;
        let has_struck = self.has_exited(&target, FULL_LIMIT).await;
        let at = lab.recorder.now();
        disk.free_space()?;
        // A write may have failed at the last moment.
        let has_struck = has_struck || self.has_exited(&target, END_LIMIT).await;
        let installed = if has_struck { Installed::Yes } else { Installed::Skipped };
        Ok(vec![FaultOutcome { target, at, installed, hit_leader, healed: true }])
    }

    /// Cuts the power of `count` controllers at the same time, always including the leader.
    pub(super) async fn cut_power(&mut self, count: usize) -> Result<Vec<FaultOutcome>> {
        self.leader_in_migration().await;
        let leader = self.lab.watch.leader().map(|leader| leader.name);
        let mut names = self.lab.endpoints.controllers();
        names.shuffle(&mut self.random);
        names.sort_by_key(|name| Some(name) != leader.as_ref());
        names.truncate(count);
        let lab = self.lab.clone();
        let disk = |name: &String| lab.disks.get(name).context("the controller has no disk of its own");
        // Processes are suspended first, because they would still answer after the cut: ext4 reports a
        // successful sync if its journal was aborted while the data was being written.
        for name in &names {
            lab.cluster().suspend(name)?;
        }
        let at = lab.recorder.now();
        for name in &names {
            disk(name)?.cut_power()?;
        }
        for name in &names {
            lab.kill(name)?;
        }
        self.wait(AWAY_MS).await;
        for name in &names {
            disk(name)?.remount()?;
            lab.ensure_running(name)?;
        }
        let hit_leader = leader.is_some();
        Ok(vec![FaultOutcome {
            target: names.join(", "),
            at,
            installed: Installed::Yes,
            hit_leader,
            healed: true,
        }])
    }

    /// Makes one sync fail: that of an append or, if the leader is killed first, that of a vote. The process
    /// must then exit.
    pub(super) async fn fail_sync(&mut self) -> Result<Vec<FaultOutcome>> {
        let leader = self.lab.watch.leader().map(|leader| leader.name);
        let killed = leader.filter(|_| self.random.random_bool(0.5));
        let target = if killed.is_some() { self.follower() } else { self.any_controller() };
        let Some(target) = target else { return Ok(self.skipped("a controller")) };
        let hit_leader = killed.is_some() || self.is_leader(&target);
        if let Some(leader) = &killed {
            self.lab.kill(leader)?;
        }
        self.lab.arm(&target, "sync-error")?;
        let until = Instant::now() + TRIGGER_LIMIT;
        while self.lab.is_armed(&target) && Instant::now() < until {
            sleep(POLL).await;
        }
        let at = self.lab.recorder.now();
        if self.lab.disarm(&target) {
            return Ok(self.skipped(&target));
        }
        if !self.has_exited(&target, END_LIMIT).await {
            self.lab.recorder.problem(format!(
                "{target} is still running {} s after a sync of its log failed",
                END_LIMIT.as_secs()
            ));
            self.lab.kill(&target)?;
        }
        let target = killed.map_or(target.clone(), |leader| format!("{target}, {leader}"));
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader, healed: true }])
    }

    /// Slows the syncs of the leader, or of all controllers. In the latter case nothing can be committed
    /// quickly, while heartbeats arrive on time.
    pub(super) async fn slow_sync(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(leader) = self.leader_in_migration().await else { return Ok(self.skipped("the leader")) };
        let all = self.lab.endpoints.controllers();
        let targets = if self.random.random_bool(0.5) { all } else { vec![leader.name] };
        for name in &targets {
            self.lab.was_reached(name);
            self.lab.arm(name, "sync-slow")?;
        }
        let at = self.lab.recorder.now();
        self.wait(DURATION_MS).await;
        let mut reached = 0;
        for name in &targets {
            self.lab.disarm(name);
            reached += usize::from(self.lab.was_reached(name));
        }
        let installed = match reached {
            0 => Installed::Skipped,
            _ if reached < targets.len() => Installed::Indeterminate,
            _ => Installed::Yes,
        };
        Ok(vec![FaultOutcome { target: targets.join(", "), at, installed, hit_leader: true, healed: true }])
    }
}
