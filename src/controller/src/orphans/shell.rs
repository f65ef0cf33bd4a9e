//! Runs passes regularly and on request, with the clock, the log and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backend::{Backend, BackendError};
use futures::future::join_all;
use proto::operator::v1;
use replica::{MonotonicClock, SystemClock};
use state_machine::ApplianceName;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::decide::Verdict;
use super::first_seen::FirstSeen;
use super::lookup::LeaderLookup;
use super::reconciler::{ApplianceObject, Lookup, Orphan, Reconciler, Removal};
use super::snapshots::OrphanedSnapshots;
use crate::appliance::LeaderBackend;
use crate::appliances::Appliance;
use crate::config::OrphansConfig;
use crate::metrics::ApplianceMetrics;

/// The longest delay of a new leader's first pass. More urgent work after a failover comes first.
const MAX_FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Requests for a list of orphans that can wait.
const REQUEST_QUEUE_SIZE: usize = 16;

type Answer = Result<v1::ListOrphansReply, String>;

type Requests = mpsc::Sender<oneshot::Sender<Answer>>;

/// Handle for requests to list the orphans.
#[derive(Clone, Default)]
pub(crate) struct Orphans {
    requests: Vec<(Arc<Appliance>, Requests)>,
}

impl Orphans {
    /// Returns the task for one more appliance.
    pub(crate) fn add(
        &mut self,
        lookup: LeaderLookup,
        kubernetes: Option<observer::Client>,
        settings: &OrphansConfig,
    ) -> Shell<LeaderLookup> {
        let (appliance, (sender, requests)) = (lookup.appliance.clone(), mpsc::channel(REQUEST_QUEUE_SIZE));
        self.requests.push((appliance.clone(), sender));
        let snapshots = OrphanedSnapshots {
            replica: lookup.replica.clone(),
            appliance: appliance.name.clone(),
            kubernetes,
            grace: Duration::from_secs(settings.grace_seconds.into()),
            seen: FirstSeen::default(),
        };
        let exclusive_volume_paths = appliance.settings.exclusive_volume_paths.clone();
        Shell {
            appliance: appliance.name.clone(),
            reconciler: Reconciler::new(OrphansConfig { exclusive_volume_paths, ..settings.clone() }, lookup),
            snapshots,
            leader_backend: appliance.leader_backend.subscribe(),
            requests,
            metrics: appliance.metrics.clone(),
            clock: SystemClock::new(),
        }
    }

    /// Lists the orphans now. Fails unless this replica is the leader, and at least one appliance answers.
    pub(crate) async fn look(&self, mut deadline: Instant) -> Answer {
        if self.requests.len() > 1 {
            // The answers of the others have to arrive in time if one hangs.
            deadline -= deadline.saturating_duration_since(Instant::now()) / 2;
        }
        let answers = join_all(Vec::from_iter(self.requests.iter().map(|(_, one)| ask(one, deadline)))).await;
        let mut all = v1::ListOrphansReply::default();
        for ((appliance, _), answer) in self.requests.iter().zip(answers) {
            match answer {
                Ok(reply) => {
                    all.orphans.extend(reply.orphans);
                    all.removal = reply.removal;
                }
                Err(why) => drop(all.problems.insert(appliance.name.to_string(), why + &appliance.note())),
            }
        }
        if all.problems.len() == self.requests.len() {
            let is_named = all.problems.len() > 1;
            let named = |(name, why)| if is_named { format!("appliances.{name}: {why}") } else { why };
            return Err(Vec::from_iter(all.problems.into_iter().map(named)).join("; "));
        }
        Ok(all)
    }
}

async fn ask(requests: &Requests, deadline: Instant) -> Answer {
    let (sender, answer) = oneshot::channel();
    let stopping = || "this controller is shutting down".to_owned();
    let request = async {
        requests.send(sender).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    };
    let timed_out = || "timeout while listing the orphans on the appliance".to_owned();
    tokio::time::timeout_at(deadline.into(), request).await.unwrap_or_else(|_| Err(timed_out()))
}

