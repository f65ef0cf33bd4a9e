//! Stories about the simulator's own rules. Each builds one situation without random faults, and asserts that it has reached it.
//!
//! They are here because they need private items. `tests/simulator/stories.rs` makes a test of each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use backend::{DEFAULT_TRASH_SECONDS, ExportId};
use invariants::history::{ApplianceChange, FinalRead, History, Mutation};
use proto::operator::v1::{RollbackRequest, RollbackTarget};
use replica::ReplicaRole;
use state_machine::Generation;

use crate::appliance::ApplianceKind;
use crate::clients::operator::deadline;
use crate::clients::vms::{Client, Volume};
use crate::exposures::{self, GIB, id_of};
use crate::network::{CallFailure, Endpoint, STUCK_MS};
use crate::recorder::Violation;
use crate::recorder::features::Features;
use crate::recorder::lost_ledger::LostLedger;
use crate::replica::Replica;
use crate::runtime::{SimInstant, Simulation, kill, sleep, sleep_ms, timeout, with_clock_of};
use crate::world::{REPLICAS, World, in_process, spawn_world};

/// All times are simulated.
const STORY_LIMIT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(20);
/// Shorter than any round trip, so that no uncommitted entry is missed.
pub(crate) const FAST_POLL: Duration = Duration::from_micros(200);
pub(crate) const NODE: usize = 0;
pub(crate) const SERVER: usize = 0;

fn play<F: Future<Output = ()> + Send + 'static>(kind: ApplianceKind, story: impl FnOnce(Arc<World>) -> F) {
    assert_eq!(violations_of(kind, story), []);
}

/// Plays a story in a world with one node, in which nothing runs yet.
pub(crate) fn violations_of<F: Future<Output = ()> + Send + 'static>(
    kind: ApplianceKind,
    story: impl FnOnce(Arc<World>) -> F,
) -> Vec<Violation> {
    let simulation = Simulation::new(1);
    let world = World::new(1, kind, Features::default());
    crate::recorder::story::follow(&world);
    let ended = simulation.run(timeout(STORY_LIMIT, story(world.clone())));
    world.drop_programs();
    drop(simulation);
    let mut records = world.records();
    assert!(matches!(ended, Ok(Some(()))), "the story has not ended:\n{}", records.events().join("\n"));
    std::mem::take(&mut records.violations)
}

pub(crate) async fn until(world: &World, what: &str, poll: Duration, is_reached: impl Fn() -> bool) {
    world.log_event(|| format!("the story waits until {what}"));
    while !is_reached() {
        sleep(poll).await;
    }
}

pub(crate) fn leader(world: &World) -> Arc<Replica> {
    world.leader().and_then(|host| world.replica(host)).expect("there is a leader")
}

async fn start_cluster(world: &Arc<World>) {
    world.servers().for_each(|on| spawn_world(world.clone().supervise_server(on)));
    (0..REPLICAS).for_each(|host| spawn_world(world.clone().supervise_replica(host)));
    until(world, "the cluster is complete", POLL, || world.can_lose_replica()).await;
}

pub(crate) async fn start_with_node(world: &Arc<World>) {
    start_cluster(world).await;
    world.nodes[NODE].power_on();
    spawn_world(world.clone().supervise_plugin(NODE));
    let is_registered = || leader(world).read_local(|state| !state.nodes().is_empty());
    until(world, "the node is registered", POLL, is_registered).await;
}

async fn start_with_volume(world: &Arc<World>) -> (Client, Volume) {
    start_with_node(world).await;
    let mut client = Client::new(world.clone(), 0);
    let volume = client.next_volume().expect("the ID is valid");
    assert!(client.create(&volume).await);
    (client, volume)
}

async fn publish(client: &mut Client, volume: &Volume) -> Generation {
    client.publish_once(volume, NODE).await.expect("the publish succeeds").generation
}

