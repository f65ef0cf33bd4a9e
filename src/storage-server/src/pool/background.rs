//! The threads of a pool that is served. Each repeats one step, which decides nothing by sleeping; only these loops sleep.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Pool;
use super::guard::{Guard, MAX_PAUSE};
use super::health::PROBE_INTERVAL;
use super::restores::Reviews;
use crate::caller;
use crate::error::Result;
use crate::nvmet::RULE_RENEWAL;

impl Pool {
    /// Starts what a server does on its own, until the pool is closed. Each task has a thread, as the others can take long.
    pub fn start_background(self: &Arc<Self>) -> io::Result<()> {
        self.is_patrolled.store(true, Ordering::Relaxed);
        let (mut guard, mut reviews) = (Guard::default(), Reviews::default());
        self.repeat("patrol", "cannot read the pool", |pool| {
            // The operator may be about to unmount the pool.
            if !pool.witness.is_stopped() {
                pool.patrol(pool.clock.now())?;
            }
            Ok(2 * MAX_PAUSE)
        })?;
        self.repeat("health", "cannot write to the pool", |pool| {
            pool.probe_disk(pool.clock.now());
            Ok(PROBE_INTERVAL)
        })?;
        self.repeat("space", "cannot give up snapshots", move |pool| {
            Ok(pool.guard_space(&mut guard, || pool.clock.now())?.1)
        })?;
        self.repeat("trash", "cannot empty the trash", Self::tend_trash)?;
        self.repeat("restores", "cannot bound the writes to read-only restores", move |pool| {
            pool.guard_restores(&mut reviews, pool.clock.now())
        })?;
        self.repeat(
            "barrier",
            "cannot renew the rule of the reconnect barrier; early reconnects may fail for good",
            |pool| pool.nvmet.renew_barrier_rule().map(|()| RULE_RENEWAL),
        )
    }

    /// `step` returns the pause.
    fn repeat(
        self: &Arc<Self>,
        name: &str,
        problem: &'static str,
        mut step: impl FnMut(&Self) -> Result<Duration> + Send + 'static,
    ) -> io::Result<()> {
        let (weak, mut has_failed) = (Arc::downgrade(self), false);
        let clock = self.clock.clone();
        let repeat = move || {
            while let Some(pool) = weak.upgrade().filter(|_| caller::check().is_ok()) {
                let pause = step(&pool);
                drop(pool);
                if let Some(error) = pause.as_ref().err().filter(|_| !has_failed && caller::check().is_ok()) {
                    tracing::error!(%error, "{problem}");
                }
                has_failed = pause.is_err();
                clock.sleep(pause.unwrap_or(MAX_PAUSE));
            }
        };
        self.spawn(name, repeat)
    }

    /// The thread works until [`Pool::close`].
    pub(super) fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let closed = self.closed.clone();
        tasks::start_thread(name, move || caller::on_behalf_of(closed, work))
    }
}
