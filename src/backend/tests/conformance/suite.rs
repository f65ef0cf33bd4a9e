//! The tests that every backend passes. The chaos suite's simulator includes this file, for its models of appliances.

use backend::{Backend, BackendError, Disk, ExportSpec, Fencing, Host, Presence, Volumes};
use serde_json::json;
use types::{Generation, NodeId, Nqn};

use super::POOL_BYTES;
use super::support::{GIB, directory, disk_of, spec, volume};

/// A kind of appliance under test.
pub(super) trait Fixture {
    type Client: Fencing + Volumes + Into<Backend>;
    /// Whether an export makes a disk of a file that has the volume's path and size.
    const REPAIRS_DISKS: bool = false;
    /// A client of the same appliance for another leader.
    fn connect(&self) -> Self::Client;
    /// Adds a disk without any check, in the slot that earlier releases used.
    fn plant(&self, disk: Disk);
    /// Adds a file without a disk.
    fn plant_file(&self, path: &str, size_bytes: u64);
}

/// The records with which a Linux server has this disk, each with its path in the pool.
pub(super) fn records_of(disk: &Disk) -> Vec<(String, String)> {
    let (volume, prefix) = (&disk.volume, Nqn::parse("nqn.2000-02.com.mikrotik").unwrap());
    let nqn = disk.nqn.clone().unwrap_or_else(|| Nqn::of_volume(&prefix, volume).unwrap());
    let record = json!({
        "volume": volume, "directory": disk.directory().unwrap(), "size_bytes": disk.size_bytes, "nqn": nqn,
        "nvme_port": disk.nvme_port.unwrap_or(4420),
    });
    let mut records = vec![(format!("volumes/{volume}"), record)];
    if !disk.exported {
        // An attachment whose export the kernel does not have.
        let export = json!({ "volume": volume, "generation": 1, "nqn": nqn, "node": "a", "host": "nqn.a", "inode": 0 });
        records.push((format!("exports/{volume}/1"), export));
        records.push(("hosts/nqn.a".to_owned(), json!({ "node": "a", "issued_at": 0 })));
    }
    records.into_iter().map(|(name, record)| (format!("/.rds-csi/{name}.json"), record.to_string())).collect()
}

/// The module that uses this has a function `run`, which awaits a test.
macro_rules! conformance {
    (
        with_slots { $($kind:ident: $fixture:expr;)* }
        without_slots { $($other_kind:ident: $other_fixture:expr;)* }
    ) => {
        $(conformance!(@common $kind, $fixture,
            disables_the_appliances_own_mount, never_removes_the_file_of_another_slot, undoes_an_incomplete_disk,
        );)*
        $(conformance!(@common $other_kind, $other_fixture,);)*
    };
    (@common $kind:ident, $fixture:expr, $($more:ident,)*) => {
        conformance!(@kind $kind, $fixture,
            creates_a_disk_as_specified, sizes_are_exact, create_is_idempotent,
            completes_a_disk_without_its_export, export_never_creates_a_disk,
            the_client_of_an_earlier_term_is_rejected, never_changes_a_different_disk,
            never_reuses_an_existing_file, grows_and_never_shrinks, removes_disk_and_file,
            removes_a_leftover_file, never_removes_a_different_file, removes_only_while_unneeded,
            finds_files_without_a_disk, reports_a_full_pool, lists_own_and_foreign_volumes,
            reports_the_capacity, rejects_changes_before_a_term, rejects_a_deposed_leader,
            begin_term_is_idempotent, concurrent_calls, reports_the_highest_term,
            cuts_exactly_if_it_says_so, never_undoes_a_volume_that_was_exported, $($more,)*
        );
    };
    (@kind $kind:ident, $fixture:expr, $($test:ident,)*) => {
        mod $kind {
            use super::*;
            $(
                #[test]
                fn $test() {
                    run(async { suite::$test(&$fixture.await).await });
                }
            )*
        }
    };
}

async fn leader<F: Fixture>(fixture: &F, term: u64) -> F::Client {
    let leader = fixture.connect();
    leader.begin_term(term).await.unwrap();
    leader
}

#[track_caller]
fn assert_conflict(outcome: Result<(), BackendError>) {
    assert!(matches!(outcome, Err(BackendError::Conflict { .. })), "{outcome:?}");
}