/// By the simulator's own clock, the followers' last answers are in the future, and so would always be recent.
pub fn a_leader_without_a_quorum_is_judged_by_its_own_clock() {
    const SILENCE: Duration = Duration::from_secs(5);
    play(ApplianceKind::RouterOs, |world| async move {
        start_cluster(&world).await;
        let leader = leader(&world);
        assert!(with_clock_of(leader.process, SimInstant::now) > SimInstant::now() + SILENCE);
        for follower in (0..REPLICAS).filter(|host| *host != leader.host) {
            world.hosts[follower].keep_down(true);
            world.hosts[follower].process().into_iter().for_each(kill);
        }
        sleep(SILENCE).await;
        let status = leader.status();
        assert!(status.role == ReplicaRole::Leader && !status.quorum_ok, "{status:?}");

        assert!(leader.why_incomplete().is_some());
    });
}

pub fn no_disk_is_lost_until_the_replacement_of_a_wiped_one_is_committed() {
    play_replacement(|world, host| {
        world.hosts[host].wipe_after_exit();
        world.hosts[host].process().into_iter().for_each(kill);
    });
}

pub fn no_disk_is_lost_until_the_replacement_of_a_copied_one_is_committed() {
    play_replacement(|world, host| {
        let directory = world.hosts[leader(world).host].disk().directory();
        world.replace_directory(host, directory);
        world.hosts[host].keep_down(false);
    });
}

/// Until the commit, a quorum of the previous members is needed, of which one is lost already.
fn play_replacement(lose_disk: fn(&World, usize)) {
    play(ApplianceKind::RouterOs, |world| async move {
        start_cluster(&world).await;
        let leader = leader(&world);
        let host = (leader.host + 1) % REPLICAS;
        let lost_id = world.id_of(host);
        lose_disk(&world, host);
        let has_started = || world.replica(host).is_some_and(|replica| replica.id != lost_id);
        until(&world, "a new replica runs", POLL, has_started).await;
        let looks_complete = || {
            let members = leader.status().members;
            members
                .iter()
                .all(|member| member.id != lost_id && member.voter && member.answering == Some(true))
        };
        until(&world, "the new replica has replaced the lost one", FAST_POLL, looks_complete).await;
        let status = leader.status();
        assert!(status.members.len() == REPLICAS && !status.members_committed, "{status:?}");

        assert!(leader.why_incomplete().is_some() && !world.can_lose_replica());
        until(&world, "another disk may be lost", POLL, || world.can_lose_replica()).await;
    });
}

/// A request of the previous boot would look like that of a clone.
pub fn a_hung_request_arrives_late_unless_its_node_reboots() {
    play(ApplianceKind::RouterOs, |world| async move {
        world.nodes[NODE].power_on();
        world.network().stuck_per_mille = 1_000;
        for (reboots, arrived) in [(false, 1), (true, 0)] {
            world.network().transmitted = 0;
            let answer = world.call_on_connection(Endpoint::Node(NODE), 0, FAST_POLL, |_| async {}).await;
            assert_eq!(answer, Err(CallFailure::Timeout));
            assert_eq!(world.network().transmitted, 0, "the request hangs");
            if reboots {
                world.power_off_node(NODE);
                world.nodes[NODE].power_on();
            }
            sleep_ms(STUCK_MS).await;
            assert_eq!(world.network().transmitted, arrived, "reboots: {reboots}");
        }
    });
}

/// A rollback of the pool brings the earlier export back, and takes the later one away.
pub fn a_later_attachment_of_its_node_does_not_keep_the_operator_from_cutting_an_export() {
    play(ApplianceKind::Linux, |world| async move {
        let (mut client, volume) = start_with_volume(&world).await;
        let attachment = (volume.id.clone(), world.nodes[NODE].id.clone());
        let earlier = publish(&mut client, &volume).await;
        let copy = world.copy_pool(SERVER).expect("the server is no pair");
        assert_eq!(client.unpublish_once(&volume, NODE).await, Ok(()));
        let later = publish(&mut client, &volume).await;
        assert!(world.may_use_export(SERVER, &attachment));
        assert!(world.roll_back_pool(SERVER, copy));
        let has_export =
            |generation| world.has_record_of(SERVER, &ExportId { volume: volume.id.clone(), generation });
        assert!(has_export(earlier) && !has_export(later));
        assert!(world.objects().attachments.contains_key(&attachment));

        assert!(!world.may_use_export(SERVER, &attachment));
    });
}

