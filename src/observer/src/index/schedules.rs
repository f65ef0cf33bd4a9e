//! Whether the schedules run, by their CronJobs.

use std::time::{Duration, SystemTime};

use super::Index;
use crate::facts::{ScheduleFact, UnknownReason};

/// A run that has not started this long after its time is missed.
const START_PATIENCE: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleSeen {
    pub name: String,
    /// Why its last run was missed or has failed, and what to do.
    pub problem: Option<String>,
    pub last_success_unix_s: Option<u64>,
}

impl Index {
    /// Empty without schedules. If their CronJobs could never be listed, one entry `all` says so.
    pub fn schedules(&self, now: SystemTime) -> Vec<ScheduleSeen> {
        if let Err(why @ UnknownReason::Broken { .. }) = self.schedules.last_known() {
            let problem = Some(format!("it is unknown whether the schedules run: {why}"));
            return vec![ScheduleSeen { name: "all".to_owned(), problem, last_success_unix_s: None }];
        }
        let seen = |job: &ScheduleFact| ScheduleSeen {
            name: job.schedule.clone(),
            problem: problem(job, now),
            last_success_unix_s: job
                .last_success
                .and_then(|time| Some(time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())),
        };
        self.schedules.last_in(None).map(seen).collect()
    }
}

fn problem(job: &ScheduleFact, now: SystemTime) -> Option<String> {
    let ScheduleFact { namespace, name, schedule, .. } = job;
    let last = job.created.max(job.last_start).max(job.last_success);
    let waited = last.and_then(|last| now.duration_since(last).ok()).unwrap_or_default();
    let look = format!("see `kubectl -n {namespace} describe cronjob {name}` and docs/schedules.md");
    if waited > job.period + START_PATIENCE {
        let cause = if job.is_suspended { ", because its CronJob is suspended" } else { "" };
        return Some(format!("schedule {schedule} has missed a run{cause}; {look}"));
    }
    if let Some(failure) = &job.failure {
        return Some(format!("the last run of schedule {schedule} has failed: {failure}"));
    }
    let has_failed = !job.is_running && job.last_start > job.last_success;
    has_failed.then(|| format!("the last run of schedule {schedule} did not finish; {look}"))
}