pub(crate) struct Shell<L> {
    appliance: ApplianceName,
    reconciler: Reconciler<L>,
    snapshots: OrphanedSnapshots,
    leader_backend: LeaderBackend,
    requests: mpsc::Receiver<oneshot::Sender<Answer>>,
    metrics: ApplianceMetrics,
    clock: SystemClock,
}

impl<L: Lookup> Shell<L> {
    /// Runs until `stop`. Does nothing while another replica is leader.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        // A running pass can be dropped at any point: the next leader starts with a new one.
        stop.run_until_cancelled(self.handle_events()).await;
    }

    async fn handle_events(&mut self) {
        let interval = Duration::from_secs(self.reconciler.settings.interval_seconds.into());
        let mut next_pass_at = None;
        self.leader_backend.mark_changed();
        loop {
            let wait = next_pass_at.map(|at: Duration| at.saturating_sub(self.clock.elapsed()));
            tokio::select! {
                changed = self.leader_backend.changed() => {
                    if changed.is_err() { return }
                    let is_leader = self.leader_backend.borrow_and_update().is_some();
                    let first_delay = interval.min(MAX_FIRST_PASS_DELAY);
                    next_pass_at = is_leader.then(|| self.clock.elapsed() + first_delay);
                    self.reconciler.reset();
                    self.snapshots.seen = FirstSeen::default();
                    self.metrics.orphans(None);
                }
                Some(answer) = self.requests.recv() => {
                    // This fails if the request was cancelled.
                    let _ = answer.send(self.list().await);
                }
                () = tokio::time::sleep(wait.unwrap_or(Duration::MAX)), if wait.is_some() => {
                    self.pass().await;
                    next_pass_at = Some(self.clock.elapsed() + interval);
                }
            }
        }
    }

    /// Returns the orphaned volumes and snapshots.
    async fn find_orphans(&mut self) -> Result<(Backend, Vec<Orphan>, Vec<v1::Orphan>), String> {
        let backend = self.leader_backend.borrow().clone();
        let backend = backend.ok_or("this replica is not the leader; retry with the leader")?;
        let snapshots =
            self.snapshots.find(&backend, self.clock.elapsed()).await.map_err(|error| error.to_string())?;
        let orphans = self.reconciler.find_orphans(&backend, self.clock.elapsed()).await;
        let orphans = orphans.map_err(|error| error.to_string())?;
        let removable = orphans.iter().filter(|orphan| orphan.verdict.is_removable()).count();
        self.metrics.orphans(Some((orphans.len() + snapshots.len() - removable, removable)));
        Ok((backend, orphans, snapshots))
    }

    async fn pass(&mut self) {
        let (backend, orphans, _) = match self.find_orphans().await {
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
        for (object, because, removal) in self.reconciler.remove_orphans(&backend, &orphans).await {
            self.log(&object, because, &removal);
        }
    }

    fn log(&self, object: &ApplianceObject, because: &str, removal: &Removal) {
        let ApplianceObject { volume, file_path: file, .. } = object;
        let _span = tracing::error_span!("orphans", appliance = %self.appliance).entered();
        match removal {
            Removal::Removed => {
                self.metrics.orphan_cleaned();
                tracing::warn!(%volume, file, because, "orphan removed from the appliance");
            }
            Removal::DryRun => tracing::info!(%volume, file, because, "orphan would be removed (dry run)"),
            Removal::Failed(BackendError::Conflict { reason }) => {
                tracing::info!(%volume, file, reason, "orphan not removed: it is in use or has changed");
            }
            Removal::Failed(error) => tracing::warn!(%volume, file, %error, "orphan not removed"),
        }
    }

    async fn list(&mut self) -> Answer {
        let (_, orphans, snapshots) = self.find_orphans().await?;
        let removal = match (self.reconciler.settings.enabled, self.reconciler.settings.dry_run) {
            (false, _) => "off",
            (true, true) => "dry run",
            (true, false) => "on",
        };
        let named = |orphan| v1::Orphan { appliance: self.appliance.to_string(), ..orphan };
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
