//! Passes over an appliance in memory, with an injected clock and references that a test sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use backend::{Backend, Disk, Fencing, MemoryAppliance};
use state_machine::{AppliancePath, VolumeId};

use super::decide::{NodeConnections, PersistentVolume, Verdict};
use super::reconciler::{Lookup, Orphan, Reconciler, References, Removal};
use crate::config::OrphansConfig;

const OURS: &str = "/pool/ours";
const SHARED: &str = "/pool/shared";

/// The state of the ledger, Kubernetes and the nodes.
#[derive(Debug, Default)]
struct Cluster {
    in_ledger: BTreeSet<VolumeId>,
    created_here: BTreeSet<VolumeId>,
    connected: BTreeMap<VolumeId, NodeConnections>,
    persistent_volumes: BTreeMap<VolumeId, PersistentVolume>,
    /// This volume is added to the ledger after this many more lookups.
    added_after: Option<(VolumeId, u32)>,
}

#[derive(Clone, Default)]
struct FakeLookup(Arc<Mutex<Cluster>>);

impl FakeLookup {
    fn set<T>(&self, change: impl FnOnce(&mut Cluster) -> T) -> T {
        change(&mut self.0.lock().unwrap())
    }
}

impl Lookup for FakeLookup {
    fn references(&self, volume: &VolumeId) -> References {
        self.set(|cluster| {
            match &mut cluster.added_after {
                Some((id, 0)) if id == volume => {
                    cluster.in_ledger.insert(volume.clone());
                }
                Some((id, left)) if id == volume => *left -= 1,
                Some(_) | None => {}
            }
            References {
                in_ledger: cluster.in_ledger.contains(volume),
                created_here: cluster.created_here.contains(volume),
                persistent_volume: cluster
                    .persistent_volumes
                    .get(volume)
                    .cloned()
                    .unwrap_or(PersistentVolume::Absent),
                elsewhere: Default::default(),
            }
        })
    }

    fn connections(&self, volume: &VolumeId) -> NodeConnections {
        self.set(|cluster| cluster.connected.get(volume).cloned().unwrap_or(NodeConnections::None))
    }

    fn directories(&self) -> BTreeSet<AppliancePath> {
        BTreeSet::from([path(SHARED)])
    }

    fn volume_count(&self) -> usize {
        self.set(|cluster| cluster.in_ledger.len())
    }
}

fn path(text: &str) -> AppliancePath {
    AppliancePath::parse(text).unwrap()
}

fn id(name: &str) -> VolumeId {
    VolumeId::parse(name).unwrap()
}

fn disk(name: &str, directory: &str) -> Disk {
    Disk {
        volume: id(name),
        file_path: format!("{directory}/{name}.img"),
        size_bytes: 4096,
        exported: true,
        nqn: None,
        nvme_port: Some(4420),
        hazard: None,
    }
}

/// An appliance, the leader's connection to it, and a reconciler that removes orphans in `OURS` after 100 s.
struct Story {
    appliance: MemoryAppliance,
    leader: Backend,
    lookup: FakeLookup,
    reconciler: Reconciler<FakeLookup>,
}

impl Story {
    /// There are eight volumes in the ledger, all in `OURS`.
    async fn new(change: impl FnOnce(&mut OrphansConfig)) -> Self {
        let appliance = MemoryAppliance::new(1 << 40);
        let leader = Backend::from(appliance.connect());
        leader.fencing.begin_term(1).await.unwrap();
        let mut settings = OrphansConfig {
            enabled: true,
            dry_run: false,
            grace_seconds: 100,
            exclusive_volume_paths: vec![path(OURS)],
            ..OrphansConfig::default()
        };
        change(&mut settings);
        let lookup = FakeLookup::default();
        for number in 0..8 {
            let name = format!("pvc-live-{number}");
            appliance.plant(disk(&name, OURS));
            lookup.set(|cluster| {
                cluster.in_ledger.insert(id(&name));
                cluster.persistent_volumes.insert(id(&name), PersistentVolume::Present);
            });
        }
        Self { appliance, leader, reconciler: Reconciler::new(settings, lookup.clone()), lookup }
    }

    async fn find(&mut self, at_seconds: u64) -> Vec<Orphan> {
        self.reconciler.find_orphans(&self.leader, Duration::from_secs(at_seconds)).await.unwrap()
    }

