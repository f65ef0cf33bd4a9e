//! What `ctl` and the status page show beside the ledger: names from Kubernetes, the nodes' sessions and I/O, and the
//! appliance's space. Nothing here decides anything, and each part that is unknown is left out.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use backend::{ApplianceKind, Backend, BackendError, Capacity, ExportStatus};
use futures::future::join_all;
use observer::Observer;
use proto::node::v1 as node;
use proto::operator::v1;
use state_machine::{AppliancePath, Generation, NodeId, State, VolumeId};
use storage::TypeConfig;

use crate::appliance::{self, OPTIONAL_READ_TIMEOUT};
use crate::dead_nodes::Board;
use crate::platform::before;
use crate::sessions::{NodeSessions, SESSION_TIMEOUT};
use crate::shared_read::SharedRead;

/// How long the nodes may take to send their I/O counters.
const IO_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct View {
    pub(crate) observer: Observer,
    pub(crate) sessions: NodeSessions<TypeConfig>,
    pub(crate) backend: Backend,
    pub(crate) dead_nodes: Option<Board>,
    pub(crate) kind: ApplianceKind,
    pub(crate) address: String,
    /// A directory of the pool whose space is shown.
    pub(crate) volume_path: AppliancePath,
    pub(crate) capacity: SharedRead<Result<Capacity, BackendError>>,
}

/// A message about one volume.
pub(crate) trait Named {
    /// The volume's ID, and the place for its names.
    fn parts(&mut self) -> (&str, &mut Option<v1::Names>);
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

named!(Volume.id, Snapshot.volume_id, Migration.volume_id, VolumeIo.volume_id);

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

    /// Empty if it is unknown.
    pub(crate) async fn written_bytes(&self, only: Option<&VolumeId>) -> BTreeMap<VolumeId, u64> {
        appliance::if_known::<TypeConfig, _>(self.backend.volumes.written_bytes(only))
            .await
            .unwrap_or_default()
    }

    /// `None` if they are unknown. An appliance with one export for each volume has none.
    pub(crate) async fn exports(&self, ledger: &State) -> Option<Vec<ExportStatus>> {
        if !ledger.appliance_cuts() {
            return Some(Vec::new());
        }
        appliance::exports::<TypeConfig>(&self.backend, None).await
    }

    pub(crate) async fn appliance(&self, ledger: &State) -> v1::Appliance {
        let space = |capacity: Capacity| v1::Space {
            total_bytes: capacity.total_bytes,
            volume_bytes: ledger.volumes().values().map(|one| one.size.bytes()).fold(0, u64::saturating_add),
            snapshot_bytes: capacity.snapshot_bytes,
            free_bytes: capacity.free_bytes,
            writable_bytes: self.backend.is_thin.then_some(capacity.writable_bytes),
        };
        let (volumes, directory) = (self.backend.volumes.clone(), self.volume_path.clone());
        let measured = self.capacity.join(Box::pin(async move { volumes.capacity(&directory).await }));
        let (space, problem) =
            match before::<TypeConfig, _>(Instant::now() + OPTIONAL_READ_TIMEOUT, measured).await.flatten() {
                Some(Ok(capacity)) => (Some(space(capacity)), String::new()),
                Some(Err(error)) => (None, error.to_string()),
                None => (None, format!("no answer within {} s", OPTIONAL_READ_TIMEOUT.as_secs())),
            };
        v1::Appliance { kind: self.kind.name().to_owned(), address: self.address.clone(), problem, space }
    }

    /// Only the leader has them.
    pub(crate) fn has_sessions(&self) -> bool {
        self.sessions.leader_since().is_some()
    }

    /// `exports` is a result of [`View::exports`].
    pub(crate) fn nodes(&self, ledger: &State, exports: Option<&[ExportStatus]>) -> Vec<v1::Node> {
        let by_leader = self.has_sessions();
        let by_attachment = |export: &ExportStatus| (export.generation, export.is_authenticated);
        let exports: Option<BTreeMap<_, _>> = exports.map(|all| all.iter().map(by_attachment).collect());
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
                authentication: authentication(ledger, id, exports.as_ref()).to_owned(),
                volume_ids: ledger.volumes().attached_to(id).map(|volume| volume.id.to_string()).collect(),
                max_volumes: node.max_volumes,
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

    /// Asks all nodes with volumes at once.
    pub(crate) async fn io(&self, ledger: &State) -> v1::ListIoReply {
        let deadline = Instant::now() + IO_TIMEOUT;
        let nodes = ledger.nodes().keys().filter(|node| ledger.volumes().attached_to(node).next().is_some());
        let nodes = Vec::from_iter(nodes);
        let ask = |node: &&NodeId| {
            let answer = self.sessions.request_io(node);
            async move { before::<TypeConfig, _>(deadline, answer?).await?.ok() }
        };
        let samples = join_all(Vec::from_iter(nodes.iter().map(ask))).await;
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

/// `exports` says for each generation whether its export needs a key.
fn authentication(
    ledger: &State,
    node: &NodeId,
    exports: Option<&BTreeMap<Generation, bool>>,
) -> &'static str {
    let attachments =
        Vec::from_iter(ledger.volumes().attached_to(node).filter_map(|one| one.attachments.get(node)));
    if attachments.is_empty() {
        return "";
    }
    if !ledger.appliance_cuts() {
        return "open";
    }
    match attachments.iter().filter_map(|attachment| exports?.get(&attachment.generation)).min() {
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
    let message = |io: &&node::VolumeIo| v1::VolumeIo {
        volume_id: io.volume_id.clone(),
        names: None,
        node_id: node.to_string(),
        since_boot_ns: sample.since_boot_ns,
        read: io.read.map(counters),
        written: io.written.map(counters),
    };
    ledger
        .volumes()
        .attached_to(node)
        .filter_map(|volume| reported.get(volume.id.as_str()))
        .map(message)
        .collect()
}

pub(crate) fn add_written(volumes: &mut [v1::Volume], written: &BTreeMap<VolumeId, u64>) {
    for volume in volumes {
        volume.written_bytes = VolumeId::parse(&volume.id).ok().and_then(|id| written.get(&id).copied());
    }
}
