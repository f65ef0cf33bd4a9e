use super::*;

#[tokio::test]
async fn volumes_are_absent_without_nvme_and_unknown_without_sysfs() {
    let fixture = Fixture::new();
    assert_eq!(fixture.found().await, Observed::Absent);
    fs::remove_dir_all(fixture.machine.path("sys/class")).unwrap();
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "sys/class");
    assert!(fixture.fabric.connections().await.is_err());
}

#[tokio::test]
async fn a_device_is_found_by_nqn_with_and_without_multipath() {
    // The NVMe controller is number 3 and its device 7. For the other volume it is the other way round.
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme3", &nqn(), HOST, "live");
    add_plain_device(&fixture.machine, "nvme3", "nvme7n1", "259:5");
    add_controller(&fixture.machine, "nvme7", &format!("{PREFIX}pvc-2"), HOST, "live");
    add_plain_device(&fixture.machine, "nvme7", "nvme3n1", "259:6");
    assert_eq!(fixture.found().await, Observed::Known(device(&fixture.machine, "nvme7n1", 5)));

    let fixture = Fixture::new();
    for (controller, subsystem, nqn, name, path, number) in [
        ("nvme3", "nvme-subsys0", nqn(), "nvme0n1", "nvme0c3n1", "259:5"),
        ("nvme0", "nvme-subsys3", format!("{PREFIX}pvc-2"), "nvme3n1", "nvme3c0n1", "259:6"),
    ] {
        add_controller(&fixture.machine, controller, &nqn, HOST, "live");
        add_subsystem(&fixture.machine, subsystem, &nqn);
        add_head(&fixture.machine, subsystem, (controller, path), name, number);
    }
    assert_eq!(fixture.found().await, Observed::Known(device(&fixture.machine, "nvme0n1", 5)));
    // Partitions are ignored.
    fixture.machine.block_device(
        "sys/devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1",
        "nvme0n1p1",
        "259:8",
        9,
    );
    assert_eq!(fixture.found().await, Observed::Known(device(&fixture.machine, "nvme0n1", 5)));
}

#[tokio::test]
async fn each_controller_state_has_its_result() {
    let rows = [
        ("new", true),
        ("live", true),
        ("resetting", true),
        ("connecting", true),
        ("dead", true),
        ("deleting", false),
        ("deleting (no IO)", false),
    ];
    for (state, known) in rows {
        let fixture = Fixture::new();
        add_controller(&fixture.machine, "nvme0", &nqn(), HOST, state);
        assert_eq!(fixture.found().await, without_device(state), "{state}");
        add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
        let expected = match known {
            true => Observed::Known(device(&fixture.machine, "nvme0n1", 0)),
            false => without_device(state),
        };
        assert_eq!(fixture.found().await, expected, "{state}");
        let connections = fixture.fabric.connections().await.unwrap();
        assert_eq!(connections.volumes[0].state, state);
        assert_eq!(connections.volumes[0].device.is_some(), known, "{state}");
    }
}

#[tokio::test]
async fn foreign_connections_are_reported_and_not_found() {
    let fixture = Fixture::new();
    let machine = &fixture.machine;
    // The host's own disks: over PCIe, and over TCP under another prefix.
    add_controller(machine, "nvme0", "nqn.1994-11.com.vendor:disk", HOST, "live");
    machine.write("sys/class/nvme/nvme0/transport", "pcie\n");
    fs::remove_file(machine.path("sys/class/nvme/nvme0/hostnqn")).unwrap();
    add_controller(machine, "nvme1", "nqn.2014-08.org.example:root-disk", HOST, "live");
    // A volume connected with another host NQN.
    let of_another = format!("{PREFIX}pvc-3");
    add_controller(machine, "nvme2", &of_another, OTHER_HOST, "live");
    add_plain_device(machine, "nvme2", "nvme2n1", "259:2");
    // Under the prefix, but not a volume ID.
    add_controller(machine, "nvme3", &format!("{PREFIX}-root"), HOST, "live");
    add_controller(machine, "nvme4", &format!("{PREFIX}pvc-2"), HOST, "connecting");
    assert_eq!(fixture.found().await, Observed::Absent);
    let connections = fixture.fabric.connections().await.unwrap();
    let names: Vec<_> = connections.volumes.iter().map(|connection| connection.volume.as_str()).collect();
    assert_eq!(names, ["pvc-2"]);
    assert_eq!(
        connections.foreign,
        [format!("{PREFIX}-root"), format!("{of_another} with host NQN {OTHER_HOST}")]
    );
    assert_eq!(fixture.fabric.logged_foreign.lock().len(), 2);
    let unknown: Vec<_> = connections.unknown.keys().map(VolumeId::as_str).collect();
    assert_eq!(unknown, ["pvc-3"], "its state is unknown");
    assert_eq!(connections.unidentified, Vec::<String>::new());

    // Disconnecting the volume changes none of them.
    fixture.fabric.disconnect(&volume()).await.unwrap();
    assert_eq!(fixture.triggered(), Vec::<String>::new());
}

#[tokio::test]
async fn a_volume_connected_with_another_host_nqn_is_unknown() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme2", &nqn(), OTHER_HOST, "live");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "restore the former host_nqn");
}

#[tokio::test]
async fn a_volume_connected_under_another_prefix_is_unknown() {
    let fixture = Fixture::new();
    let other = format!("nqn.1999-01.com.example:{}", volume());
    add_controller(&fixture.machine, "nvme2", &other, HOST, "live");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "restore the former fabric.nqn_prefix");
    let other = "pvc-00000000-0000-4000-8000-000000000001";
    add_controller(&fixture.machine, "nvme3", &format!("nqn.1999-01.com.example:{other}"), HOST, "live");
    let unknown = fixture.fabric.connections().await.unwrap().unknown;
    assert!(unknown[&VolumeId::parse(other).unwrap()].contains("has the same volume ID"), "{unknown:?}");
}