    /// Runs a pass, and returns the removed volumes.
    async fn pass(&mut self, at_seconds: u64) -> Vec<String> {
        let orphans = self.find(at_seconds).await;
        let removals = self.reconciler.remove_orphans(&self.leader, &orphans).await;
        let removed = removals.into_iter().filter(|(_, _, removal)| matches!(removal, Removal::Removed));
        removed.map(|(object, _, _)| object.volume.to_string()).collect()
    }

    async fn names(&self) -> Vec<String> {
        let disks = self.leader.volumes.list().await.unwrap();
        let orphans = disks.iter().filter(|disk| !disk.volume.as_str().starts_with("pvc-live"));
        let files = self.leader.volumes.files_without_disk(&path(OURS)).await.unwrap();
        orphans.map(|disk| disk.volume.to_string()).chain(files.iter().map(ToString::to_string)).collect()
    }
}

#[tokio::test]
async fn only_orphans_are_removed_after_the_grace_period() {
    let mut story = Story::new(|_| ()).await;
    story.appliance.plant(disk("pvc-lost", OURS));
    story.appliance.plant(disk("pvc-theirs", SHARED));
    story.appliance.plant(disk("pvc-given-up", SHARED));
    story.appliance.plant(disk("pvc-bound", OURS));
    story.appliance.plant_file("/pool/ours/pvc-left.img");
    story.appliance.plant_file("/pool/ours/snap-1.img");
    story.lookup.set(|cluster| {
        cluster.created_here.insert(id("pvc-given-up"));
        cluster.persistent_volumes.insert(id("pvc-bound"), PersistentVolume::Present);
    });
    let names: Vec<_> = story.find(0).await.iter().map(|found| found.object.volume.to_string()).collect();
    assert_eq!(names, ["pvc-given-up", "pvc-left", "pvc-lost", "pvc-theirs"]);
    assert_eq!(story.pass(99).await, [""; 0]);
    assert_eq!(story.pass(100).await, ["pvc-given-up", "pvc-left", "pvc-lost"]);
    assert_eq!(story.names().await, ["pvc-bound", "pvc-theirs"]);
    assert_eq!(story.pass(10_000).await, [""; 0], "the volume of another installation stays");
}

#[tokio::test]
async fn a_ledger_volume_without_a_persistent_volume_is_listed_and_never_removed() {
    let mut story = Story::new(|_| ()).await;
    let unknown = PersistentVolume::Unknown { why: "the watch is broken".to_owned() };
    for (name, persistent_volume) in [
        ("pvc-unbound", PersistentVolume::Absent),
        ("pvc-unknown", unknown),
        ("pvc-unwatched", PersistentVolume::NotWatched),
    ] {
        story.appliance.plant(disk(name, OURS));
        story.lookup.set(|cluster| {
            cluster.in_ledger.insert(id(name));
            cluster.persistent_volumes.insert(id(name), persistent_volume);
        });
    }
    assert!(story.find(0).await.is_empty());
    assert!(story.find(99).await.is_empty(), "its PersistentVolume may not have been created yet");
    let found = story.find(100).await;
    let [found] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!(found.object.volume, id("pvc-unbound"));
    assert!(matches!(&found.verdict, Verdict::Kept { why } if why.contains("the ledger has")), "{found:?}");
    assert_eq!(story.pass(10_000).await, [""; 0]);

    story.lookup.set(|cluster| cluster.in_ledger.remove(&id("pvc-unbound")));
    assert_eq!(story.pass(10_001).await, [""; 0], "its time as an orphan starts now");
    assert_eq!(story.pass(10_101).await, ["pvc-unbound"]);
}

#[tokio::test]
async fn a_path_that_only_shares_a_prefix_is_not_exclusive() {
    let mut story = Story::new(|_| ()).await;
    story.appliance.plant(disk("pvc-beside", "/pool/ours-too"));
    story.find(0).await;
    assert_eq!(story.pass(1_000).await, [""; 0]);
}

#[tokio::test]
async fn a_dry_run_and_a_disabled_reconciler_remove_nothing() {
    let changes: [fn(&mut OrphansConfig); 2] = [|s| s.dry_run = true, |s| s.enabled = false];
    for (change, expected) in changes.into_iter().zip([1, 0]) {
        let mut story = Story::new(change).await;
        story.appliance.plant(disk("pvc-lost", OURS));
        story.find(0).await;
        let found = story.find(100).await;
        assert!(found[0].verdict.is_removable(), "it is still listed as removable");
        let removals = story.reconciler.remove_orphans(&story.leader, &found).await;
        assert_eq!(removals.len(), expected);
        assert!(removals.iter().all(|(_, _, removal)| matches!(removal, Removal::DryRun)), "{removals:?}");
        assert_eq!(story.names().await, ["pvc-lost"]);
    }
}