pub(super) async fn creates_a_disk_as_specified(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", 50 * GIB);
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Absent);
    leader.create(&spec).await.unwrap();
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Disk(disk_of(&spec)));
}

pub(super) async fn sizes_are_exact(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let sizes = [4096, 53_687_091_200, 3 << 39, 1_000_001_536, (1 << 40) + 4096];
    for (index, size_bytes) in sizes.into_iter().enumerate() {
        let spec = spec(&format!("pvc-{index}"), size_bytes);
        leader.create(&spec).await.unwrap();
        let Presence::Disk(disk) = leader.presence(&spec.volume, &directory()).await.unwrap() else {
            panic!("the disk is missing")
        };
        assert_eq!(disk.size_bytes, size_bytes);
    }
}

pub(super) async fn create_is_idempotent(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", GIB);
    leader.create(&spec).await.unwrap();
    leader.create(&spec).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec)]);
}

pub(super) async fn completes_a_disk_without_its_export(fixture: &impl Fixture) {
    let spec = spec("pvc-1", GIB);
    fixture.plant(Disk { exported: false, nqn: None, nvme_port: None, ..disk_of(&spec) });
    let leader = leader(fixture, 1).await;
    leader.create(&spec).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec)]);
}

pub(super) async fn disables_the_appliances_own_mount(fixture: &impl Fixture) {
    let spec = spec("pvc-1", GIB);
    fixture.plant(Disk { hazard: Some("it is mounted".to_owned()), ..disk_of(&spec) });
    let leader = leader(fixture, 1).await;
    assert!(leader.list().await.unwrap()[0].hazard.is_some());
    leader.create(&spec).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec)]);
}

pub(super) async fn export_never_creates_a_disk<F: Fixture>(fixture: &F) {
    let leader = leader(fixture, 1).await;
    let (missing, file_only) = (spec("pvc-1", GIB), spec("pvc-2", GIB));
    let (unexported, larger, smaller) = (spec("pvc-3", GIB), spec("pvc-4", GIB), spec("pvc-5", 2 * GIB));
    fixture.plant_file(&file_only.file_path(), if F::REPAIRS_DISKS { GIB / 2 } else { GIB });
    fixture.plant(Disk { exported: false, nqn: None, nvme_port: None, ..disk_of(&unexported) });
    fixture.plant(Disk { size_bytes: 2 * GIB, hazard: Some("it is mounted".to_owned()), ..disk_of(&larger) });
    fixture.plant(Disk { size_bytes: GIB, exported: false, ..disk_of(&smaller) });
    for refused in [&missing, &file_only, &smaller] {
        assert_conflict(leader.export(refused).await);
    }
    leader.export(&unexported).await.unwrap();
    leader.export(&larger).await.unwrap();
    leader.export(&larger).await.unwrap();
    let larger = Disk { size_bytes: 2 * GIB, ..disk_of(&larger) };
    let untouched = Disk { size_bytes: GIB, exported: false, ..disk_of(&smaller) };
    let disks = leader.list().await.unwrap();
    assert_eq!(disks[..2], [disk_of(&unexported), larger]);
    assert_eq!((disks[2].size_bytes, disks[2].exported), (untouched.size_bytes, false));
    assert_eq!(disks.len(), 3);
}

/// A process leads in terms 1 and 3, and another one in term 2. Late requests of its first term are rejected
/// although the process leads again.
pub(super) async fn the_client_of_an_earlier_term_is_rejected(fixture: &impl Fixture) {
    let (first, other) = (leader(fixture, 1).await, leader(fixture, 2).await);
    let third = first.for_another_term();
    third.fencing.begin_term(3).await.unwrap();
    let spec = spec("pvc-1", GIB);
    third.volumes.create(&spec).await.unwrap();
    for late in
        [first.remove(&spec.volume, &directory()).await, other.remove(&spec.volume, &directory()).await]
    {
        assert!(matches!(late, Err(BackendError::StaleTerm { highest: 3 })), "{late:?}");
    }
    assert_eq!(third.volumes.list().await.unwrap(), [disk_of(&spec)]);
}

