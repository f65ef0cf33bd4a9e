//! One run: takes the snapshots that are due, deletes the expired ones, and notes the result. A failure of one claim or VM does
//! not stop the others. A run can be repeated, or be ended at any step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use commands::output::print_progress;
use futures::{StreamExt, stream};
use observer::{Collection, FAILURE_ANNOTATION, Requests};
use serde_json::json;
use tokio::time::Instant;
use types::MAX_TEXT_CHARS;

use crate::expire::{expired, outlived};
use crate::made::{Made, Quality};
use crate::objects::{CLAIMS, CRON_JOBS, Claim, VMS, Vm, list};
use crate::selection::{Kind, Selection, Selector, Subject};
use crate::tiers::Tiers;

/// Few, because each guest is frozen while it waits for the snapshot controller.
const VMS_AT_ONCE: usize = 2;
const CLAIMS_AT_ONCE: usize = 8;
/// A large prime, so that consecutive runs begin far apart in the list, and each place has its turn.
const TURN_STRIDE: usize = 100_003;

#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    pub(crate) name: String,
    pub(crate) selector: Selector,
    pub(crate) tiers: Tiers,
    pub(crate) snapshot_class: String,
    /// Its namespace and name.
    pub(crate) cron_job: Option<(String, String)>,
    pub(crate) limits: Limits,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// After it, no snapshot is begun.
    pub(crate) run: Duration,
    /// Until one snapshot is ready.
    pub(crate) snapshot: Duration,
    pub(crate) poll: Duration,
}

impl Limits {
    pub(crate) fn within(run: Duration) -> Self {
        Self { run, snapshot: Duration::from_secs(180), poll: Duration::from_secs(1) }
    }
}

pub(crate) struct Run {
    pub(crate) api: Requests,
    pub(crate) schedule: Schedule,
    /// Its start in seconds since 1970, which dates all of its snapshots.
    pub(crate) now: i64,
    started: Instant,
}

impl Run {
    pub(crate) fn new(api: Requests, schedule: Schedule, now: i64) -> Self {
        Self { api, schedule, now, started: Instant::now() }
    }

    /// The present time, in seconds since 1970.
    pub(crate) fn clock(&self) -> i64 {
        self.now.saturating_add_unsigned(self.started.elapsed().as_secs())
    }

    /// Returns what has failed.
    pub(crate) async fn complete(&self) -> Vec<String> {
        let as_failures = |error: anyhow::Error| vec![format!("{error:#}")];
        let mut failures = self.take_all().await.unwrap_or_else(as_failures);
        failures.extend(self.expire_all().await.unwrap_or_else(as_failures));
        failures.dedup();
        failures.extend(self.note(&failures).await.err().map(as_failures).unwrap_or_default());
        failures
    }

    pub(crate) async fn select(&self) -> Result<Selection> {
        let selector = &self.schedule.selector;
        let vms = list(&self.api, VMS, &selector.namespaces).await?;
        let claims = list(&self.api, CLAIMS, &selector.namespaces).await?;
        let volumes = list(&self.api, Collection::PERSISTENT_VOLUMES, &BTreeSet::new()).await?;
        Ok(selector.select(&claims, &volumes, &vms))
    }

