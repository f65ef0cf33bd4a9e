//! Watches of a simulated API server.

use std::time::{Duration, Instant};

use observer::recovery::{self, Orchestrator};
use observer::{
    Answer, Health, Index, Kind, LIST_PAGE, MigrationSeen, Observer, Settings, UnknownReason, Users,
};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use types::SecondNode;

use crate::cluster::{Cluster, DRIVER, SECOND, VOLUME, node, second_node, volume};
use crate::server::{FIRST_PAUSE, SimulatedApiServer, client, serve, watch_settings};

/// After this time a test fails.
pub(crate) const DEADLINE: Duration = Duration::from_secs(20);

pub(crate) struct Fixture {
    pub(crate) server: SimulatedApiServer,
    pub(crate) observer: Observer,
    stop: CancellationToken,
}

impl Fixture {
    pub(crate) async fn of(cluster: &Cluster, prepare: impl FnOnce(&SimulatedApiServer)) -> Self {
        let server = serve(cluster).await;
        prepare(&server);
        let stop = CancellationToken::new();
        let observer = Observer::start(&client(&server), &watch_settings(), &stop);
        Self { server, observer, stop }
    }

    async fn ready() -> Self {
        Self::ready_with(&Cluster::recorded()).await
    }

    pub(crate) async fn ready_with(cluster: &Cluster) -> Self {
        let fixture = Self::of(cluster, |_| ()).await;
        fixture.until(|index| Kind::ALL.iter().all(|kind| is_current(index, *kind))).await;
        fixture.server.until(|scene| scene.watching == Kind::ALL.len()).await;
        fixture
    }

    /// Another observer of the same server, as after a restart.
    pub(crate) async fn restarted(&self) -> Self {
        let observer = Observer::start(&client(&self.server), &watch_settings(), &self.stop);
        let fixture = Self { server: self.server.clone(), observer, stop: self.stop.clone() };
        fixture.until(|index| Kind::ALL.iter().all(|kind| is_current(index, *kind))).await;
        fixture
    }

    pub(crate) async fn until(&self, condition: impl Fn(&Index) -> bool) {
        let mut changes = self.observer.changes();
        let waiting = async {
            while !condition(&self.observer.index()) {
                changes.changed().await.unwrap();
            }
        };
        if tokio::time::timeout(DEADLINE, waiting).await.is_err() {
            let index = self.observer.index();
            panic!("timed out: {:?}", Kind::ALL.map(|kind| (kind, index.health(kind).clone())));
        }
    }
}

fn is_current(index: &Index, kind: Kind) -> bool {
    matches!(index.health(kind), Health::Current { .. })
}

fn is_broken(index: &Index, kind: Kind) -> bool {
    matches!(index.health(kind), Health::Broken { .. })
}

#[tokio::test]
async fn objects_are_listed_and_then_watched() {
    let fixture = Fixture::ready().await;
    {
        let index = fixture.observer.index();
        assert!(index.node(&node("worker-b")).known().is_some());
        assert_eq!(index.claim(&volume()).known().unwrap().name, "web-disk");
        std::assert_matches!(index.users(&volume()), Answer::Known(Users::OneVm { .. }));
        assert_eq!(second_node(&index), SecondNode::Migrates);
        // Pods without a claim and other drivers' volumes are not kept.
        assert_eq!((index.facts_of(Kind::Pod), index.facts_of(Kind::PersistentVolume)), (4, 1));
    }
    let tainted = Cluster::recorded().set(
        "Node",
        "worker-b",
        "/spec/taints",
        json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]),
    );
    fixture.server.put([tainted.find("Node", "worker-b").clone()]);
    fixture
        .until(|index| index.node(&node("worker-b")).known().is_some_and(|node| node.out_of_service))
        .await;
    fixture.server.delete(tainted.find("Node", "worker-b").clone());
    fixture.until(|index| index.node(&node("worker-b")) == Answer::Absent).await;
    fixture.server.delete(tainted.find("PersistentVolume", VOLUME).clone());
    fixture.until(|index| index.claim(&volume()) == Answer::Absent).await;
    assert_eq!(fixture.server.lists("/nodes"), 1);
}