pub(super) async fn never_changes_a_different_disk(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let wanted = |index: usize| spec(&format!("pvc-{index}"), GIB);
    let other_nqn = Nqn::parse("nqn.2020-01.org.example:other").unwrap();
    let others = [
        Disk { file_path: "/storage-pool/elsewhere/pvc-0.img".to_owned(), ..disk_of(&wanted(0)) },
        Disk { size_bytes: 2 * GIB, ..disk_of(&wanted(1)) },
        Disk { size_bytes: GIB / 2, ..disk_of(&wanted(2)) },
        Disk { nqn: Some(other_nqn), ..disk_of(&wanted(3)) },
        Disk { nvme_port: Some(9), ..disk_of(&wanted(4)) },
        Disk { size_bytes: 2 * GIB, exported: false, ..disk_of(&wanted(5)) },
    ];
    for (index, other) in others.into_iter().enumerate() {
        fixture.plant(other.clone());
        assert_conflict(leader.create(&wanted(index)).await);
        let volume = wanted(index).volume;
        assert_eq!(leader.presence(&volume, &directory()).await.unwrap(), Presence::Disk(other), "{index}");
    }
}

pub(super) async fn never_reuses_an_existing_file(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", GIB);
    fixture.plant_file(&spec.file_path(), GIB);
    assert_conflict(leader.create(&spec).await);
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::FileOnly);
}

pub(super) async fn grows_and_never_shrinks(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    assert_conflict(leader.resize(&spec("pvc-1", GIB)).await);
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    let grown = spec("pvc-1", 3 * GIB / 2 + 4096);
    leader.resize(&grown).await.unwrap();
    leader.resize(&grown).await.unwrap();
    assert_eq!(leader.list().await.unwrap(), [disk_of(&grown)]);
    assert_conflict(leader.resize(&spec("pvc-1", GIB)).await);
    let mut other_path = spec("pvc-1", 2 * GIB);
    other_path.directory = types::AppliancePath::parse("/storage-pool/other").unwrap();
    assert_conflict(leader.resize(&other_path).await);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&grown)]);
}

pub(super) async fn removes_disk_and_file(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let (one, two) = (spec("pvc-1", GIB), spec("pvc-2", GIB));
    leader.create(&one).await.unwrap();
    leader.create(&two).await.unwrap();
    leader.remove(&one.volume, &directory()).await.unwrap();
    leader.remove(&one.volume, &directory()).await.unwrap();
    assert_eq!(leader.presence(&one.volume, &directory()).await.unwrap(), Presence::Absent);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&two)]);
    leader.create(&one).await.unwrap();
    assert_eq!(leader.presence(&one.volume, &directory()).await.unwrap(), Presence::Disk(disk_of(&one)));
}

pub(super) async fn removes_a_leftover_file(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", GIB);
    fixture.plant_file(&spec.file_path(), GIB);
    leader.remove(&spec.volume, &directory()).await.unwrap();
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Absent);
}

pub(super) async fn never_removes_a_different_file(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", GIB);
    let other = Disk { file_path: "/storage-pool/precious/pvc-1.img".to_owned(), ..disk_of(&spec) };
    fixture.plant(other.clone());
    assert_conflict(leader.remove(&spec.volume, &directory()).await);
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Disk(other));
}

pub(super) async fn removes_only_while_unneeded(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let spec = spec("pvc-1", GIB);
    leader.create(&spec).await.unwrap();
    assert_conflict(leader.remove_unneeded(&spec.volume, &directory(), &|| false).await);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec)]);
    leader.remove_unneeded(&spec.volume, &directory(), &|| true).await.unwrap();
    assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Absent);
}

/// The appliance may store and print a path with or without its leading slash.
pub(super) async fn never_removes_the_file_of_another_slot(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    for (name, path) in [("pvc-1", "/storage-pool/csi/pvc-1.img"), ("pvc-2", "storage-pool/csi/pvc-2.img")] {
        let theirs = disk_of(&spec(&format!("vm-{name}"), GIB));
        fixture.plant(Disk { file_path: path.to_owned(), ..theirs });
        fixture.plant_file(&spec(name, GIB).file_path(), GIB);
        assert_conflict(leader.remove(&volume(name), &directory()).await);
        assert_conflict(leader.presence(&volume(name), &directory()).await.map(drop));
        assert_eq!(leader.files_without_disk(&directory()).await.unwrap(), [], "{name}");
    }
}

