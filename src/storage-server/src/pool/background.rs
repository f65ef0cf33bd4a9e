//! The threads of a pool that is served. Each repeats one step, which decides nothing by sleeping; only these loops sleep.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use appliance::Remedy;

use super::Pool;
use super::guard::{Guard, MAX_PAUSE};
use super::health::PROBE_INTERVAL;
use super::restores::Reviews;
use super::rounds::Task;
use crate::caller;
use crate::error::Result;
use crate::nvmet::RULE_RENEWAL;

impl Pool {
    /// Starts what a server does on its own, until the pool is closed. Each task has a thread, as the others can take long.
    pub fn start_background(self: &Arc<Self>) -> io::Result<()> {
        self.is_patrolled.store(true, Ordering::Relaxed);
        let (mut guard, mut reviews) = (Guard::default(), Reviews::default());
        self.repeat(Task::Patrol, |pool| {
            // The operator may be about to unmount the pool.
            if !pool.is_stopped() {
                pool.patrol(tasks::now())?;
            }
            Ok(2 * MAX_PAUSE)
        })?;
        self.repeat(Task::Health, |pool| {
            pool.probe_disk(tasks::now().into_std());
            Ok(PROBE_INTERVAL)
        })?;
        self.repeat(Task::Space, move |pool| {
            Ok(pool.guard_space(&mut guard, || tasks::now().into_std())?.1)
        })?;
        self.repeat(Task::Trash, Self::tend_trash)?;
        self.repeat(Task::Restores, move |pool| pool.guard_restores(&mut reviews, tasks::now()))?;
        self.repeat(Task::Barrier, |pool| pool.nvmet.renew_barrier_rule().map(|()| RULE_RENEWAL))
    }

    /// Names the tasks that have not completed a round in time. It touches no disk.
    pub(crate) fn late_work(&self) -> Option<String> {
        let problems = Vec::from_iter(self.rounds.late(tasks::now()).into_iter().map(Task::problem));
        if problems.is_empty() {
            return None;
        }
        Some(format!(
            "background work has hung or failed for minutes: the server {}. See {} and the kernel's log",
            problems.join(", and "),
            self.config.command(Remedy::ServiceLog)
        ))
    }

    /// `step` returns the pause.
    fn repeat(
        self: &Arc<Self>,
        task: Task,
        mut step: impl FnMut(&Self) -> Result<Duration> + Send + 'static,
    ) -> io::Result<()> {
        let (weak, mut has_failed) = (Arc::downgrade(self), false);
        self.rounds.expect(task, tasks::now());
        let repeat = move || {
            while let Some(pool) = weak.upgrade().filter(|_| caller::check().is_ok()) {
                let pause = step(&pool);
                if let Ok(pause) = pause {
                    pool.rounds.expect(task, tasks::now() + pause);
                }
                drop(pool);
                if let Some(error) = pause.as_ref().err().filter(|_| !has_failed && caller::check().is_ok()) {
                    tracing::error!(%error, "{}", task.problem());
                }
                has_failed = pause.is_err();
                tasks::block_for(pause.unwrap_or(MAX_PAUSE));
            }
        };
        self.spawn(task.thread_name(), repeat)
    }

    /// The thread works until [`Pool::close`].
    pub(super) fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let closed = self.closed.clone();
        tasks::start_thread(name, move || caller::on_behalf_of(closed, work))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::test_clock::TestClock;
    use crate::{PoolError, ServerConfig, standing_findings};

    #[test]
    fn a_task_that_hangs_or_fails_is_a_finding_until_it_completes_a_round() {
        let directory = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            directory: directory.path().to_owned(),
            simulated_nvmet: Some(directory.path().join("nvmet")),
            ..ServerConfig::default()
        };
        Pool::init(&config).unwrap();
        TestClock::enter();
        let pool = Arc::new(Pool::open(config).unwrap());
        let (end_round, results) = mpsc::channel();
        let (begin_round, beginnings) = mpsc::channel();
        let step = move |_: &Pool| {
            let _ = begin_round.send(());
            results.recv().unwrap_or(Err(PoolError::Abandoned))
        };
        pool.repeat(Task::Space, step).unwrap();
        let is_late = || standing_findings(&pool).iter().any(|it| it.detail.contains("give up snapshots"));
        let hour = Duration::from_secs(3_600);

        beginnings.recv().unwrap();
        assert!(!is_late());
        tasks::block_for(hour);
        assert!(is_late());
        for (result, stays_late) in [(Err(PoolError::Abandoned), true), (Ok(hour), false)] {
            end_round.send(result).unwrap();
            beginnings.recv().unwrap();
            assert_eq!(is_late(), stays_late);
        }
        pool.close();
    }
}
