//! The executor's replacements and deletions of snapshots, on the real server.

use std::fs;
use std::os::unix::fs::FileExt;

use backend::{EntryKind, TrashEntry};
use state_machine::*;

use super::cluster::{Cluster, parameters};
use super::machine::Machine;

const DISKS: [&str; 2] = ["root", "data"];

fn name(disk: &str) -> VolumeName {
    VolumeName::parse(disk).unwrap()
}

fn id(disk: &str) -> VolumeId {
    VolumeId::for_name(&name(disk))
}

fn snapshot(disk: &str) -> SnapshotId {
    SnapshotId::for_name(&name(disk))
}

/// Two disks that had `old` at their snapshots, and have `new`.
struct Vm {
    cluster: Cluster,
    machine: Machine,
}

impl Vm {
    async fn new(trash_seconds: Option<u32>) -> Self {
        let machine = Machine::new();
        let mut vm = Self { cluster: Cluster::first(&machine).await, machine };
        for disk in DISKS {
            vm.run(Command::CreateVolume {
                id: id(disk),
                name: name(disk),
                required: ByteSize::exactly(1 << 20).unwrap(),
                limit_bytes: None,
                parameters: VolumeParameters { trash_seconds, ..parameters() },
                source: None,
                appliance: ApplianceName::default(),
                tenant: None,
            })
            .await;
            vm.file(disk).write_all_at(b"old", 0).unwrap();
            vm.run(Command::CreateSnapshot {
                id: snapshot(disk),
                volumes: [id(disk)].into(),
                reserved_percent: None,
            })
            .await;
            vm.file(disk).write_all_at(b"new", 0).unwrap();
        }
        vm
    }

    async fn run(&mut self, command: Command) {
        self.cluster.apply(command).into_result().unwrap();
        self.cluster.finish().await;
    }

    fn file(&self, disk: &str) -> fs::File {
        let path = self.machine.path(&backend::file_path(&parameters().volume_path, &id(disk)));
        fs::File::options().read(true).write(true).open(path).unwrap()
    }

    fn data(&self) -> [String; 2] {
        DISKS.map(|disk| {
            let mut start = [0; 3];
            self.file(disk).read_exact_at(&mut start, 0).unwrap();
            String::from_utf8_lossy(&start).into_owned()
        })
    }

    fn begin(&mut self, source: impl Fn(&str) -> NewData) -> Generation {
        let volumes = DISKS.map(|disk| (id(disk), source(disk).into())).into();
        let response = self.cluster.apply(Command::BeginReplacement { volumes, seed: 1 });
        let Response::Pending { generation } = response else { panic!("{response:?}") };
        generation
    }

    async fn trash(&self) -> Vec<TrashEntry> {
        self.machine.log_in().require_trash().unwrap().entries(None).await.unwrap()
    }

    fn have_succeeded(&self, generation: Generation) -> [bool; 2] {
        DISKS.map(|disk| {
            self.cluster.ledger.replacement_status(&id(disk), generation) == OperationStatus::Succeeded
        })
    }
}

fn own_snapshot(disk: &str) -> NewData {
    NewData::Snapshot(snapshot(disk))
}

#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn a_leader_that_repeats_any_step_of_a_rollback_leaves_it_ready_to_be_undone() {
    let mut vm = Vm::new(None).await;
    let first = vm.cluster.states.len();
    let generation = vm.begin(own_snapshot);
    vm.cluster.finish().await;
    for state in vm.cluster.states.split_off(first) {
        vm.cluster.ledger = state;
        vm.cluster.finish().await;
        assert_eq!((vm.data(), vm.have_succeeded(generation)), (["old"; 2].map(String::from), [true; 2]));
        assert_eq!(vm.trash().await.len(), 2);
    }
    let done = vm.cluster.ledger.clone();
    vm.begin(|disk| NewData::Entry(done.volumes()[&id(disk)].last_replacement.clone().unwrap().kept));
    vm.cluster.finish().await;
    assert_eq!(vm.data(), ["new"; 2]);
}

#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn a_missing_source_of_one_disk_changes_neither() {
    let mut vm = Vm::new(None).await;
    let generation =
        vm.begin(|disk| if disk == DISKS[0] { own_snapshot(disk) } else { NewData::Entry(id("none")) });
    vm.cluster.finish().await;
    assert_eq!((vm.data(), vm.have_succeeded(generation)), (["new"; 2].map(String::from), [false; 2]));
    assert_eq!(vm.trash().await, []);
}

#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn a_pool_that_has_lost_the_preparation_prepares_again_and_giving_up_then_tells_the_truth() {
    let mut vm = Vm::new(None).await;
    let generation = vm.begin(own_snapshot);
    for disk in DISKS {
        vm.cluster.apply(Command::ReplacementStepped {
            volume: id(disk),
            generation,
            result: ReplacementResult::Prepared,
        });
    }
    let finishing = vm.cluster.ledger.clone();
    vm.cluster.finish().await;
    assert_eq!(vm.data(), ["old"; 2]);

    vm.cluster.ledger = finishing;
    vm.run(Command::GiveUpReplacement { volume: id(DISKS[0]), generation, by: "ann".to_owned() }).await;
    assert_eq!(vm.have_succeeded(generation), [true; 2]);
}

#[tokio::test]
#[ignore = "needs root for XFS on a loop device: tests/all runs it"]
async fn a_snapshot_goes_into_the_trash_unless_the_class_of_its_deleted_volume_had_none() {
    for (trash_seconds, expected) in [(None, 1), (Some(0), 0)] {
        let mut vm = Vm::new(trash_seconds).await;
        vm.run(Command::DeleteVolume { volume: id(DISKS[0]), claim: None }).await;
        vm.run(Command::DeleteSnapshot { id: snapshot(DISKS[0]) }).await;
        let kept =
            vm.trash().await.into_iter().filter(|entry| matches!(entry.kind, EntryKind::Snapshot { .. }));
        assert_eq!(kept.count(), expected, "{trash_seconds:?}");
    }
}