pub(super) async fn finds_files_without_a_disk(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    for path in [
        "/storage-pool/csi/pvc-3.img",
        "/storage-pool/csi/pvc-2.img",
        "/storage-pool/csi/snap-1.img",
        "/storage-pool/csi/pvc-4.iso",
        "/storage-pool/csi/deeper/pvc-5.img",
        "/storage-pool/csi-too/pvc-6.img",
        "/other/storage-pool/csi/pvc-7.img",
    ] {
        fixture.plant_file(path, GIB);
    }
    assert_eq!(leader.files_without_disk(&directory()).await.unwrap(), [volume("pvc-2"), volume("pvc-3")]);
    leader.remove_unneeded(&volume("pvc-2"), &directory(), &|| true).await.unwrap();
    assert_eq!(leader.files_without_disk(&directory()).await.unwrap(), [volume("pvc-3")]);
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
}

pub(super) async fn reports_a_full_pool(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    std::assert_matches!(
        leader.create(&spec("pvc-1", POOL_BYTES + 4096)).await,
        Err(BackendError::Full { .. })
    );
    assert_eq!(leader.presence(&volume("pvc-1"), &directory()).await.unwrap(), Presence::Absent);
    leader.create(&spec("pvc-2", GIB)).await.unwrap();
    std::assert_matches!(
        leader.resize(&spec("pvc-2", POOL_BYTES + 4096)).await,
        Err(BackendError::Full { .. })
    );
    assert_eq!(leader.list().await.unwrap(), [disk_of(&spec("pvc-2", GIB))]);
}

pub(super) async fn lists_own_and_foreign_volumes(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let (ours, foreign) = (spec("pvc-1", GIB), spec("pvc-foreign", 2 * GIB));
    leader.create(&ours).await.unwrap();
    fixture.plant(disk_of(&foreign));
    fixture.plant(disk_of(&spec("vm-storage-001", GIB)));
    fixture.plant(disk_of(&spec("my-pvc-1", GIB)));
    assert_eq!(leader.list().await.unwrap(), [disk_of(&ours), disk_of(&foreign)]);
}

pub(super) async fn reports_the_capacity(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    let capacity = leader.capacity(&directory()).await.unwrap();
    assert_eq!(capacity.total_bytes, POOL_BYTES);
    assert_eq!(capacity.free_bytes, POOL_BYTES - GIB);
}

pub(super) async fn rejects_changes_before_a_term(fixture: &impl Fixture) {
    let client = fixture.connect();
    let spec = spec("pvc-1", GIB);
    for outcome in [client.create(&spec).await, client.remove(&spec.volume, &directory()).await] {
        assert!(matches!(outcome, Err(BackendError::Rejected { .. })), "{outcome:?}");
    }
    assert_eq!(client.presence(&spec.volume, &directory()).await.unwrap(), Presence::Absent);
}

pub(super) async fn rejects_a_deposed_leader(fixture: &impl Fixture) {
    let old = leader(fixture, 7).await;
    old.create(&spec("pvc-1", GIB)).await.unwrap();
    let new = leader(fixture, 8).await;
    let stale = Err(BackendError::StaleTerm { highest: 8 });
    assert_eq!(old.create(&spec("pvc-2", GIB)).await, stale);
    assert_eq!(old.resize(&spec("pvc-1", 2 * GIB)).await, stale);
    assert_eq!(old.remove(&volume("pvc-1"), &directory()).await, stale);
    assert_eq!(old.begin_term(7).await, stale);
    assert_eq!(new.list().await.unwrap(), [disk_of(&spec("pvc-1", GIB))]);
    new.remove(&volume("pvc-1"), &directory()).await.unwrap();
}

pub(super) async fn begin_term_is_idempotent(fixture: &impl Fixture) {
    let leader = leader(fixture, 7).await;
    leader.create(&spec("pvc-1", GIB)).await.unwrap();
    leader.begin_term(7).await.unwrap();
    leader.create(&spec("pvc-2", GIB)).await.unwrap();
    assert_eq!(leader.list().await.unwrap().len(), 2);
}