#[tokio::test]
async fn a_failed_pass_changes_no_age_and_a_gap_restarts_it() {
    let mut story = Story::new(|_| ()).await;
    story.appliance.plant(disk("pvc-lost", OURS));
    story.find(0).await;
    story.appliance.set_reachable(false);
    assert!(story.reconciler.find_orphans(&story.leader, Duration::from_secs(200)).await.is_err());
    story.appliance.set_reachable(true);
    assert_eq!(story.find(201).await[0].seen_for, Duration::from_secs(201));

    story.lookup.set(|cluster| cluster.in_ledger.insert(id("pvc-lost")));
    story.find(300).await;
    story.lookup.set(|cluster| cluster.in_ledger.remove(&id("pvc-lost")));
    assert_eq!(story.find(400).await[0].seen_for, Duration::ZERO, "it was in the ledger in between");
    story.reconciler = Reconciler::new(story.reconciler.settings.clone(), story.lookup.clone());
    assert_eq!(story.find(900).await[0].seen_for, Duration::ZERO, "a new term");
}

#[tokio::test]
async fn a_volume_added_to_the_ledger_during_the_removal_is_kept() {
    let mut story = Story::new(|_| ()).await;
    story.appliance.plant(disk("pvc-lost", OURS));
    story.find(0).await;
    // It is added after the list of orphans, before the last check of the removal.
    story.lookup.set(|cluster| cluster.added_after = Some((id("pvc-lost"), 1)));
    assert_eq!(story.pass(100).await, [""; 0]);
    assert_eq!(story.names().await, ["pvc-lost"]);
}

#[tokio::test]
async fn a_volume_that_is_or_may_be_connected_is_kept() {
    let mut story = Story::new(|_| ()).await;
    for name in ["pvc-on", "pvc-perhaps"] {
        story.appliance.plant(disk(name, OURS));
    }
    story.lookup.set(|cluster| {
        cluster.connected.insert(id("pvc-on"), NodeConnections::On { nodes: "a".to_owned() });
        cluster.connected.insert(id("pvc-perhaps"), NodeConnections::Unknown { why: "silent".to_owned() });
    });
    story.find(0).await;
    assert_eq!(story.pass(1_000).await, [""; 0]);
    story.lookup.set(|cluster| cluster.connected.clear());
    assert_eq!(story.pass(1_001).await, ["pvc-on", "pvc-perhaps"]);
}

#[tokio::test]
async fn the_oldest_are_removed_first_up_to_the_limit_per_pass() {
    let mut story = Story::new(|settings| settings.max_per_pass = 2).await;
    for (name, at) in [("pvc-c", 0), ("pvc-a", 10), ("pvc-b", 20)] {
        story.appliance.plant(disk(name, OURS));
        story.find(at).await;
    }
    assert_eq!(story.pass(500).await, ["pvc-c", "pvc-a"]);
    assert_eq!(story.pass(501).await, ["pvc-b"]);
}

#[tokio::test]
async fn nothing_is_removed_by_path_after_the_ledger_lost_its_volumes() {
    let mut story = Story::new(|_| ()).await;
    story.lookup.set(|cluster| {
        cluster.in_ledger.clear();
        cluster.persistent_volumes.clear();
    });
    story.find(0).await;
    let found = story.find(1_000).await;
    assert_eq!(found.len(), 8);
    for found in &found {
        let Verdict::Kept { why } = &found.verdict else { panic!("{found:?}") };
        assert!(why.contains("may be incomplete"), "{why}");
    }
    assert_eq!(story.pass(2_000).await, [""; 0]);
}

#[tokio::test]
async fn a_pass_stops_when_there_is_a_newer_leader() {
    let mut story = Story::new(|_| ()).await;
    for name in ["pvc-a", "pvc-b"] {
        story.appliance.plant(disk(name, OURS));
    }
    story.find(0).await;
    let found = story.find(100).await;
    story.appliance.connect().begin_term(2).await.unwrap();
    let removals = story.reconciler.remove_orphans(&story.leader, &found).await;
    assert_eq!(removals.len(), 1, "{removals:?}");
    assert_eq!(story.names().await, ["pvc-a", "pvc-b"]);
}
