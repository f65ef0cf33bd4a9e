//! What `ctl` and the status page show beside the ledger: names from Kubernetes, the nodes' sessions and I/O, and the
//! appliance's space. Nothing here decides anything, and each part that is unknown is left out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backend::{Capacity, ExportStatus, StoredSnapshot, Written};
use futures::future::join_all;
use observer::Observer;
use proto::node::v1 as node;
use proto::operator::v1;
use proto::reason::Reason;
use replica::Replica;
use state_machine::{ApplianceName, Generation, IoLimits, NodeId, State, Topic, Volume, VolumeId, truncate};
use tasks::{Instant, TimedOut};

use crate::config::RecoveryMode;
use crate::health::is_full;
use crate::nodes::dead_nodes::Board;
use crate::nodes::sessions::{NodeSessions, SESSION_TIMEOUT};
use crate::operator::snapshots::names_message;
use crate::pair::Arbiter;
use crate::pools::appliance::{self, OPTIONAL_READ_TIMEOUT};
use crate::pools::{Appliance, Appliances, roster};
use crate::restore::order::Hold;

/// How long the nodes may take to send their I/O counters.
const IO_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct View {
    pub(crate) replica: Replica,
    pub(crate) observer: Observer,
    pub(crate) sessions: NodeSessions,
    pub(crate) appliances: Appliances,
    pub(crate) dead_nodes: Option<Board>,
    /// `None` if the recovery of dead nodes is off.
    pub(crate) recovery: Option<RecoveryMode>,
    pub(crate) hold: Hold,
}

/// The lists of those appliances that have answered.
pub(crate) type Answers<T> = BTreeMap<ApplianceName, Vec<T>>;

/// A message about one volume.
pub(crate) trait Named {
    /// The volume's ID, and the place for its names.
    fn parts(&mut self) -> (&str, &mut Option<v1::Names>);

    /// Whether a name that is not its volume's contains this text.
    fn has_own_name(&self, _search: &str) -> bool {
        false
    }
}

macro_rules! named {
    ($($message:ident.$id:ident),*) => {$(
        impl Named for v1::$message {
            fn parts(&mut self) -> (&str, &mut Option<v1::Names>) {
                (&self.$id, &mut self.names)
            }
        }
    )*};
}

named!(Volume.id, Migration.volume_id, VolumeIo.volume_id);

impl Named for v1::Snapshot {
    fn parts(&mut self) -> (&str, &mut Option<v1::Names>) {
        (self.present_volume_id.as_ref().unwrap_or(&self.volume_id), &mut self.names)
    }

    fn has_own_name(&self, search: &str) -> bool {
        let Some(v1::SnapshotNames { namespace, name, vm_snapshot, .. }) = &self.snapshot_names else {
            return false;
        };
        [name, vm_snapshot].into_iter().any(|name| format!("{namespace}/{name}").contains(search))
    }
}

pub(crate) fn names_of(names: &observer::Names<'_>, volume: &VolumeId) -> Option<v1::Names> {
    names.of(volume).map(|(claim, vms)| v1::Names { namespace: claim.namespace, claim: claim.name, vms })
}

impl View {
    pub(crate) fn add_names(&self, messages: &mut [impl Named]) {
        let index = self.observer.index();
        let names = index.names();
        for (volume, place) in messages.iter_mut().map(Named::parts) {
            *place = VolumeId::parse(volume).ok().and_then(|volume| names_of(&names, &volume));
        }
    }

    /// Adds their VolumeSnapshots, and the present IDs of undeleted volumes. Call it before [`Self::add_names`].
    pub(crate) fn add_snapshot_names(&self, snapshots: &mut [v1::Snapshot], ledger: &State) {
        let mut present = BTreeMap::new();
        for volume in ledger.volumes().values() {
            present.extend(volume.former_ids.iter().map(|former| (former.as_str(), &volume.id)));
        }
        let index = self.observer.index();
        for snapshot in snapshots {
            snapshot.snapshot_names = index.snapshot_names(&snapshot.id).map(names_message);
            snapshot.present_volume_id = present.get(snapshot.volume_id.as_str()).map(ToString::to_string);
        }
    }

    /// Adds the leader's error about an appliance that is away.
    pub(crate) fn add_outages(&self, volumes: &mut [v1::Volume], ledger: &State) {
        for appliance in self.appliances.iter() {
            let Some(outage) = outage_of(appliance, ledger) else { continue };
            let own = volumes.iter_mut().filter(|volume| volume.appliance == appliance.name.as_str());
            for volume in own.filter(|volume| volume.problem.is_empty()) {
                volume.set_problem(Reason::PoolUnavailable, outage.clone());
            }
        }
    }

