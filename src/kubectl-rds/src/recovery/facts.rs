//! What the controllers, the pools and Kubernetes have, and the refusals that both recoveries share.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::OWNER_SILENCE;
use proto::operator::v1::{PoolSurvey, SurveyPoolsReply, SurveyedExport, SurveyedVolume};
use proto::status::Report;

use super::order::Order;
use super::{pod_of, some, status};
use crate::kubectl::{Kubectl, wait};
use crate::objects::{PersistentVolume, Pod, VolumeAttachment};
use crate::{DRIVER, say};

const SURVEY_LIMIT: Duration = Duration::from_secs(90);

/// The volumes without which the command may end.
#[derive(Debug, Default, Args)]
pub(super) struct Leave {
    /// Go on without this volume. It stays in its pool, and cannot be attached until `kubectl rds adopt` imports it
    #[arg(long = "leave", value_name = "VOLUME", value_delimiter = ',')]
    pub(super) volumes: Vec<String>,
    /// The same for each volume whose claim is unknown
    #[arg(long = "leave-unclaimed")]
    pub(super) unclaimed: bool,
}

impl Leave {
    pub(super) fn names(&self, volume: &str) -> bool {
        self.volumes.iter().any(|one| one == volume)
    }
}

/// The error of a survey if there is no leader, and each pool that does not answer is a pair.
#[derive(Debug)]
pub(super) struct PairMayWait(String);

impl fmt::Display for PairMayWait {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{}. If both servers of the pair run, it waits for a leader: run `recover-ledger` with --pair-waits",
            self.0
        )
    }
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) namespace: String,
    pub(super) order: Option<Order>,
    pub(super) pods: Vec<Pod>,
    /// Without answers if no controller runs.
    pub(super) status: Report,
    /// Empty until they are examined.
    pub(super) pools: Vec<PoolSurvey>,
    /// Those of this driver, by the volume's ID.
    pub(super) objects: BTreeMap<String, PersistentVolume>,
    pub(super) attachments: Vec<VolumeAttachment>,
}

impl Facts {
    /// `damaged` are the controllers that may fail to start.
    pub(super) fn gather(kubectl: &Kubectl, damaged: &[String]) -> Result<Self> {
        let namespace = kubectl.driver_namespace()?;
        let (order, pods) = (Order::find(kubectl, &namespace)?, kubectl.controller_pods(&namespace)?);
        if let Some(name) = damaged.iter().find(|name| pods.iter().all(|pod| pod.name() != *name)) {
            bail!("--damaged: {name} is no controller in namespace {namespace}");
        }
        if let Some(pod) = pods
            .iter()
            .find(|pod| order.is_none() && damaged.iter().any(|name| name == pod.name()) && !has_failed(pod))
        {
            bail!(
                "--damaged: {} has not failed to start, so its disk may be sound\n{}",
                pod.name(),
                remedies([pod].into_iter())
            );
        }
        let are_all_damaged =
            !pods.is_empty() && pods.iter().all(|pod| damaged.iter().any(|name| name == pod.name()));
        let status = match status(kubectl) {
            // After an order, they may be restarting.
            Err(_) if are_all_damaged || order.is_some() => Report::default(),
            Err(error) if !pods.is_empty() => bail!("{error:#}\n{}", remedies(pods.iter())),
            found => found?,
        };
        let facts = Self { namespace, order, pods, status, ..Self::default() };
        if facts.order.is_none() {
            facts.check_controllers(damaged)?;
        }
        Ok(facts)
    }

    /// As [`Self::look_at_volumes`], unless the controllers are down, or may be restarting after an order.
    pub(super) fn look_before_order(&mut self, kubectl: &Kubectl) -> Result<()> {
        if self.order.is_some() || self.status.answers.is_empty() {
            return Ok(());
        }
        self.look_at_volumes(kubectl)
    }

    /// Controllers that have just started log in all at once, which can take a busy server longer than one attempt.
    pub(super) fn await_pools(&self, kubectl: &Kubectl) -> Result<()> {
        wait(Instant::now() + SURVEY_LIMIT, || Ok(survey(kubectl, &self.status).is_ok())).map(drop)
    }

    /// Fails unless each pool answers.
    pub(super) fn look_at_volumes(&mut self, kubectl: &Kubectl) -> Result<()> {
        self.pools = survey(kubectl, &self.status)?;
        // A cluster that was lost a moment ago looks like one that runs.
        if let Some(silence) = self.pools.iter().filter_map(|pool| self.stranger_silent_for(pool)).min() {
            say("Waiting to see whether another cluster is using the pools.")?;
            sleep(OWNER_SILENCE.saturating_sub(silence));
            self.pools = survey(kubectl, &self.status)?;
        }
        let volumes =
            kubectl.list(&["persistentvolumes"], |one: &PersistentVolume| one.spec.csi.driver == DRIVER)?;
        self.objects = volumes.into_iter().map(|one| (one.spec.csi.volume_handle.clone(), one)).collect();
        self.attachments =
            kubectl.list(&["volumeattachments"], |one: &VolumeAttachment| one.spec.attacher == DRIVER)?;
        Ok(())
    }

    /// One that does not answer may have the ledger. A new one also needs them all.
    fn check_controllers(&self, damaged: &[String]) -> Result<()> {
        let silent = self.status.answers.iter().filter(|answer| answer.error.is_some()).map(pod_of);
        let silent = Vec::from_iter(silent.filter(|name| !damaged.iter().any(|one| one == name)));
        ensure!(
            silent.is_empty(),
            "there is no answer from {}, where the ledger may be\n{}",
            some(&silent),
            remedies(self.pods.iter().filter(|pod| silent.contains(&pod.name())))
        );
        let can_obey = |pod: &Pod| {
            pod.spec
                .containers
                .iter()
                .flat_map(|one| &one.env)
                .any(|variable| variable.name == "RDS_CSI_RECOVERY_ORDER")
        };
        let is_old = |version: &String| version.is_empty() || version.starts_with("0.4.");
        ensure!(
            self.pods.iter().all(can_obey)
                && !self.status.answers.iter().filter_map(|answer| answer.version.as_ref()).any(is_old),
            "this needs the chart and the controllers of 0.5.0 or later; upgrade the chart, and delete the controllers' pods, as no rollout ends without a ledger"
        );
        Ok(())
    }

