//! Runs passes regularly and on request, with the clock, the log and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backend::{Backend, BackendError};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use proto::operator::v1;
use state_machine::ApplianceName;
use tasks::Instant;
use tokio::sync::{mpsc, oneshot};

use super::decide::Verdict;
use super::first_seen::FirstSeen;
use super::lookup::LeaderLookup;
use super::reconciler::{ApplianceObject, Orphan, Reconciler, Removal};
use super::snapshots::OrphanedSnapshots;
use crate::config::OrphansConfig;
use crate::leading::{Duty, Led};
use crate::metrics::ApplianceMetrics;
use crate::pools::{Appliance, Appliances};
use crate::restore::order::Hold;

/// The longest delay of a new leader's first pass. More urgent work after a failover comes first.
const MAX_FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Requests for a list of orphans that can wait.
const REQUEST_QUEUE_SIZE: usize = 16;

type Answer = Result<v1::ListOrphansReply, String>;

type Requests = mpsc::Sender<oneshot::Sender<Answer>>;

/// Handle for requests to list the orphans. Clones share it.
#[derive(Clone)]
pub(crate) struct Orphans {
    appliances: Appliances,
    /// Those of the last term.
    requests: Arc<Mutex<BTreeMap<ApplianceName, Requests>>>,
}

impl Orphans {
    pub(crate) fn new(appliances: Appliances) -> Self {
        Self { appliances, requests: Arc::default() }
    }

    /// Lists the orphans now. Fails unless this replica is the leader, and at least one appliance answers.
    pub(crate) async fn look(&self, deadline: Instant) -> Answer {
        let asking = |one: &Arc<Appliance>| ask(self.requests.lock().get(&one.name).cloned());
        let answers = gather(Vec::from_iter(self.appliances.iter().map(asking)), deadline).await;
        let asked = answers.len();
        let mut all = v1::ListOrphansReply::default();
        for (appliance, answer) in self.appliances.iter().zip(answers) {
            match answer {
                Ok(reply) => {
                    all.orphans.extend(reply.orphans);
                    all.removal = reply.removal;
                }
                Err(why) => drop(all.problems.insert(appliance.name.to_string(), why + &appliance.note())),
            }
        }
        if all.problems.len() == asked {
            let problem =
                |one: &Arc<Appliance>| Some(one.prefix() + all.problems.get(one.name.as_str())?.as_str());
            return Err(Vec::from_iter(self.appliances.iter().filter_map(problem)).join("; "));
        }
        Ok(all)
    }
}

async fn ask(requests: Option<Requests>) -> Answer {
    let (sender, answer) = oneshot::channel();
    let request = async {
        requests?.send(sender).await.ok()?;
        answer.await.ok()
    };
    request.await.ok_or("this replica is not the leader; retry with the leader")?
}

/// A list has to reach the caller in time. So once there is one, the other appliances get only half of the time.
async fn gather(requests: Vec<impl Future<Output = Answer>>, deadline: Instant) -> Vec<Answer> {
    let half_time = deadline - tasks::until(deadline) / 2;
    let mut answers = vec![Err("timeout while listing the orphans in the pool".to_owned()); requests.len()];
    let numbered =
        requests.into_iter().enumerate().map(|(at, request)| request.map(move |answer| (at, answer)));
    let (mut pending, mut until) = (FuturesUnordered::from_iter(numbered), deadline);
    while let Ok(Some((at, answer))) = tasks::timeout_at(until, pending.next()).await {
        if answer.is_ok() {
            until = half_time;
        }
        answers[at] = answer;
    }
    answers
}

/// The leader's task for one appliance.
pub(crate) struct Search {
    pub(crate) lookup: LeaderLookup,
    pub(crate) kubernetes: Option<observer::Client>,
    pub(crate) settings: OrphansConfig,
    pub(crate) orphans: Orphans,
    pub(crate) hold: Hold,
}

/// The passes of one term. One can be dropped at any point: the next leader starts with a new one.
struct Passes {
    appliance: ApplianceName,
    backend: Backend,
    reconciler: Reconciler<LeaderLookup>,
    snapshots: OrphanedSnapshots,
    metrics: ApplianceMetrics,
    begun: Instant,
}

#[tonic::async_trait]
impl Duty<Led> for Search {
    async fn run(&self, led: Led) {
        let (sender, mut requests) = mpsc::channel(REQUEST_QUEUE_SIZE);
        self.orphans.requests.lock().insert(led.appliance.name.clone(), sender);
        let (mut passes, interval) =
            (self.begin(led), Duration::from_secs(self.settings.interval_seconds.into()));
        let mut next_pass_at = tasks::now() + interval.min(MAX_FIRST_PASS_DELAY);
        loop {
            tokio::select! {
                biased;
                () = tasks::sleep_until(next_pass_at) => {
                    // A volume may be waiting for its PersistentVolume.
                    if self.hold.order().is_none() {
                        passes.pass().await;
                    }
                    next_pass_at = tasks::now() + interval;
                }
                // Sending fails if the request was cancelled.
                Some(answer) = requests.recv() => drop(answer.send(passes.list().await)),
            }
        }
    }

    fn end(&self) {
        self.lookup.appliance.metrics.orphans(None);
    }
}