pub(super) async fn concurrent_calls(fixture: &impl Fixture) {
    let leader = leader(fixture, 1).await;
    let specs: Vec<_> = (0..6).map(|index| spec(&format!("pvc-{index}"), GIB)).collect();
    let (a, b, c, d, e, f) = tokio::join!(
        leader.create(&specs[0]),
        leader.create(&specs[1]),
        leader.create(&specs[2]),
        leader.create(&specs[3]),
        leader.create(&specs[4]),
        leader.create(&specs[5]),
    );
    for outcome in [a, b, c, d, e, f] {
        outcome.unwrap();
    }
    assert_eq!(leader.list().await.unwrap(), specs.iter().map(disk_of).collect::<Vec<_>>());
}

pub(super) async fn reports_the_highest_term(fixture: &impl Fixture) {
    assert_eq!(fixture.connect().highest_term().await, Ok(0));
    leader(fixture, 7).await;
    assert_eq!(fixture.connect().highest_term().await, Ok(7));
}

/// A successful cut is a proof, so an appliance that cannot cut must not pretend to.
pub(super) async fn cuts_exactly_if_it_says_so(fixture: &impl Fixture) {
    let (deposed, leader) = (leader(fixture, 1).await, leader(fixture, 2).await);
    let spec = spec("pvc-1", GIB);
    leader.create(&spec).await.unwrap();
    let [a, b] = [(1, "a"), (2, "b")].map(|(generation, node)| ExportSpec {
        io_queues: Some(2),
        generation: Generation(generation),
        attached: ["a", "b"].map(|node| NodeId::parse(node).unwrap()).into(),
        nqn: Nqn::parse(&format!("nqn.export:{generation}")).unwrap(),
        host: Host {
            node: NodeId::parse(node).unwrap(),
            nqn: Nqn::parse(&format!("nqn.host:{node}")).unwrap(),
        },
    });
    let (deposed, leader): (Backend, Backend) = (deposed.into(), leader.into());
    if !leader.confirm_cuts().await.unwrap() {
        assert!(leader.require_attachment_exports().is_err());
        return;
    }
    let [deposed, leader] = [&deposed, &leader].map(|backend| backend.require_attachment_exports().unwrap());
    for export in [&a, &b, &a] {
        leader.attach(&spec, export).await.unwrap();
    }
    for _ in 0..2 {
        leader.cut(&spec.volume, &a.host.node, &a.nqn).await.unwrap();
    }
    assert_conflict(leader.attach(&spec, &a).await);
    let late = deposed.cut(&spec.volume, &b.host.node, &b.nqn).await;
    assert_eq!(late, Err(BackendError::StaleTerm { highest: 2 }));
    let left = leader.exports(None).await.unwrap();
    assert_eq!(left.iter().map(|export| export.generation).collect::<Vec<_>>(), [b.generation]);
}

pub(super) async fn never_undoes_a_volume_that_was_exported(fixture: &impl Fixture) {
    let backend: Backend = leader(fixture, 1).await.into();
    let spec = spec("pvc-1", GIB);
    backend.volumes.undo_create(&spec.volume, &directory()).await.unwrap();
    backend.volumes.create(&spec).await.unwrap();
    if let Ok(exports) = backend.require_attachment_exports() {
        let host = Host { node: NodeId::parse("a").unwrap(), nqn: Nqn::parse("nqn.2014-08.a").unwrap() };
        let (nqn, attached) = (Nqn::parse("nqn.2014-08.export").unwrap(), [host.node.clone()].into());
        exports
            .attach(&spec, &ExportSpec { generation: Generation(1), nqn, host, attached, io_queues: Some(2) })
            .await
            .unwrap();
    }
    assert_conflict(backend.volumes.undo_create(&spec.volume, &directory()).await);
    assert_eq!(backend.volumes.list().await.unwrap(), [disk_of(&spec)]);
}

pub(super) async fn undoes_an_incomplete_disk(fixture: &impl Fixture) {
    let (unexported, file_only) = (spec("pvc-1", GIB), spec("pvc-2", GIB));
    fixture.plant(Disk { exported: false, nqn: None, nvme_port: None, ..disk_of(&unexported) });
    fixture.plant_file(&file_only.file_path(), GIB);
    let leader = leader(fixture, 1).await;
    for spec in [unexported, file_only] {
        leader.undo_create(&spec.volume, &directory()).await.unwrap();
        assert_eq!(leader.presence(&spec.volume, &directory()).await.unwrap(), Presence::Absent);
    }
}
