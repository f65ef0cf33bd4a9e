//! Test fixtures: a real ledger without Raft, and evidence that a test sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use state_machine::{
    AccessMode, AccessType, AppliancePath, AttachmentMode, BootId, ByteSize, Command, Entry, HostAddress,
    LedgerTime, Migration, MigrationPhase, NodeId, NodeMoment, Nqn, Observed, Response, State, VolumeId,
    VolumeName, VolumeParameters,
};
use tokio::sync::watch;

use super::decide::KubeVirt;
use super::evidence::{Evidence, Listed, NodeStatus};
use crate::nodes::sessions::{ConnectionState, Observation, SESSION_TIMEOUT, Usage};

/// How long a side has to be stale before it is reaped.
pub(super) const REAP_AFTER: Duration = Duration::from_secs(10);
/// `migrationTimeoutSeconds` of the volumes here.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

const BLOCK_RWX: AttachmentMode = AttachmentMode {
    access_mode: AccessMode::MultiNodeMultiWriter,
    access_type: AccessType::Block,
    read_only: false,
};

pub(super) fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

pub(super) fn volume(number: usize) -> VolumeId {
    VolumeId::parse(&format!("pvc-00000000-0000-4000-8000-{number:012}")).unwrap()
}

pub(super) const IDLE: ConnectionState = ConnectionState::Connected(Usage::Idle);

pub(super) fn in_use() -> ConnectionState {
    ConnectionState::Connected(Usage::InUse { by: vec!["qemu".to_owned()] })
}

/// The ledger without Raft: a command is applied at once.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) state: State,
    pub(super) now: Duration,
    since_boot_ns: u64,
}

impl Ledger {
    pub(super) fn commit(&mut self, command: Command) -> Response {
        let at = LedgerTime(u64::try_from(self.now.as_millis()).unwrap());
        let response = self.state.apply(Entry { at, command });
        assert_eq!(self.state.violations(), Vec::<String>::new());
        response
    }

    /// Ready volumes and registered nodes, and as many nodes that are never used: Kubernetes has to have some
    /// of the ledger's nodes, or its statements about the others do not count.
    pub(super) fn with(volumes: usize, nodes: &[&str]) -> Self {
        Self::default().and(volumes, nodes)
    }

    /// The same with an appliance that cuts.
    pub(super) fn with_cuts(volumes: usize, nodes: &[&str]) -> Self {
        let mut ledger = Self::default();
        ledger.commit(Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION });
        assert_eq!(
            ledger.commit(Command::SetApplianceCuts { enabled: true, appliance: Default::default() }),
            Response::Done
        );
        ledger.and(volumes, nodes)
    }

    fn and(self, volumes: usize, nodes: &[&str]) -> Self {
        let mut ledger = self;
        for name in nodes {
            assert_eq!(ledger.register(name, None, 1), Response::Done);
            assert_eq!(ledger.register(&format!("bystander-{name}"), None, 1), Response::Done);
        }
        for number in 0..volumes {
            let mut parameters = VolumeParameters::with_defaults(
                AppliancePath::parse("/pool/csi").unwrap(),
                HostAddress::parse("127.0.0.1").unwrap(),
                4420,
            );
            parameters.migration_timeout_seconds = u32::try_from(TIMEOUT.as_secs()).unwrap();
            let id = volume(number);
            let name = VolumeName::parse(id.as_str()).unwrap();
            let required = ByteSize::exactly(1 << 30).unwrap();
            let create = Command::CreateVolume {
                id: id.clone(),
                name,
                required,
                limit_bytes: None,
                parameters,
                source: None,
                appliance: Default::default(),
                tenant: None,
            };
            let Response::Pending { generation } = ledger.commit(create) else { panic!("no intent") };
            ledger.commit(Command::SlotWasFree { volume: id.clone(), generation });
            ledger.commit(Command::VolumeCreated { volume: id, generation });
        }
        ledger
    }

    pub(super) fn register(&mut self, name: &str, replaces: Option<u64>, boot: u64) -> Response {
        let boot_id = |number: u64| BootId::parse(&format!("boot-{number}")).unwrap();
        self.commit(Command::RegisterNode {
            node: node(name),
            boot: boot_id(boot),
            replaces: replaces.map(boot_id),
            host_nqn: Nqn::parse(&format!("nqn.2014-08.org.nvmexpress:{name}")).unwrap(),
            max_volumes: 0,
        })
    }

    /// Publishes the volume, confirms the export, and returns whether the node may connect.
    pub(super) fn attach(&mut self, number: usize, name: &str) -> bool {
        let (volume, node, observed) = (volume(number), node(name), Observed::default());
        let publish = Command::publish(volume.clone(), node.clone(), BLOCK_RWX, observed, None);
        let Response::Attached { generation } = self.commit(publish) else { return false };
        let (volume_id, node_id) = (volume.clone(), node.clone());
        self.commit(Command::ExportConfirmed { volume: volume_id, node: node_id, generation });
        let moment = self.moment(&node);
        self.commit(Command::PermitConnect { volume, node, generation, moment }) == Response::Done
    }

    pub(super) fn unpublish(&mut self, number: usize, name: &str) -> Response {
        let (volume, node) = (volume(number), Some(node(name)));
        self.commit(Command::unpublish(volume, node, true))
    }

    pub(super) fn report_disconnected(&mut self, number: usize, name: &str) -> Response {
        let moment = self.moment(&node(name));
        self.commit(Command::ReportDisconnected { volume: volume(number), node: node(name), moment })
    }

    fn moment(&mut self, node: &NodeId) -> NodeMoment {
        self.since_boot_ns += 1;
        NodeMoment { boot: self.state.nodes()[node].boot.clone(), since_boot_ns: self.since_boot_ns }
    }

    pub(super) fn migration(&self, number: usize) -> Option<&Migration> {
        self.state.volume(&volume(number)).unwrap().migration.as_deref()
    }

    pub(super) fn phase(&self, number: usize) -> &'static str {
        self.migration(number).map_or("none", |migration| migration.phase.name())
    }

    pub(super) fn is_overdue(&self, number: usize) -> bool {
        self.migration(number).is_some_and(|migration| migration.phase == MigrationPhase::Overdue)
    }

    pub(super) fn holders(&self, number: usize) -> Vec<String> {
        let attachments = &self.state.volume(&volume(number)).unwrap().attachments;
        attachments.keys().map(|node| node.as_str().to_owned()).collect()
    }
}