#[tokio::test]
async fn answers_are_unknown_before_the_last_page_of_a_listing() {
    let mut cluster = Cluster::recorded();
    for number in 0..=LIST_PAGE {
        cluster = cluster.copy("Node", "worker-c", &format!("aaa-{number}"));
    }
    let fixture = Fixture::of(&cluster, |server| server.scene(|scene| scene.holds_pages = true)).await;
    fixture.server.until(|scene| scene.lists("/nodes") == 2).await;
    let seen = fixture.observer.index().node(&node("worker-a"));
    assert_eq!(seen, Answer::Unknown(UnknownReason::NotListed(Kind::Node)));
    fixture.server.scene(|scene| scene.holds_pages = false);
    fixture.until(|index| is_current(index, Kind::Node)).await;
    assert!(fixture.observer.index().node(&node("worker-a")).known().is_some());
    assert_eq!(fixture.observer.index().facts_of(Kind::Node), 3 + LIST_PAGE as usize + 1);
}

#[tokio::test]
async fn a_deletion_that_the_watch_missed_is_found_by_a_new_listing() {
    let fixture = Fixture::ready().await;
    let cluster = Cluster::recorded();
    // The watch does not show a deletion, and then its resource version has expired.
    fixture.server.scene(|scene| scene.mute = Some("/nodes".to_owned()));
    fixture.server.delete(cluster.find("Node", "worker-c").clone());
    fixture.server.scene(|scene| {
        scene.expire_versions();
        scene.mute = None;
    });
    fixture.until(|index| index.node(&node("worker-c")) == Answer::Absent).await;
    assert!(fixture.observer.index().node(&node("worker-a")).known().is_some());
    assert!(fixture.server.lists("/nodes") >= 2);
}

#[tokio::test]
async fn an_outage_makes_answers_unknown_and_keeps_the_facts() {
    let fixture = Fixture::ready().await;
    let cluster = Cluster::recorded();
    fixture.server.scene(|scene| scene.refused.insert("/".to_owned(), 503));
    fixture.server.cut();
    fixture.until(|index| Kind::ALL.iter().all(|kind| is_broken(index, *kind))).await;
    let since = {
        let index = fixture.observer.index();
        std::assert_matches!(
            index.node(&node("worker-c")),
            Answer::Unknown(UnknownReason::Broken { kind: Kind::Node, .. })
        );
        std::assert_matches!(index.users(&volume()), Answer::Unknown(_));
        std::assert_matches!(second_node(&index), SecondNode::Unknown { why } if why.contains("is broken"));
        assert_eq!(index.claim(&volume()).known().unwrap().name, "web-disk", "kept");
        assert_eq!(index.facts_of(Kind::Node), 3, "kept");
        index.health(Kind::Node).clone()
    };
    let attempts = fixture.server.lists("/nodes");
    fixture.server.until(|scene| scene.lists("/nodes") > attempts + 3).await;
    let (Health::Broken { since, .. }, Health::Broken { since: now, .. }) =
        (since, fixture.observer.index().health(Kind::Node).clone())
    else {
        panic!("not broken any longer")
    };
    assert_eq!(since, now, "further failures do not change the time of the first");

    fixture.server.delete(cluster.find("Node", "worker-c").clone());
    fixture.server.scene(|scene| scene.refused.clear());
    fixture.until(|index| Kind::ALL.iter().all(|kind| is_current(index, *kind))).await;
    let index = fixture.observer.index();
    assert_eq!(index.node(&node("worker-c")), Answer::Absent);
    assert!(index.node(&node("worker-a")).known().is_some());
}

