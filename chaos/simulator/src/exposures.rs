//! Stories that lead straight to a situation which few seeds reach. Only the invariants judge them, as they judge a seed.
//!
//! Each passes, unless the planted bug of the same name is in the program. `chaos bugs` tries them first.

use std::sync::Arc;

use backend::DEFAULT_TRASH_SECONDS;
use futures::FutureExt;
use futures::future::BoxFuture;
use planted::Bug;
use proto::operator::v1::{RollbackRequest, RollbackTarget};
use state_machine::{SnapshotId, VolumeId, VolumeName, VolumePhase};

use crate::appliance::{ApplianceKind, BLOCK_BYTES};
use crate::clients::backups::POOL_BYTES;
use crate::clients::operator::deadline;
use crate::clients::sidecars::Claim;
use crate::clients::vms::Client;
use crate::recorder::Violation;
use crate::runtime::sleep_ms;
use crate::scripted::{FAST_POLL, NODE, SERVER, leader, start_with_node, until, violations_of};
use crate::world::{World, in_process, spawn_world};

pub(crate) const GIB: u64 = 1 << 30;
/// Long enough for the leader's next step, and for the checks that run every half second, in ms.
const AFTERMATH_MS: u64 = 5_000;

type Story = fn(Arc<World>) -> BoxFuture<'static, ()>;

const STORIES: &[(Bug, Story)] = &[
    (Bug::UndoAfterRestore, |world| restore_a_creation_into_a_full_pool(world).boxed()),
    (Bug::TrashIsNotFree, |world| delete_more_than_the_pool_has(world, 0).boxed()),
    (Bug::TrashMakesNoRoom, |world| delete_more_than_the_pool_has(world, 0).boxed()),
    (Bug::HeldEntryEvicted, |world| delete_more_than_the_pool_has(world, DEFAULT_TRASH_SECONDS).boxed()),
    (Bug::SharedBlocksForgotten, |world| rewrite_a_volume_after_each_snapshot(world).boxed()),
    (Bug::RollbackIgnoresAttachment, |world| roll_back_an_attached_volume(world).boxed()),
    (Bug::PublishDuringRollback, |world| publish_during_a_rollback(world).boxed()),
];

/// The bugs that have a story.
pub fn bugs() -> impl Iterator<Item = Bug> {
    STORIES.iter().map(|(bug, _)| *bug)
}

/// Plays the story for the bug with this name, if it has one. Panics if the story does not reach its situation.
#[must_use]
pub fn play(name: &str) -> Option<Vec<Violation>> {
    let (_, story) = STORIES.iter().find(|(bug, _)| bug.name() == name)?;
    Some(violations_of(ApplianceKind::Linux, story))
}

pub(crate) async fn start(world: &Arc<World>, hold_seconds: u32) -> Client {
    world.use_empty_pool(SERVER, POOL_BYTES, hold_seconds);
    start_with_node(world).await;
    spawn_world(world.clone().run_io());
    Client::new(world.clone(), 0)
}

pub(crate) fn id_of(name: &str) -> VolumeId {
    VolumeId::for_name(&VolumeName::parse(name).expect("the name is valid"))
}

impl Client {
    pub(crate) async fn asks_for(&mut self, name: &str, size_bytes: u64) -> bool {
        let claim = Claim { trash_seconds: None, ..Claim::new(name.to_owned(), size_bytes, true) };
        self.succeeds(|replica| async move { replica.create_volume(claim).await }).await
    }

    /// A guest writes the first bytes of the volume, and the volume is detached again. Returns whether all writes were acknowledged.
    pub(crate) async fn guest_writes(&mut self, name: &str, bytes: u64) -> bool {
        let (world, id) = (self.world.clone(), id_of(name));
        let (leader, node) = (leader(&world), world.nodes[NODE].id.clone());
        let write = async move {
            let published = leader.publish(&id, &node, true).await.expect("the publish succeeds");
            let write = |block| leader.world.write(&id, Some(published.generation), Some(block)).is_some();
            let is_written = (0..bytes / BLOCK_BYTES).all(write);
            leader.unpublish(&id, &node).await.expect("the unpublish succeeds");
            is_written
        };
        in_process(self::leader(&world).process, write).await.expect("the leader runs")
    }

    async fn takes_snapshot(&mut self, name: &str, of: &str) -> bool {
        let (name, of) = (name.to_owned(), id_of(of));
        self.succeeds(|replica| async move { replica.create_snapshot(name, &of, None).await }).await
    }