/// The restored ledger grants such an attachment only when Kubernetes asks again.
pub fn the_attacher_repeats_a_publish_that_a_backup_has_caught() {
    play(ApplianceKind::Linux, |world| async move {
        let (mut client, volume) = start_with_volume(&world).await;
        let node = &world.nodes[NODE].id;
        let is_granting = || leader(&world).is_granting(&volume.id, node);
        world.appliances[SERVER].set_faults(|faults| faults.hangs = true);
        let back_up = async {
            until(&world, "the publish waits for the server", POLL, is_granting).await;
            let leader = leader(&world);
            let backup =
                in_process(leader.process, async move { leader.core.backup(deadline()).await }).await;
            world.heal_appliance(SERVER);
            backup.expect("the leader runs").expect("the backup succeeds")
        };
        let (_, backup) = futures::future::join(publish(&mut client, &volume), back_up).await;
        world.wipe_all_replicas();
        world.restore(backup).await;
        world.end_recovery_order();
        let needs_publish = leader(&world).read_local(|state| {
            state.volume(&volume.id).is_some_and(|it| it.needs_publish(node, state.clock()))
        });
        assert!(needs_publish && is_granting());

        client.republish(&volume, NODE).await;
        until(&world, "the attachment is granted", POLL, || !is_granting()).await;
        assert!(world.records().attached_to(node).contains_key(&volume.id));
    });
}

/// The undo gives the volume a copy of its own first image, which no guest has written to.
pub fn a_volume_that_is_blank_again_after_an_undo_needs_no_place_in_the_trash() {
    play(ApplianceKind::Linux, |world| async move {
        let mut client = exposures::start(&world, DEFAULT_TRASH_SECONDS).await;
        assert!(client.asks_for("former", GIB).await && client.guest_writes("former", GIB).await);
        client.deletes("former").await;
        assert!(client.asks_for("successor", GIB).await);
        let entry_id = client.list_trash().await.expect("the pool answers").remove(0).id;
        let successor = RollbackTarget { volume_id: id_of("successor").to_string(), ..Default::default() };
        let fill = RollbackTarget { entry_id, ..successor.clone() };
        for target in [fill, RollbackTarget { undo: true, ..successor }] {
            let asked = RollbackRequest { volumes: vec![target], apply: true, ..Default::default() };
            client.ask_for_rollback(asked).await.expect("a replica answers").expect("the rollback succeeds");
        }

        client.deletes("successor").await;

        let entries = client.list_trash().await.expect("the pool answers");
        assert!(entries.iter().all(|entry| entry.kind != "volume"), "{entries:?}");
    });
}

/// The history until the loss does not have the copy, and the rebuild has refused it for lack of a PersistentVolume.
pub fn a_copy_that_is_completed_after_the_loss_of_the_ledger_is_no_orphan_of_the_next_one() {
    let copy = "pvc-copy".to_owned();
    let created = Mutation {
        on: SERVER,
        at: 20,
        term: None,
        sequence: None,
        volume: copy.clone(),
        change: ApplianceChange::Created,
    };
    let end = FinalRead { at: 30, appliance: [(copy.clone(), (1, false))].into(), ..FinalRead::default() };
    let whole =
        History { appliance: vec![created], watched: [SERVER].into(), end: Some(end), ..History::default() };
    let violations = |left_alone| {
        let lost = LostLedger { before: History::default(), at: 10, left_alone };
        Vec::from_iter(invariants::check(&lost.after(&whole)).iter().map(ToString::to_string))
    };
    assert_eq!(violations(BTreeSet::new()), ["I9: pvc-copy is on the appliance but not in the ledger"]);
    assert_eq!(violations([copy].into()), [""; 0]);
}