/// Evidence that the test sets.
#[derive(Debug, Default)]
pub(super) struct FakeEvidence {
    pub(super) now: Duration,
    /// Since when sessions are accepted.
    pub(super) listening_since: Duration,
    pub(super) connections: BTreeMap<(VolumeId, NodeId), Observation>,
    pub(super) reported_at: BTreeMap<NodeId, Duration>,
    pub(super) kubevirt: BTreeMap<VolumeId, KubeVirt>,
    pub(super) is_listing_old: bool,
    pub(super) standing: BTreeMap<NodeId, NodeStatus>,
    /// The number of the last request for reports.
    pub(super) last_order: AtomicU64,
}

impl FakeEvidence {
    /// The node reports now, after it has received the last request.
    pub(super) fn report(&mut self, number: usize, name: &str, connection: ConnectionState) {
        let order = self.last_order.load(Ordering::SeqCst);
        self.connections.insert((volume(number), node(name)), Observation { connection, order });
        self.reported_at.insert(node(name), self.now);
    }

    /// Drops the sessions, as a change of leader or a loss of quorum does.
    pub(super) fn drop_sessions(&mut self) {
        self.listening_since = self.now;
        self.connections.clear();
        self.reported_at.clear();
    }
}

impl Evidence for FakeEvidence {
    fn connection(&self, _state: &State, volume: &VolumeId, node: &NodeId) -> Observation {
        let is_expired = self.silent_for(node).is_none_or(|silence| silence >= SESSION_TIMEOUT);
        match self.connections.get(&(volume.clone(), node.clone())) {
            Some(observation) if !is_expired => observation.clone(),
            _ => Observation::unknown("no session"),
        }
    }

    fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        self.reported_at.get(node).map(|at| self.now.saturating_sub(*at))
    }

    fn listening(&self) -> Option<Duration> {
        Some(self.now.saturating_sub(self.listening_since))
    }

    fn kubevirt(&self, volume: &VolumeId, _migration: &Migration, listed: Listed) -> KubeVirt {
        if self.is_listing_old && listed == Listed::Recently {
            return KubeVirt::Awaited { why: "too old".to_owned() };
        }
        let unknown = || KubeVirt::Unknown { why: "no Kubernetes".to_owned() };
        self.kubevirt.get(volume).cloned().unwrap_or_else(unknown)
    }

    fn standing(&self, node: &NodeId) -> NodeStatus {
        self.standing.get(node).copied().unwrap_or(NodeStatus::Present)
    }

    fn request_reports(&self, _nodes: &BTreeSet<NodeId>) -> u64 {
        self.last_order.fetch_add(1, Ordering::SeqCst) + 1
    }

    fn watch(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
}