    async fn attaches(&mut self, name: &str) -> bool {
        let (id, node) = (id_of(name), self.world.nodes[NODE].id.clone());
        self.succeeds(|replica| async move { replica.publish(&id, &node, true).await.map(drop) }).await
    }

    /// Creates the volume `disk` with a snapshot. Returns the request for its rollback.
    async fn prepares_rollback(&mut self) -> RollbackRequest {
        assert!(self.asks_for("disk", GIB).await && self.guest_writes("disk", GIB).await);
        assert!(self.takes_snapshot("yesterday", "disk").await);
        let snapshot_id =
            SnapshotId::for_name(&VolumeName::parse("yesterday").expect("the name is valid")).to_string();
        let target =
            RollbackTarget { volume_id: id_of("disk").to_string(), snapshot_id, ..Default::default() };
        RollbackRequest { volumes: vec![target], apply: true, ..Default::default() }
    }

    pub(crate) async fn deletes(&mut self, name: &str) {
        let id = id_of(name);
        assert!(self.succeeds(|replica| async move { replica.delete_volume(&id).await }).await);
    }
}

/// The backup has caught the creation. A repetition would fail for good, as the pool has no room for the volume's record.
async fn restore_a_creation_into_a_full_pool(world: Arc<World>) {
    let mut client = start(&world, DEFAULT_TRASH_SECONDS).await;
    assert!(client.asks_for("first", GIB).await);
    let is_creating = || {
        let phase = leader(&world).read_local(|state| Some(state.volume(&id_of("caught"))?.phase));
        phase == Some(VolumePhase::Creating { slot_was_free: true })
    };
    let back_up = async {
        until(&world, "the server creates the volume", FAST_POLL, is_creating).await;
        world.appliances[SERVER].set_faults(|faults| faults.hangs = true);
        let leader = leader(&world);
        let backup = in_process(leader.process, async move { leader.core.backup(deadline()).await }).await;
        assert!(is_creating());
        world.heal_appliance(SERVER);
        backup.expect("the leader runs").expect("the backup succeeds")
    };
    let (is_created, backup) = futures::future::join(client.asks_for("caught", GIB), back_up).await;
    assert!(is_created && client.guest_writes("caught", GIB).await);

    world.wipe_all_replicas();
    world.fill_pool_for(SERVER, u32::MAX.into());
    world.restore(backup).await;
    until(&world, "the creation has ended", FAST_POLL, || !is_creating()).await;
    sleep_ms(AFTERMATH_MS).await;
}

/// The pool has room for fewer than five of these volumes. Without a hold, each request fits.
async fn delete_more_than_the_pool_has(world: Arc<World>, hold_seconds: u32) {
    let (mut client, mut deleted) = (start(&world, hold_seconds).await, 0);
    for name in (0..6).map(|number| format!("volume-{number}")) {
        if client.asks_for(&name, 8 * GIB).await {
            client.guest_writes(&name, 8 * GIB).await;
            client.deletes(&name).await;
            deleted += 1;
        }
    }
    assert!(deleted >= 2, "the trash is too small for the story");
}

/// The pool has room for the volume and two of its snapshots.
async fn rewrite_a_volume_after_each_snapshot(world: Arc<World>) {
    let mut client = start(&world, DEFAULT_TRASH_SECONDS).await;
    assert!(client.asks_for("disk", 12 * GIB).await && client.guest_writes("disk", 12 * GIB).await);
    for day in 0..3 {
        let is_taken = client.takes_snapshot(&format!("day-{day}"), "disk").await;
        assert!(is_taken || day == 2, "the snapshot of day {day} fits");
        client.guest_writes("disk", 12 * GIB).await;
    }
}

async fn roll_back_an_attached_volume(world: Arc<World>) {
    let mut client = start(&world, DEFAULT_TRASH_SECONDS).await;
    let asked = client.prepares_rollback().await;
    assert!(client.attaches("disk").await);
    assert!(client.ask_for_rollback(asked).await.is_some());
}

async fn publish_during_a_rollback(world: Arc<World>) {
    let mut client = start(&world, DEFAULT_TRASH_SECONDS).await;
    let (asked, mut attacher) = (client.prepares_rollback().await, Client::new(world.clone(), 1));
    let publish = async {
        until(&world, "the ledger has the rollback", FAST_POLL, || world.records().is_replacing).await;
        world.appliances[SERVER].set_faults(|faults| faults.hangs = true);
        attacher.attaches("disk").await;
        assert!(world.records().is_replacing);
        world.heal_appliance(SERVER);
    };
    futures::future::join(client.ask_for_rollback(asked), publish).await;
}
