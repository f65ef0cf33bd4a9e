//! Replicas start with a wrong data directory: that of another replica, or an old copy of their own. A
//! replica that refuses to run then gets its own directory back, or an empty one, as an operator would do it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use proto::operator::v1::StatusReply;
use rand::seq::IndexedRandom;

use super::membership::{is_voter, votes_with_new_id};
use super::{FaultOutcome, Nemesis};
use invariants::history::Installed;

/// How long a replica may take to refuse the directory. If it runs, it has this time to do damage.
const REFUSAL_LIMIT: Duration = Duration::from_secs(4);
/// How long the cluster continues between the copy and its restoration, in ms.
const GOES_ON_MS: std::ops::Range<u64> = 300..2_500;

impl Nemesis {
    /// Gives a replica a copy of the directory of another replica, which keeps running.
    pub(super) async fn copy_directory(&mut self) -> Result<Vec<FaultOutcome>> {
        let (Some(target), statuses) = (self.any_controller(), self.lab.watch.statuses()) else {
            return Ok(self.skipped("a controller"));
        };
        let others: Vec<_> = statuses.keys().filter(|name| **name != target).cloned().collect();
        let (Some(before), Some(from)) = (statuses.get(&target), others.choose(&mut self.random)) else {
            return Ok(self.skipped(&target));
        };
        let hit_leader = self.is_leader(&target);
        let copy = self.snapshot_directory(from)?;
        self.lab.kill(&target)?;
        self.replace_directory(&copy, &target)?;
        let at = self.lab.recorder.now();
        self.lab.ensure_running(&target)?;
        self.has_exited(&target, REFUSAL_LIMIT).await;
        self.lab.kill(&target)?;
        self.lab.wipe(&target)?;
        self.lab.ensure_running(&target)?;
        self.until_back(&target, |after| votes_with_new_id(before, after)).await?;
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader, healed: true }])
    }

    /// Exchanges the directories of two replicas, and restores them later.
    pub(super) async fn swap_directories(&mut self) -> Result<Vec<FaultOutcome>> {
        let names: Vec<_> = self.lab.endpoints.controllers();
        let chosen: Vec<_> = names.sample(&mut self.random, 2).cloned().collect();
        let [one, other] = &chosen[..] else { return Ok(self.skipped("two controllers")) };
        let hit_leader = self.is_leader(one) || self.is_leader(other);
        self.exchange(one, other)?;
        let at = self.lab.recorder.now();
        for name in [one, other] {
            self.lab.ensure_running(name)?;
        }
        for name in [one, other] {
            self.has_exited(name, REFUSAL_LIMIT).await;
        }
        self.exchange(one, other)?;
        for name in [one, other] {
            self.lab.ensure_running(name)?;
        }
        let target = format!("{one}, {other}");
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader, healed: true }])
    }

    /// Restores an old copy of a replica's own directory.
    pub(super) async fn roll_back_replica(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_controller() else { return Ok(self.skipped("a controller")) };
        let Some(before) = self.lab.watch.statuses().remove(&target) else {
            return Ok(self.skipped(&target));
        };
        let copy = self.snapshot_directory(&target)?;
        self.wait(GOES_ON_MS).await;
        let hit_leader = self.is_leader(&target);
        self.lab.kill(&target)?;
        let newest = self.lab.watch.statuses().values().filter_map(|status| status.last_log_index).max();
        self.replace_directory(&copy, &target)?;
        let at = self.lab.recorder.now();
        self.lab.ensure_running(&target)?;
        if self.has_exited(&target, REFUSAL_LIMIT).await {
            self.lab.wipe(&target)?;
            self.lab.ensure_running(&target)?;
        }
        // If the others needed it for a quorum, it did not refuse, but caught up with a later leader.
        let caught_up = |after: &StatusReply| is_voter(after) && after.applied_index > newest;
        self.until_back(&target, |after| votes_with_new_id(&before, after) || caught_up(after)).await?;
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader, healed: true }])
    }

    /// Copies the directory of a controller, which is suspended meanwhile so that the copy is consistent.
    fn snapshot_directory(&self, name: &str) -> Result<PathBuf> {
        let (from, to) = (self.lab.cluster().state_directory(name), self.lab.directory().join("copy"));
        self.lab.cluster().suspend(name)?;
        let copied = remove(&to).and_then(|()| copy(&from, &to));
        self.lab.cluster().resume(name)?;
        copied?;
        Ok(to)
    }

    /// Replaces the files of a stopped controller with those in `directory`, and syncs them: a later power
    /// cut must not undo this, because the controller did not write them.
    fn replace_directory(&self, directory: &Path, name: &str) -> Result<()> {
        self.lab.wipe(name)?;
        let target = self.lab.cluster().state_directory(name);
        copy(directory, &target)?;
        let target = fs::File::open(&target).with_context(|| format!("cannot open {}", target.display()))?;
        rustix::fs::syncfs(target).context("cannot sync a copied directory")
    }

    fn exchange(&self, one: &str, other: &str) -> Result<()> {
        for name in [one, other].into_iter().filter(|name| self.lab.is_running(name)) {
            self.lab.kill(name)?;
        }
        let kept = self.lab.directory().join("copy");
        remove(&kept)?;
        copy(&self.lab.cluster().state_directory(one), &kept)?;
        let others = self.lab.cluster().state_directory(other);
        self.replace_directory(&others, one)?;
        self.replace_directory(&kept, other)
    }
}

fn remove(directory: &Path) -> Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", directory.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Copies the content of a directory. The target may exist.
fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).with_context(|| format!("cannot create {}", to.display()))?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let entry = entry?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&source, &target)?;
        } else {
            fs::copy(&source, &target).with_context(|| format!("cannot copy {}", source.display()))?;
        }
    }
    Ok(())
}