#[tokio::test]
async fn an_unreadable_attribute_makes_the_state_unknown() {
    for attribute in ["transport", "hostnqn", "subsysnqn", "state"] {
        let fixture = Fixture::new();
        add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
        add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
        let file = format!("sys/class/nvme/nvme0/{attribute}");
        fixture.remove(&file);
        fixture.assert_unknown(fixture.fabric.find(&volume()).await, "is missing");
        fs::create_dir(fixture.machine.path(&file)).unwrap();
        fixture.assert_unknown(fixture.fabric.find(&volume()).await, attribute);
    }
    for (attribute, value) in [("dev", "259"), ("size", "many"), ("size", "-1")] {
        let fixture = Fixture::new();
        add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
        add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
        fixture.machine.write(&format!("sys/class/nvme/nvme0/nvme0n1/{attribute}"), value);
        fixture.assert_unknown(fixture.fabric.find(&volume()).await, "has the unexpected content");
    }
}

#[tokio::test]
async fn objects_that_are_being_added_or_removed_are_no_error() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
    add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
    // A device without a number is being added or removed.
    fixture.remove("sys/class/nvme/nvme0/nvme0n1/dev");
    assert_eq!(fixture.found().await, without_device("live"));
    // The NVMe controller was removed while the directory was listed.
    let directory = fixture.machine.path("sys/devices/virtual/nvme-fabrics/ctl/nvme0");
    fs::remove_dir_all(directory).unwrap();
    assert_eq!(fixture.found().await, Observed::Absent);
}

#[tokio::test]
async fn a_device_outside_its_subsystem_is_an_error() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme3", &nqn(), HOST, "live");
    add_subsystem(&fixture.machine, "nvme-subsys0", "nqn.2014-08.org.example:another");
    add_head(&fixture.machine, "nvme-subsys0", ("nvme3", "nvme0c3n1"), "nvme0n1", "259:5");
    fixture.assert_unknown(
        fixture.fabric.find(&volume()).await,
        "nvme0n1 is not in the directory of its subsystem",
    );
}

#[tokio::test]
async fn several_namespaces_make_the_state_unknown() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
    add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
    add_plain_device(&fixture.machine, "nvme0", "nvme0n2", "259:1");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "several namespaces");
    let connections = fixture.fabric.connections().await.unwrap();
    assert_eq!(connections.volumes[0].device, None);
    assert!(connections.volumes[0].state.contains("several namespaces"));
}

#[tokio::test]
async fn a_device_node_of_another_device_is_refused() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
    add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
    fixture.machine.node("nvme0n1", "block 259:9");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "is not the device 259:0");
    fixture.remove("dev/nvme0n1");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "dev/nvme0n1");
}

#[tokio::test]
async fn a_controller_without_a_subsystem_makes_every_volume_unknown() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme0", "(efault)", OTHER_HOST, "connecting");
    assert_eq!(fixture.found().await, Observed::Absent, "a connection with another host NQN is ignored");
    add_controller(&fixture.machine, "nvme1", "(efault)", HOST, "connecting");
    fixture.assert_unknown(fixture.fabric.find(&volume()).await, "nvme1");
    assert_eq!(fixture.fabric.connections().await.unwrap().unidentified, ["nvme1"]);
    // A connect of another volume in progress explains it.
    let mark = fixture.fabric.connecting.begin(VolumeId::parse("pvc-2").unwrap()).unwrap();
    assert_eq!(fixture.found().await, Observed::Absent);
    let connections = fixture.fabric.connections().await.unwrap();
    assert_eq!(connections.unidentified, Vec::<String>::new());
    assert_eq!(connections.volumes[0].volume.as_str(), "pvc-2");
    drop(mark);
}

#[tokio::test]
async fn devices_are_looked_up_by_number() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme0", &nqn(), HOST, "live");
    add_plain_device(&fixture.machine, "nvme0", "nvme0n1", "259:0");
    let exists = async |major, minor| fixture.fabric.exists(&DeviceId::Number { major, minor }).await;
    assert!(exists(259, 0).await.unwrap());
    assert!(!exists(259, 1).await.unwrap());
    assert!(exists(0, 39).await.unwrap(), "a tmpfs has no block device that could be missing");
    fs::remove_dir_all(fixture.machine.path("sys/dev")).unwrap();
    assert!(exists(259, 0).await.is_err());
}

#[test]
fn the_source_address_is_that_of_the_route_on_a_kernel_that_does_not_show_it() {
    let fixture = Fixture::new();
    let addresses = || Vec::from_iter(fixture.fabric.source_addresses(&NodeId::parse("a").unwrap()).unwrap());
    add_controller(&fixture.machine, "nvme1", &nqn(), HOST, "live");
    assert_eq!(addresses(), [""; 0], "no Linux server sees a connection to RouterOS");
    let prefix = types::Nqn::parse(PREFIX.trim_end_matches(':')).unwrap();
    let export =
        types::Nqn::of_attachment(&prefix, &types::VolumeId::parse("pvc-2").unwrap(), types::Generation(1));
    add_controller(&fixture.machine, "nvme0", export.unwrap().as_str(), HOST, "live");
    assert_eq!(addresses(), ["10.0.0.5"]);
    fixture.machine.write("sys/class/nvme/nvme0/address", "traddr=127.0.0.77,trsvcid=4420\n");
    assert_eq!(addresses(), ["127.0.0.1"]);
}