    /// Those that the previous run has served come first, so that failing ones cannot use up their time. The others take turns.
    pub(crate) fn due<'a>(
        &self,
        subjects: &'a [Subject],
        made: &BTreeMap<Subject, Vec<Made>>,
    ) -> Vec<&'a Subject> {
        let tiers = &self.schedule.tiers;
        let (mut served, mut others) = (Vec::new(), Vec::new());
        for subject in subjects {
            let good = made.get(subject).into_iter().flatten().filter(|one| one.quality == Quality::Good);
            let last = good.map(|one| one.taken).filter(|taken| *taken <= self.now).max();
            match last.map(|taken| tiers.run_number(self.now) - tiers.run_number(taken)) {
                Some(0) => print_progress(&format!("{subject} has a snapshot of this period already\n")),
                Some(1) => served.push(subject),
                Some(_) | None => others.push(subject),
            }
        }
        let first =
            (tiers.run_number(self.now).unsigned_abs() as usize * TURN_STRIDE).checked_rem(others.len());
        others.rotate_left(first.unwrap_or(0));
        served.extend(others);
        served
    }

    async fn take_all(&self) -> Result<Vec<String>> {
        let Selection { subjects, disks, mut failures } = self.select().await?;
        let due = self.due(&subjects, &self.made().await?);
        let mut left_out = 0;
        for batch in due.chunk_by(|one, next| one.kind == next.kind) {
            let is_of_vms = batch.iter().any(|subject| subject.kind == Kind::Vm);
            let taken =
                stream::iter(batch).map(|subject| self.take_in_time(subject, disks.get(&subject.uid)));
            let at_once = if is_of_vms { VMS_AT_ONCE } else { CLAIMS_AT_ONCE };
            for result in taken.buffer_unordered(at_once).collect::<Vec<_>>().await {
                match result {
                    Some(result) => failures.extend(result.err().map(|error| format!("{error:#}"))),
                    None => left_out += 1,
                }
            }
        }
        if left_out > 0 {
            failures.push(format!(
                "the run's time was over before {left_out} claims and VMs; select fewer, or less often"
            ));
        }
        Ok(failures)
    }

    /// `None` if the run's time is over.
    async fn take_in_time(&self, subject: &Subject, disks: Option<&Vec<String>>) -> Option<Result<()>> {
        if self.started.elapsed() >= self.schedule.limits.run {
            return None;
        }
        Some(self.take(subject, disks).await.with_context(|| subject.to_string()))
    }

    /// It lists again, because the snapshots may have taken long.
    async fn expire_all(&self) -> Result<Vec<String>> {
        let Schedule { selector, tiers, .. } = &self.schedule;
        let made = self.made().await?;
        let vms: Vec<Vm> = list(&self.api, VMS, &selector.namespaces).await?;
        let claims: Vec<Claim> = list(&self.api, CLAIMS, &selector.namespaces).await?;
        let mut existing = BTreeSet::from_iter(vms.into_iter().map(|vm| vm.metadata.uid));
        existing.extend(claims.iter().map(|claim| claim.metadata.uid.clone()));
        let sources = self.sources(claims).await?;
        let mut failures = Vec::new();
        for (subject, made) in &made {
            let new = made.iter().filter(|one| one.taken == self.now);
            failures.extend(new.filter_map(flaw).map(|flaw| format!("{subject}: {flaw}")));
            let mut going =
                Vec::from_iter(expired(tiers, made, self.now).into_iter().map(|one| (one, &one.parts[..])));
            if !existing.contains(&subject.uid) {
                print_progress(&format!(
                    "{subject} was deleted; its last snapshot stays until you delete it\n"
                ));
                // Only the clock speaks against these, so they get no mark, and go into the trash.
                going.extend(outlived(tiers, made, self.now).into_iter().map(|one| (one, &[][..])));
            }
            for (one, marked) in going {
                if sources.has(subject, one) {
                    print_progress(&format!(
                        "kept {}/{}, which is being restored\n",
                        subject.namespace, one.name
                    ));
                } else if let Err(error) = self.delete(subject, &one.name, &one.uid, marked).await {
                    failures.push(format!("{error:#}"));
                }
            }
        }
        Ok(failures)
    }

    async fn note(&self, failures: &[String]) -> Result<()> {
        let Some((namespace, name)) = &self.schedule.cron_job else { return Ok(()) };
        let annotations = json!({FAILURE_ANNOTATION: summary(failures)});
        let noted = self.api.annotate_by_status(CRON_JOBS, namespace, name, annotations).await;
        noted.with_context(|| format!("cannot note the result on CronJob {namespace}/{name}"))
    }
}

fn flaw(Made { name, quality, retaining_class, .. }: &Made) -> Option<String> {
    if let Quality::Doubtful(why) = quality {
        return Some(format!("the snapshot {name} does not count: {why}"));
    }
    let class = retaining_class.as_ref()?;
    Some(format!(
        "the class {class} has deletionPolicy Retain, so expired snapshots keep their space; make another class the default"
    ))
}

/// As much as the list of problems shows.
fn summary(failures: &[String]) -> Option<String> {
    let (first, others) = failures.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(" ({} more in the Job's log)", others.len()) };
    Some(first.chars().take(MAX_TEXT_CHARS - more.len()).chain(more.chars()).collect())
}