#[tokio::test]
async fn kubevirt_may_be_installed_later_and_a_404_after_that_is_a_failure() {
    let fixture = Fixture::of(&Cluster::recorded(), |server| {
        server.scene(|scene| scene.refused.insert("/kubevirt.io/".to_owned(), 404));
    })
    .await;
    let is_absent = |index: &Index, kind| matches!(index.health(kind), Health::NotInstalled { .. });
    let of_kubevirt = [Kind::Vmi, Kind::Vmim, Kind::KubeVirt];
    fixture.until(|index| of_kubevirt.iter().all(|kind| is_absent(index, *kind))).await;
    fixture.until(|index| is_current(index, Kind::PersistentVolume) && is_current(index, Kind::Claim)).await;
    assert_eq!(fixture.observer.index().vm(&volume()), Answer::Absent);

    fixture.server.scene(|scene| scene.refused.clear());
    fixture.until(|index| second_node(index) == SecondNode::Migrates).await;

    fixture.server.scene(|scene| scene.refused.insert("/kubevirt.io/".to_owned(), 404));
    fixture.server.cut();
    fixture.until(|index| is_broken(index, Kind::Vmi) && is_broken(index, Kind::Vmim)).await;
    // It stays broken after further listings got 404.
    let lists = fixture.server.lists("/virtualmachineinstances");
    fixture.server.until(|scene| scene.lists("/virtualmachineinstances") > lists + 1).await;
    std::assert_matches!(fixture.observer.index().vm(&volume()), Answer::Unknown(_));
}

#[tokio::test]
async fn a_kind_that_rbac_forbids_is_unknown_and_the_others_are_not() {
    let fixture = Fixture::of(&Cluster::recorded(), |server| {
        server.scene(|scene| scene.refused.insert("/pods".to_owned(), 403));
    })
    .await;
    fixture.until(|index| is_broken(index, Kind::Pod) && is_current(index, Kind::Vmi)).await;
    fixture.until(|index| index.vm(&volume()).known().is_some()).await;
    std::assert_matches!(
        fixture.observer.index().users(&volume()),
        Answer::Unknown(UnknownReason::Broken { kind: Kind::Pod, .. })
    );
    let SecondNode::Unknown { why } = second_node(&fixture.observer.index()) else { panic!("known") };
    let expect = "the watch of pods is broken: RBAC forbids it; allow the controller's ServiceAccount to \
                  list and watch pods";
    assert!(why.starts_with(expect), "{why}");
}

#[tokio::test]
async fn an_object_that_cannot_be_parsed_breaks_the_watch() {
    let fixture = Fixture::ready().await;
    let base = Cluster::recorded();
    let invalid =
        base.clone().set("VirtualMachineInstanceMigration", "web-migration-2", "/spec/vmiName", json!(7));
    fixture.server.put([invalid.find("VirtualMachineInstanceMigration", "web-migration-2").clone()]);
    fixture.until(|index| is_broken(index, Kind::Vmim)).await;
    // A later valid event does not repair it.
    fixture.server.put([base.find("VirtualMachineInstanceMigration", "web-migration-1").clone()]);
    let lists = fixture.server.lists("/virtualmachineinstancemigrations");
    fixture.server.until(|scene| scene.lists("/virtualmachineinstancemigrations") > lists + 1).await;
    assert!(is_broken(&fixture.observer.index(), Kind::Vmim));
    fixture.server.put([base.find("VirtualMachineInstanceMigration", "web-migration-2").clone()]);
    fixture.until(|index| is_current(index, Kind::Vmim)).await;
}

