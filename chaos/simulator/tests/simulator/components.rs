//! Tests of single components: the clocks of processes, and a replica's view of Kubernetes.

use openraft::Instant;
use simulator::kubernetes::Kubernetes;
use simulator::runtime::{SimInstant, Simulation, new_process, with_clock_of};
use state_machine::{NodeId, SecondNode, VolumeId};

#[test]
fn the_clock_of_another_process_can_be_read() {
    let times = Simulation::new(1).run(async {
        let other = new_process(7_000_000_000);
        [SimInstant::now(), with_clock_of(other, SimInstant::now), SimInstant::now()]
            .map(SimInstant::as_nanos)
    });
    assert_eq!(times.ok(), Some([0, 7_000_000_000, 0]));
}

fn volume() -> VolumeId {
    VolumeId::parse("pvc-00000000-0000-4000-8000-000000000001").expect("the ID is valid")
}

fn node(name: &str) -> NodeId {
    NodeId::parse(name).expect("the name is valid")
}

/// Whether node b may have the volume besides node a, as replica 0 sees it.
fn second(kubernetes: &Kubernetes) -> SecondNode {
    kubernetes.index(0, &volume()).second_node(&volume(), Some(&node("a")), &node("b"))
}

#[test]
fn the_controllers_index_reads_the_objects() {
    let _simulation = Simulation::new(1);
    let kubernetes = Kubernetes::default();
    kubernetes.start_vm(&volume(), &node("a"));
    kubernetes.set_vm_running(&volume());
    assert_eq!(second(&kubernetes), SecondNode::DoesNotMigrate);
    kubernetes.request_migration(&volume());
    assert_eq!(second(&kubernetes), SecondNode::DoesNotMigrate, "the migration is pending");
    kubernetes.start_migration(&volume(), &node("b"));
    assert_eq!(second(&kubernetes), SecondNode::Migrates);
    kubernetes.end_migration(&volume(), true);
    let vm = kubernetes.index(0, &volume()).vm(&volume()).known().unwrap();
    assert_eq!((vm.uid.as_str(), vm.node), ("vmi-1", Some(node("b"))));
}

#[test]
fn a_broken_watch_shows_an_unknown_state() {
    let _simulation = Simulation::new(1);
    let kubernetes = Kubernetes::default();
    kubernetes.start_vm(&volume(), &node("a"));
    kubernetes.set_vm_running(&volume());
    kubernetes.break_watches(0);
    std::assert_matches!(second(&kubernetes), SecondNode::Unknown { .. });
    kubernetes.repair_watches(0);
    assert_eq!(second(&kubernetes), SecondNode::DoesNotMigrate);
}