impl Search {
    fn begin(&self, Led { appliance, runner, .. }: Led) -> Passes {
        let exclusive_volume_paths = appliance.settings.exclusive_volume_paths.clone();
        let settings = OrphansConfig { exclusive_volume_paths, ..self.settings.clone() };
        Passes {
            appliance: appliance.name.clone(),
            backend: runner.backend,
            snapshots: OrphanedSnapshots {
                replica: self.lookup.replica.clone(),
                appliance: appliance.name.clone(),
                kubernetes: self.kubernetes.clone(),
                grace: Duration::from_secs(settings.grace_seconds.into()),
                seen: FirstSeen::default(),
            },
            reconciler: Reconciler::new(settings, self.lookup.clone()),
            metrics: appliance.metrics.clone(),
            begun: tasks::now(),
        }
    }
}

impl Passes {
    /// Returns the orphaned volumes and snapshots.
    async fn find_orphans(&mut self) -> Result<(Vec<Orphan>, Vec<v1::Orphan>), String> {
        let snapshots = self
            .snapshots
            .find(&self.backend, tasks::since(self.begun))
            .await
            .map_err(|error| error.to_string())?;
        let orphans = self.reconciler.find_orphans(&self.backend, tasks::since(self.begun)).await;
        let orphans = orphans.map_err(|error| error.to_string())?;
        let removable = orphans.iter().filter(|orphan| orphan.verdict.is_removable()).count();
        self.metrics.orphans(Some((orphans.len() + snapshots.len() - removable, removable)));
        Ok((orphans, snapshots))
    }

    async fn pass(&mut self) {
        let (orphans, _) = match self.find_orphans().await {
            Ok(found) => found,
            Err(why) => {
                return tracing::warn!(appliance = %self.appliance, why, "cannot list the orphans, none are removed");
            }
        };
        for Orphan { object, verdict, .. } in &orphans {
            if let Verdict::Kept { why } = verdict {
                tracing::debug!(volume = %object.volume, file = object.file_path, why, "orphan kept");
            }
        }
        for (object, because, removal) in self.reconciler.remove_orphans(&self.backend, &orphans).await {
            self.log(&object, because, &removal);
        }
    }

    fn log(&self, object: &ApplianceObject, because: &str, removal: &Removal) {
        let ApplianceObject { volume, file_path: file, .. } = object;
        let _span = tracing::error_span!("orphans", appliance = %self.appliance).entered();
        match removal {
            Removal::Removed => {
                self.metrics.orphan_cleaned();
                tracing::warn!(%volume, file, because, "orphan removed from the pool");
            }
            Removal::DryRun => tracing::info!(%volume, file, because, "orphan would be removed (dry run)"),
            Removal::Failed(BackendError::Conflict { reason }) => {
                tracing::info!(%volume, file, reason, "orphan not removed: it is in use or has changed");
            }
            Removal::Failed(error) => tracing::warn!(%volume, file, %error, "orphan not removed"),
        }
    }

    async fn list(&mut self) -> Answer {
        let (orphans, snapshots) = self.find_orphans().await?;
        let removal = match (self.reconciler.settings.enabled, self.reconciler.settings.dry_run) {
            (false, _) => "off",
            (true, true) => "dry run",
            (true, false) => "on",
        };
        let named = |orphan| v1::Orphan { appliance: self.appliance.to_string(), ..orphan };
        // There, a disk counts as exported if none of its exports is missing, so also if it has none.
        let exports = match self.backend.require_attachment_exports() {
            Ok(server) if !orphans.is_empty() => server.exports(None).await.ok(),
            Ok(_) | Err(_) => None,
        };
        let message = |orphan: Orphan| {
            let has_export =
                exports.as_ref().is_none_or(|all| all.iter().any(|one| one.volume == orphan.object.volume));
            let message = message(orphan);
            v1::Orphan { exported: message.exported && has_export, ..message }
        };
        let orphans = orphans.into_iter().map(message).chain(snapshots).map(named).collect();
        Ok(v1::ListOrphansReply { orphans, removal: removal.to_owned(), problems: BTreeMap::new() })
    }
}

fn message(orphan: Orphan) -> v1::Orphan {
    let Orphan { object, seen_for, verdict } = orphan;
    let (verdict, reason) = match verdict {
        Verdict::Removable { because } => ("removable", because.to_owned()),
        Verdict::Kept { why } => ("kept", why),
        Verdict::Needed => ("needed", String::new()),
    };
    v1::Orphan {
        volume_id: object.volume.to_string(),
        file_path: object.file_path,
        form: if object.disk.is_some() { "disk" } else { "file" }.to_owned(),
        size_bytes: object.disk.as_ref().map(|disk| disk.size_bytes),
        exported: object.disk.is_some_and(|disk| disk.exported),
        seen_for_ms: u64::try_from(seen_for.as_millis()).unwrap_or(u64::MAX),
        verdict: verdict.to_owned(),
        reason,
        ..v1::Orphan::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of the appliances that need these seconds get into a list that is due in ten.
    async fn listed(seconds: &[u64]) -> Vec<bool> {
        let answer = |&seconds| tasks::sleep(Duration::from_secs(seconds)).map(|()| Ok(Default::default()));
        let deadline = tasks::now() + Duration::from_secs(10);
        gather(seconds.iter().map(answer).collect(), deadline).await.iter().map(Result::is_ok).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_appliance_has_all_the_time_unless_it_holds_up_a_list() {
        assert_eq!(listed(&[9]).await, [true]);
        assert_eq!(listed(&[11]).await, [false]);
        assert_eq!(listed(&[9, 1, 4]).await, [false, true, true]);
    }
}