#[tokio::test]
async fn a_refresh_shows_what_a_dead_watch_missed() {
    let fixture = Fixture::ready().await;
    fixture.server.scene(|scene| scene.mute = Some("/kubevirt.io/".to_owned()));
    let ended = Cluster::recorded()
        .phase("web-migration-2", "Succeeded")
        .state(SECOND, "worker-a", "worker-b", "completed")
        .runs_on("worker-b");
    fixture.server.put([ended.find("VirtualMachineInstanceMigration", "web-migration-2").clone()]);
    fixture.server.put([ended.find("VirtualMachineInstance", "web").clone()]);
    let deadline = Instant::now();
    let ask = |index: &Index| index.migration(&volume(), &node("worker-a"), &node("worker-b"), deadline);
    // That the migration is unfinished may come from old facts: the caller then only waits longer.
    let running = MigrationSeen::Running { uid: SECOND.to_owned() };
    assert_eq!(ask(&fixture.observer.index()), Answer::Known(running));
    assert_eq!(second_node(&fixture.observer.index()), SecondNode::Migrates, "from the old facts");
    fixture.observer.refresh();
    let expect =
        MigrationSeen::Ended { completed: true, lost: node("worker-a"), uid: Some(SECOND.to_owned()) };
    fixture.until(|index| ask(index) == Answer::Known(expect.clone())).await;
    assert_eq!(fixture.server.lists("/pods"), 1, "a refresh does not list the large kinds");
}

#[tokio::test]
async fn without_a_linux_pool_and_schedules_their_kinds_are_not_requested() {
    let server = serve(&Cluster::recorded()).await;
    let settings = Settings { has_linux_pool: false, ..Settings::of_driver(DRIVER) };
    let observer = Observer::start(&client(&server), &settings, &CancellationToken::new());
    let unneeded = [Kind::Vm, Kind::Snapshot, Kind::SnapshotContent, Kind::VmSnapshot, Kind::Schedule];
    server.until(|scene| scene.watching >= Kind::ALL.len() - unneeded.len()).await;
    for kind in unneeded {
        assert!(matches!(observer.index().health(kind), Health::NotInstalled { .. }), "{kind}");
        assert_eq!(server.lists(kind.plural()), 0);
    }
}

#[tokio::test]
async fn watching_ends_when_stopped() {
    let fixture = Fixture::ready().await;
    fixture.stop.cancel();
    fixture.server.until(|scene| scene.watching == 0).await;
}

#[tokio::test]
async fn a_simulated_cluster_can_be_changed() {
    let (observer, kubernetes) = Observer::simulated(Index::new());
    let mut changes = observer.changes();
    std::assert_matches!(
        observer.index().node(&node("worker-a")),
        Answer::Unknown(UnknownReason::NotListed(_))
    );
    kubernetes.show(Cluster::recorded().index(Instant::now()));
    tokio::time::timeout(DEADLINE, changes.changed()).await.unwrap().unwrap();
    assert!(observer.index().node(&node("worker-a")).known().is_some());
    assert_eq!(
        Observer::none().index().node(&node("worker-a")),
        Answer::Unknown(UnknownReason::NoKubernetes)
    );
}

fn pod_with_owners(namespace: &str, owners: usize) -> serde_json::Value {
    let mut pod = testkit::objects::pod_of("Job", "large", "worker-c", &[]);
    let owner = pod["metadata"]["ownerReferences"][0].clone();
    pod["metadata"]["namespace"] = json!(namespace);
    pod["metadata"]["ownerReferences"] = json!(vec![owner; owners]);
    pod
}