    /// All appliances, or the one of a volume.
    fn appliances_of(&self, ledger: &State, only: Option<&VolumeId>) -> Vec<Arc<Appliance>> {
        let name = only.and_then(|id| ledger.volume(id)).map(|volume| &volume.appliance);
        self.appliances.iter().filter(|one| name.is_none_or(|name| one.name == *name)).cloned().collect()
    }

    /// Without the volumes for which it is unknown.
    pub(crate) async fn written(
        &self,
        ledger: &State,
        only: Option<&VolumeId>,
    ) -> BTreeMap<VolumeId, Written> {
        let ask = |one: Arc<Appliance>| async move {
            let written = one.backend().volumes.written(only);
            let mut written = appliance::if_known(written).await.unwrap_or_default();
            written.retain(|id, _| ledger.volume(id).is_none_or(|volume| volume.appliance == one.name));
            written
        };
        join_all(self.appliances_of(ledger, only).into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    /// Of the appliances with one export for each attachment.
    pub(crate) async fn exports(&self, ledger: &State, only: Option<&VolumeId>) -> Answers<ExportStatus> {
        let mut servers = self.appliances_of(ledger, only);
        servers.retain(|one| ledger.appliance(&one.name).has_cuts);
        let ask = |one: Arc<Appliance>| async move {
            Some((one.name.clone(), appliance::exports(one.backend(), only).await?))
        };
        join_all(servers.into_iter().map(ask)).await.into_iter().flatten().collect()
    }

    pub(crate) async fn snapshots(&self) -> Answers<StoredSnapshot> {
        let ask = |one: Arc<Appliance>| async move {
            Some((one.name.clone(), appliance::if_known(one.backend().snapshots()).await?))
        };
        join_all(Vec::from_iter(self.appliances.iter().cloned()).into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Without their space, for which a pair in the middle of a change would have to answer.
    pub(crate) fn pairs(&self) -> Vec<v1::Appliance> {
        let describe = |one: &Arc<Appliance>| {
            Some(v1::Appliance {
                name: one.name.to_string(),
                pair: Some(self.pair(one)?),
                ..Default::default()
            })
        };
        self.appliances.iter().filter_map(describe).collect()
    }

    fn pair(&self, appliance: &Appliance) -> Option<v1::Pair> {
        Arbiter::of(&self.replica, appliance)?.describe()
    }

    pub(crate) async fn appliances(&self, ledger: &State) -> Vec<v1::Appliance> {
        let describe = |one: Arc<Appliance>| async move {
            let (described, version, pair_versions) =
                tokio::join!(describe(&one, &self.replica, ledger), one.version(), one.pair_versions());
            v1::Appliance { pair: self.pair(&one), version, pair_versions, ..described }
        };
        join_all(self.appliances_of(ledger, None).into_iter().map(describe)).await
    }

    /// Only the leader has them.
    pub(crate) fn has_sessions(&self) -> bool {
        self.sessions.accepted_since().is_some()
    }

    /// Of the nodes that have a session.
    pub(crate) fn node_versions(&self, ledger: &State) -> BTreeMap<String, String> {
        let version = |node: &NodeId| Some((node.to_string(), self.sessions.version_of(node)?));
        ledger.nodes().keys().filter_map(version).collect()
    }

    /// `exports` is a result of [`View::exports`].
    pub(crate) fn nodes(&self, ledger: &State, exports: &Answers<ExportStatus>) -> Vec<v1::Node> {
        let by_leader = self.has_sessions();
        let by_attachment = |export: &ExportStatus| (export.generation, export.is_authenticated);
        let exports: BTreeMap<_, _> = exports.values().flatten().map(by_attachment).collect();
        let message = |(id, node): (&NodeId, &state_machine::Node)| {
            let silent_for = self.sessions.silent_for(id);
            let session = match silent_for {
                _ if !by_leader => "unknown",
                _ if !self.sessions.has_session(id) => "none",
                Some(time) if time >= SESSION_TIMEOUT => "silent",
                Some(_) | None => "connected",
            };
            v1::Node {
                id: id.to_string(),
                session: session.to_owned(),
                last_report_ms: silent_for.and_then(|time| time.as_millis().try_into().ok()),
                authentication: authentication(ledger, id, &exports).to_owned(),
                volume_ids: ledger.volumes().attached_to(id).map(|volume| volume.id.to_string()).collect(),
                max_volumes: node.max_volumes,
                version: self.sessions.version_of(id),
                storage_addresses: ledger
                    .dead_nodes()
                    .addresses
                    .get(id)
                    .into_iter()
                    .flatten()
                    .map(ToString::to_string)
                    .collect(),
                recovery: self
                    .dead_nodes
                    .as_ref()
                    .map(|board| board.describe(ledger, id))
                    .unwrap_or_default(),
                problem: ledger
                    .conflict(id)
                    .map(|_| "two machines have this name".to_owned())
                    .unwrap_or_default(),
            }
        };
        ledger.nodes().iter().map(message).collect()
    }

    /// Asks the nodes of a volume with I/O limits whether their kernels have them.
    pub(crate) async fn add_limit_problems(&self, id: &VolumeId, attachments: &mut [v1::Attachment]) {
        let limited = |state: &State| state.volume(id).filter(|volume| volume.has_io_limits()).cloned();
        let Some(volume) = self.replica.read_local(limited) else { return };
        for attachment in attachments {
            if !attachment.problem.is_empty() {
                continue;
            }
            let Ok(node) = NodeId::parse(&attachment.node_id) else { continue };
            let problem = match self.sample_of(&node, tasks::now() + IO_TIMEOUT).await {
                Some(sample) => {
                    let io = sample.volumes.iter().find(|io| io.volume_id == id.as_str());
                    io.map(|io| limits_problem(&volume.parameters.io_limits, io, &sample)).unwrap_or_default()
                }
                None => "the node has not confirmed the I/O limits".to_owned(),
            };
            if !problem.is_empty() {
                attachment.set_problem(Reason::IoLimits, problem);
            }
        }
    }

    async fn sample_of(&self, node: &NodeId, deadline: Instant) -> Option<node::IoSample> {
        let answer = self.sessions.request_io(node)?;
        tasks::timeout_at(deadline, answer).await.ok()?.ok()
    }

    /// Asks all nodes with volumes at once.
    pub(crate) async fn io(&self, ledger: &State) -> v1::ListIoReply {
        let deadline = tasks::now() + IO_TIMEOUT;
        let nodes = ledger.nodes().keys().filter(|node| ledger.volumes().attached_to(node).next().is_some());
        let nodes = Vec::from_iter(nodes);
        let asked = Vec::from_iter(nodes.iter().map(|node| self.sample_of(node, deadline)));
        let samples = join_all(asked).await;
        let mut reply = v1::ListIoReply::default();
        for (node, sample) in nodes.into_iter().zip(samples) {
            match sample {
                Some(sample) => reply.volumes.extend(io_of_attachments(ledger, node, &sample)),
                None => reply.silent_node_ids.push(node.to_string()),
            }
        }
        self.add_names(&mut reply.volumes);
        reply
    }
}

/// Why the appliance does not answer the leader.
pub(crate) fn outage_of(appliance: &Appliance, ledger: &State) -> Option<String> {
    appliance.error_about(ledger, &[Topic::Comparison])
}

/// Asks the appliance for its space.
async fn describe(appliance: &Appliance, replica: &Replica, ledger: &State) -> v1::Appliance {
    let Appliance { name, settings, .. } = appliance;
    let totals = ledger.volumes().totals(name);
    let disabled_by = roster::why_unlisted(&replica.status(), ledger, name).or_else(|| {
        appliance
            .is_disabled(ledger)
            .then(|| "the leader has found an error; see `kubectl rds status`".to_owned())
    });
    let (is_open, is_thin) = (!settings.closed && disabled_by.is_none(), appliance.backend().is_thin);
    let space = |capacity: Capacity| {
        // The measurement is newer than `ledger`.
        let left = replica.read_local(|now| appliance.capacity(now)).unwrap_or(capacity);
        let available = |is_preallocated| if is_open { left.room_bytes(is_preallocated) } else { 0 };
        v1::Space {
            total_bytes: capacity.total_bytes,
            volume_bytes: totals.bytes.try_into().unwrap_or(u64::MAX),
            snapshot_bytes: capacity.snapshot_bytes,
            free_bytes: capacity.free_bytes,
            writable_bytes: is_thin.then_some(capacity.writable_bytes),
            available_bytes: Some(available(false)),
            available_preallocated_bytes: is_thin.then(|| available(true)),
            disabled_by: disabled_by.unwrap_or_default(),
            is_full: is_full(left.free_bytes, left.total_bytes),
            trash_volumes: capacity.trash.map(|trash| trash.volumes),
            trash_bytes: capacity.trash.map(|trash| trash.bytes),
            trash_held_bytes: capacity.trash.map(|trash| trash.held_bytes),
        }
    };
    let measured = appliance.monitor.measure_now();
    let (space, problem) = match tasks::timeout(OPTIONAL_READ_TIMEOUT, measured).await {
        Ok(Ok(capacity)) => (Some(space(capacity)), String::new()),
        Ok(Err(error)) => (None, error.to_string() + &appliance.note()),
        Err(TimedOut) => (None, format!("no answer within {} s", OPTIONAL_READ_TIMEOUT.as_secs())),
    };
    let snapshots = ledger.snapshots().values().filter(|snapshot| snapshot.appliance == *name);
    v1::Appliance {
        pair: None,
        version: None,
        pair_versions: BTreeMap::new(),
        kind: settings.login.kind.name().to_owned(),
        address: settings.login.address.to_string(),
        problem,
        space,
        name: name.to_string(),
        closed: settings.closed,
        labels: settings.labels.clone(),
        topology: settings.topology.clone(),
        pool_id: ledger.appliance(name).pool.map(String::from),
        volumes: totals.count as u64,
        snapshots: snapshots.map(|snapshot| snapshot.members().count() as u64).sum(),
    }
}

/// `exports` says for each generation whether its export needs a key.
fn authentication(ledger: &State, node: &NodeId, exports: &BTreeMap<Generation, bool>) -> &'static str {
    let volumes = Vec::from_iter(ledger.volumes().attached_to(node));
    if volumes.is_empty() {
        return "";
    }
    if volumes.iter().any(|volume| !ledger.is_freed_by_cuts(&volume.id)) {
        return "open";
    }
    let attachments = volumes.iter().filter_map(|volume| volume.attachments.get(node));
    match attachments.filter_map(|attachment| exports.get(&attachment.generation)).min() {
        Some(true) => "authenticated",
        Some(false) => "open",
        None => "unknown",
    }
}

/// Only of the volumes that the node has in the ledger: it may send anything.
fn io_of_attachments(ledger: &State, node: &NodeId, sample: &node::IoSample) -> Vec<v1::VolumeIo> {
    let reported: BTreeMap<_, _> = sample.volumes.iter().map(|io| (io.volume_id.as_str(), io)).collect();
    let counters = |node::IoCounters { operations, bytes, duration_ms }| v1::IoCounters {
        operations,
        bytes,
        duration_ms,
    };
    let message = |volume: &Volume| {
        let io = reported.get(volume.id.as_str())?;
        Some(v1::VolumeIo {
            volume_id: io.volume_id.clone(),
            names: None,
            node_id: node.to_string(),
            since_boot_ns: sample.since_boot_ns,
            read: io.read.map(counters),
            written: io.written.map(counters),
            io_limits: volume.parameters.io_limits.by_name(),
            limits_problem: limits_problem(&volume.parameters.io_limits, io, sample),
        })
    };
    ledger.volumes().attached_to(node).filter_map(message).collect()
}

/// Empty if the node's kernel has exactly the wanted limits.
fn limits_problem(wanted: &IoLimits, io: &node::VolumeIo, sample: &node::IoSample) -> String {
    let why = match sample.limits_problem.as_deref() {
        _ if io.io_limits == wanted.to_text() => return String::new(),
        None => "the node plugin is older than 0.4.0; upgrade it",
        Some("") => "the node has not applied them yet; if that lasts, see its plugin's log",
        Some(problem) => problem,
    };
    truncate(format!("I/O limits NOT enforced: {why}"))
}

pub(crate) fn add_written(volumes: &mut [v1::Volume], written: &BTreeMap<VolumeId, Written>) {
    for volume in volumes {
        let found = VolumeId::parse(&volume.id).ok().and_then(|id| written.get(&id));
        volume.written_bytes = found.map(|it| it.bytes);
        volume.preallocated_percent = found.and_then(|it| it.preallocated_percent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_plugin_is_a_problem_only_for_a_volume_with_limits() {
        let (io, older) = (node::VolumeIo::default(), node::IoSample::default());
        assert_eq!(limits_problem(&IoLimits::default(), &io, &older), "");
        let limits = IoLimits([(state_machine::IoLimit::ReadIops, 100)].into());
        assert!(limits_problem(&limits, &io, &older).contains("older than 0.4.0"));
    }
}
