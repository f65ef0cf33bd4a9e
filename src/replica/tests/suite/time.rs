//! The ledger's clock: the leader's monotonic clock advances it while a deadline is pending.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use state_machine::{
    AccessMode, AccessType, AppliancePath, AttachmentMode, ByteSize, Command, Generation, HostAddress,
    LedgerTime, MigrationPhase, NodeId, Observed, Response, State, VolumeId, VolumeName, VolumeParameters,
};

use crate::harness::{Cluster, deadline, register};

pub(crate) const MIGRATION_TIMEOUT_SECONDS: u32 = 600;

/// Advances only when a test changes it.
pub(crate) struct FakeClock(pub(crate) AtomicU64);

impl FakeClock {
    pub(crate) fn elapsed(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::SeqCst))
    }
}

async fn propose(cluster: &Cluster, command: Command) -> Response {
    let deadline = deadline();
    cluster
        .running(0)
        .run(move |replica| async move { replica.propose(command, deadline).await })
        .await
        .unwrap()
}

pub(crate) async fn volume_on_two_nodes(cluster: &Cluster) -> VolumeId {
    let name = VolumeName::parse("a-volume").unwrap();
    let id = VolumeId::for_name(&name);
    let create = Command::CreateVolume {
        id: id.clone(),
        name,
        required: ByteSize::at_least(1).unwrap(),
        limit_bytes: None,
        parameters: VolumeParameters {
            migration_timeout_seconds: MIGRATION_TIMEOUT_SECONDS,
            ..VolumeParameters::with_defaults(
                AppliancePath::parse("/volumes").unwrap(),
                HostAddress::parse("10.0.0.1").unwrap(),
                4420,
            )
        },
        source: None,
        appliance: Default::default(),
        tenant: None,
    };
    let Response::Pending { generation } = propose(cluster, create).await else { panic!("not created") };
    let volume = id.clone();
    assert_eq!(propose(cluster, Command::SlotWasFree { volume, generation }).await, Response::Done);
    let volume = id.clone();
    assert_eq!(propose(cluster, Command::VolumeCreated { volume, generation }).await, Response::Done);
    for n in 0..2 {
        propose(cluster, register(n)).await;
        let node = NodeId::parse(&format!("node-{n}")).unwrap();
        let mode = AttachmentMode {
            access_mode: AccessMode::MultiNodeMultiWriter,
            access_type: AccessType::Block,
            read_only: false,
        };
        let publish = Command::publish(id.clone(), node.clone(), mode, Observed::default(), None);
        let Response::Attached { generation } = propose(cluster, publish).await else {
            panic!("not attached")
        };
        let confirmed = Command::ExportConfirmed { volume: id.clone(), node, generation };
        assert_eq!(propose(cluster, confirmed).await, Response::Done);
        assert!(generation > Generation(0));
    }
    id
}

#[tokio::test]
async fn a_deadline_follows_the_leaders_clock_and_survives_a_change_of_leader() {
    let clock = Arc::new(FakeClock(AtomicU64::new(77_000_000)));
    let mut cluster = Cluster::new();
    cluster.clocks = Some(std::array::from_fn(|_| clock.clone()));
    cluster.start_all().await;
    let now = || cluster.replica(0).read_local(State::clock);
    propose(&cluster, register(9)).await;
    assert_eq!(now(), LedgerTime(0), "a new ledger's clock must start at 0");

    let volume = volume_on_two_nodes(&cluster).await;
    let phase = |state: &State| state.volume(&volume).and_then(|v| v.migration.clone()).unwrap().phase;
    assert!(cluster.replica(0).read_local(State::is_timed));
    let half = u64::from(MIGRATION_TIMEOUT_SECONDS) * 500;
    clock.0.fetch_add(half, Ordering::SeqCst);
    // Without other proposals, the leader proposes a tick.
    cluster.until("half of the time has passed", || now() == LedgerTime(half)).await;
    assert_eq!(cluster.replica(0).read_local(phase), MigrationPhase::Active);

    // The next leader continues from there, although its own clock has another value.
    cluster.until_equal().await;
    clock.0.store(5, Ordering::SeqCst);
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    cluster.leader().await;
    cluster.start(leader).await;
    let survivor = (leader + 1) % 3;
    clock.0.fetch_add(half - 1, Ordering::SeqCst);
    let now = || cluster.replica(survivor).read_local(State::clock);
    cluster.until("all but a millisecond of the time has passed", || now() == LedgerTime(2 * half - 1)).await;
    assert_eq!(cluster.replica(survivor).read_local(phase), MigrationPhase::Active);
    clock.0.fetch_add(1, Ordering::SeqCst);
    cluster
        .until("the migration is overdue", || {
            cluster.replica(survivor).read_local(phase) == MigrationPhase::Overdue
        })
        .await;
    assert_eq!(now(), LedgerTime(2 * half));
    // No deadline is pending any more.
    assert!(!cluster.replica(survivor).read_local(State::is_timed));
}

/// Names in code that reads a wall clock.
const WALL_CLOCKS: [&str; 8] =
    ["SystemTime", "UNIX_EPOCH", "chrono", "OffsetDateTime", "jiff", "CLOCK_REALTIME", "Utc::", "Local::"];

fn sources_below(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources_below(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// So a wall clock that jumps has no effect on deadlines.
#[test]
fn the_ledger_and_raft_read_no_wall_clock() {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    for directory in ["src", "../state-machine/src", "../types/src", "../../storage/src"] {
        sources_below(&here.join(directory), &mut sources);
    }
    assert!(sources.len() > 30, "only {} sources", sources.len());
    for path in sources {
        let text = std::fs::read_to_string(&path).unwrap();
        for (index, line) in text.lines().enumerate() {
            let named = WALL_CLOCKS.iter().find(|name| line.contains(**name));
            assert_eq!(named, None, "{}:{}: {line}", path.display(), index + 1);
        }
    }
}