#[tokio::test]
async fn a_pod_that_is_too_large_makes_only_its_own_namespace_unknown() {
    let fixture = Fixture::of(&Cluster::recorded().with(pod_with_owners("stranger", 4_000)), |_| ()).await;
    let is_known = |index: &Index| second_node(index) == SecondNode::Migrates;
    let is_unread = |index: &Index| matches!(second_node(index), SecondNode::Unknown { why } if why.contains("too large"));
    fixture.until(is_known).await;
    let namespace = fixture.observer.index().claim(&volume()).known().unwrap().namespace;
    let large = pod_with_owners(&namespace, 4_000);
    fixture.server.put([large.clone()]);
    fixture.until(is_unread).await;
    fixture.server.delete(large.clone());
    fixture.until(is_known).await;
    fixture.server.put([large]);
    fixture.until(is_unread).await;

    // Fields that the driver does not read may have any size.
    let mut readable = pod_with_owners(&namespace, 1);
    readable["metadata"]["labels"] = (0..20_000).map(|number| (format!("l{number}"), "")).collect();
    readable["metadata"]["finalizers"] = json!(vec!["a/b"; 20_000]);
    readable["spec"]["containers"] = json!([{"args": vec!["a"; 20_000]}]);
    fixture.server.put([readable]);
    fixture.until(is_known).await;
    assert_eq!(fixture.server.lists("/pods"), 1);
}

#[tokio::test]
async fn a_recovery_leaves_only_the_namespace_of_an_unread_pod_alone() {
    let fixture = Fixture::ready().await;
    let own = fixture.observer.index().claim(&volume()).known().unwrap().namespace;
    let recovery =
        recovery::Cluster::start(client(&fixture.server), fixture.observer.clone(), DRIVER, &fixture.stop);
    for (namespace, phase, is_left_alone) in
        [("stranger", "Running", false), (own.as_str(), "Running", true), (own.as_str(), "Failed", false)]
    {
        let mut pod = pod_with_owners(namespace, 4_000);
        pod["spec"]["nodeName"] = json!("dead");
        pod["status"]["phase"] = json!(phase);
        fixture.server.put([pod]);
        let choices = recovery.workloads(&node("dead"), &[volume()].into()).await.unwrap();
        assert_eq!(Vec::from_iter(choices.iter().map(|choice| choice.obstacle.is_some())), [is_left_alone]);
    }
}

fn with_too_large(kind: &str, name: &str) -> Cluster {
    Cluster::recorded().set(kind, name, "/spec/padding", json!(vec![0; 20_000]))
}

#[tokio::test]
async fn an_unread_vm_or_migration_is_neither_absent_nor_unclear() {
    for (kind, name) in
        [("VirtualMachineInstance", "web"), ("VirtualMachineInstanceMigration", "web-migration-2")]
    {
        let started = Instant::now();
        let fixture = Fixture::ready_with(&with_too_large(kind, name)).await;
        let seen =
            fixture.observer.index().migration(&volume(), &node("worker-a"), &node("worker-b"), started);
        assert!(matches!(seen, Answer::Unknown(UnknownReason::TooLarge(..))), "{kind}: {seen:?}");
    }
}

#[tokio::test]
async fn a_recovery_names_an_unread_claim_as_the_obstacle() {
    let pod = testkit::objects::pod_of("StatefulSet", "db", "dead", &["web-disk"]);
    let fixture = Fixture::ready_with(&with_too_large("PersistentVolumeClaim", "web-disk").with(pod)).await;
    let recovery =
        recovery::Cluster::start(client(&fixture.server), fixture.observer.clone(), DRIVER, &fixture.stop);
    for (name, pods) in [("dead", 1), ("without-pods", 0)] {
        let choices = recovery.workloads(&node(name), &[volume()].into()).await.unwrap();
        assert_eq!(Vec::from_iter(choices.iter().map(|choice| choice.workload.pods.len())), [pods]);
        let why = choices[0].obstacle.as_ref().unwrap();
        assert!(why.contains("vms/web-disk") && why.contains("too large"), "{why}");
    }
}

#[tokio::test]
async fn a_watch_that_ends_at_once_is_continued_after_a_pause() {
    let started = Instant::now();
    let fixture =
        Fixture::of(&Cluster::recorded(), |server| server.scene(|scene| scene.empty_watches = 51)).await;
    fixture.server.until(|scene| scene.empty_watches == 0).await;
    assert!(started.elapsed() >= 50 * FIRST_PAUSE);
    assert_eq!(fixture.server.lists("/nodes"), 1);
}