    /// Whether most controllers have a ledger, and only cannot agree on a leader.
    pub(super) fn may_elect(&self) -> bool {
        let Report { answers, .. } = &self.status;
        answers.iter().filter(|answer| answer.is_voter).count() * 2 > answers.len()
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = (&PoolSurvey, &SurveyedVolume)> {
        self.pools.iter().flat_map(|pool| pool.volumes.iter().map(move |volume| (pool, volume)))
    }

    pub(super) fn is_own(&self, pool: &PoolSurvey) -> bool {
        let former = self.order.iter().flat_map(|order| order.former_clusters.split(' '));
        let mut own = self.status.answers.iter().map(|answer| answer.cluster_id.as_str()).chain(former);
        pool.owner.is_empty() || own.any(|id| id == pool.owner)
    }

    /// `None` unless another cluster was heard in the pool a moment ago.
    fn stranger_silent_for(&self, pool: &PoolSurvey) -> Option<Duration> {
        pool.owner_silent_ms
            .map(Duration::from_millis)
            .filter(|silence| *silence < OWNER_SILENCE && !self.is_own(pool))
    }

    pub(super) fn in_use_by_stranger(&self) -> Option<&PoolSurvey> {
        self.pools.iter().find(|pool| self.stranger_silent_for(pool).is_some())
    }

    /// A volume that is left out, and has no PersistentVolume, would be an orphan.
    pub(super) fn check_orphans_stay(
        &self,
        kubectl: &Kubectl,
        is_left: impl Fn(&SurveyedVolume) -> bool,
    ) -> Result<()> {
        let mut left = self.volumes().filter(|(_, one)| !self.objects.contains_key(&one.id) && is_left(one));
        let (Some((_, volume)), Some(pod)) = (left.next(), self.pods.first()) else { return Ok(()) };
        let settings = kubectl.settings_of(&self.namespace, pod.name())?;
        let orphans = |name: &str| settings.get("orphans")?.get(name)?.as_bool();
        ensure!(
            orphans("enabled") != Some(true) || orphans("dry_run") != Some(false),
            "{} would be left out, and might then be removed as an orphan; first set the chart's value orphans.dryRun to true",
            volume.id
        );
        Ok(())
    }

    /// The exports for which this cluster has no attached VolumeAttachment.
    pub(super) fn unattached<'a>(&self, pool: &'a PoolSurvey) -> Vec<&'a SurveyedExport> {
        let attached = self.attachments.iter().filter(|one| one.status.attached);
        let attached = BTreeSet::from_iter(
            attached.map(|one| (&one.spec.source.persistent_volume_name, &one.spec.node_name)),
        );
        let is_attached = |export: &SurveyedExport| {
            self.objects
                .get(&export.volume_id)
                .is_some_and(|object| attached.contains(&(&object.metadata.name, &export.node_id)))
        };
        pool.exports.iter().filter(|export| !is_attached(export)).collect()
    }
}

/// Only the leader is sure to have all of the ledger.
fn survey(kubectl: &Kubectl, status: &Report) -> Result<Vec<PoolSurvey>> {
    let leader = status
        .answers
        .iter()
        .find(|one| one.replica_id.is_some() && one.replica_id == status.reply.leader_id);
    let mut words = vec!["survey", "--with-content"];
    words.extend(leader.into_iter().flat_map(|one| ["--endpoint", &one.endpoint]));
    let reply: SurveyPoolsReply =
        kubectl.controller()?.ctl_within(SURVEY_LIMIT, &words).context("cannot examine the pools")?;
    // A single server comes first, so that a pair cannot hide it.
    let silent = reply.pools.iter().filter(|pool| !pool.problem.is_empty());
    let Some(PoolSurvey { name, problem, servers, .. }) = silent.min_by_key(|pool| pool.servers.len()) else {
        return Ok(reply.pools);
    };
    let advice = format!(
        "pool {name} does not answer: {problem}. Start its server, and try again. If the pool is lost for good, remove it from the values, and delete the controllers' pods"
    );
    match (servers.len() > 1, status.reply.leader_id) {
        (false, _) => bail!(advice),
        (true, Some(_)) => bail!("{advice}. If the pair has no primary, see `kubectl rds pair`"),
        (true, None) => bail!(PairMayWait(advice)),
    }
}

fn has_failed(pod: &Pod) -> bool {
    let container = pod.status.container_statuses.iter().find(|one| one.name == "controller");
    container
        .is_some_and(|one| one.state.terminated.is_some() || one.state.waiting.reason == "CrashLoopBackOff")
}

/// For the controllers that do not answer.
fn remedies<'a>(pods: impl Iterator<Item = &'a Pod>) -> String {
    let remedy = |pod: &Pod| {
        let (name, namespace) = (pod.name(), pod.namespace());
        if has_failed(pod) {
            return format!(
                "{name} fails to start. If `kubectl -n {namespace} logs {name}` says that its disk is damaged, add --damaged {name}"
            );
        }
        format!(
            "Start {name}, or its node. If that node is gone for good: kubectl rds replace-controller {name} --node NODE"
        )
    };
    Vec::from_iter(pods.map(remedy)).join("\n")
}
