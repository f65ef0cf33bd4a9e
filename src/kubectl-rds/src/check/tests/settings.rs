//! Values from files, flags and the installed objects.

use std::fs;

use anyhow::Result;
use serde_json::{Value, json};

use crate::check::settings::{Settings, given, installed};

fn read(files: &[&[u8]], set: &str, installed: &Value) -> Result<Settings> {
    let directory = tempfile::tempdir()?;
    let paths = Vec::from_iter((0..files.len()).map(|index| directory.path().join(format!("{index}.yaml"))));
    paths.iter().zip(files).try_for_each(|(path, content)| fs::write(path, content))?;
    Settings::new(installed, &given(&paths, &Vec::from_iter(set.split_whitespace().map(str::to_owned)))?)
}

#[test]
fn the_defaults_are_the_charts() {
    let found = read(&[b"# nothing\n"], "", &Value::Null).unwrap();
    assert_eq!(
        (found.appliances[0].ssh_port, found.appliances[0].nvme_port, found.election_min_ms, found.replicas),
        (22, 4420, 150, 3)
    );
    assert_eq!([found.kubelet_directory, found.ledger_directory], ["/var/lib/kubelet", "/var/lib/rds-csi"]);
    assert!(
        found.modprobe
            && found.appliances[0].storage_address.is_empty()
            && found.oldest_kubernetes >= (1, 32)
    );
}

#[test]
fn later_values_take_precedence_and_the_address_is_only_a_default() {
    let utf16 = Vec::from_iter(
        "\u{feff}appliance:\r\n  address: 192.0.2.2\r\n  sshPort: 1\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes),
    );
    let set = r"appliance.sshPort=2,raftData.nodes={a,b} topology.example\.com/zone=x";
    let found = read(&[b"\xEF\xBB\xBFrds: {storageIP: 192.0.2.3}", &utf16], set, &Value::Null).unwrap();
    assert_eq!(
        [&found.appliances[0].management_address, &found.appliances[0].storage_address],
        ["192.0.2.2", "192.0.2.3"]
    );
    assert_eq!((found.appliances[0].ssh_port, found.ledger_nodes.join(" ").as_str()), (2, "a b"));
    assert_eq!(found.node_selector["example.com/zone"], "x");
}

#[test]
fn a_wrong_value_is_named() {
    for (file, set, expected) in [
        ("appliance: [", "", "cannot read the values in"),
        ("ssh-ed25519 AAAA", "", "not a YAML table"),
        ("apliance: {address: a}", "", "no value apliance"),
        ("appliance: 7", "", "appliance is 7, but has to be a table"),
        ("appliance: {sshPort: 1}\nrds: {sshPort: 2}", "", "its alias rds.sshPort"),
        ("", "appliance.address=192.0.2.2:22", "appliance.address is \"192.0.2.2:22\""),
        ("", "appliance.nvmePort=many", "appliance.nvmePort"),
        ("", "appliances.fast.nvmePort=many", "appliances.fast.nvmePort"),
        ("", "appliances.fast.address=a:22", "appliances.fast.address"),
        ("appliances: {a b: {}}", "", "appliances.a b: use a name"),
        ("", "appliance.pair.servers={a}", "appliance.pair.servers is"),
        ("", "appliance.pair.servers={a,a}", "two different addresses"),
        ("", "appliances.fast.pair.servers={a:22,b}", "appliances.fast.pair.servers is"),
        ("", "raftData.nodes=a", "{a,b} after --set"),
        ("", "raftData.nodes[0]=a", "indexes are not supported"),
        ("", "node.kubeletDirectory=var", "an absolute path"),
        ("", "node.modprobe", "write KEY=VALUE"),
    ] {
        let error = format!("{:#}", read(&[file.as_bytes()], set, &Value::Null).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_values_are_found_in_what_the_chart_renders() {
    let manifests = include_str!("../../../../../deploy/manifests/rds-csi.yaml")
        .replace("/var/lib/kubelet", "/data/kubelet")
        .replace("election_min_ms = 150", "election_min_ms = 400")
        .replace("\n    port = 22\n", "\n    port = 2222\n")
        .replace("nvme_port = 4420", "nvme_port = 4421")
        .replace("kubevirt_namespace = \"kubevirt\"", "kubevirt_namespace = \"vms\"")
        .replace("ext4, xfs]", "ext4]");
    let objects: Vec<Value> = serde_saphyr::from_multiple(&manifests).unwrap();
    let find = |kind: &str, name: &str| {
        objects.iter().find(|one| one["kind"] == kind && one["metadata"]["name"] == name).unwrap()
    };
    let values = installed(
        find("StatefulSet", "rds-csi-controller"),
        find("DaemonSet", "rds-csi-node"),
        find("ConfigMap", "rds-csi-controller"),
    )
    .unwrap();
    let found = read(&[], "", &values).unwrap();
    assert_eq!(
        [&found.appliances[0].management_address, &found.appliances[0].storage_address],
        ["192.0.2.10", "192.0.2.20"]
    );
    assert_eq!(
        (found.appliances[0].ssh_port, found.appliances[0].nvme_port, found.election_min_ms),
        (2222, 4421, 400)
    );
    assert_eq!([found.kubelet_directory, found.kubevirt_namespace.unwrap()], ["/data/kubelet", "vms"]);
    assert!(found.modprobe && found.modules == ["nvme-tcp", "ext4"] && !found.ledger_class.is_empty());
    assert_eq!(
        read(&[], "appliance.address=192.0.2.9", &values).unwrap().appliances[0].storage_address,
        "192.0.2.9"
    );
}

#[test]
fn named_appliances_are_found_in_the_installed_settings_and_the_given_values() {
    let config = r#"
        [appliances.old]
        login = {address = "192.0.2.3", port = 2222}
        volumes = {nvme_address = "192.0.2.4", nvme_port = 4421}
        topology = {zone = "a"}
    "#;
    let values =
        installed(&Value::Null, &Value::Null, &json!({"data": {"controller.toml": config}})).unwrap();
    let found = read(&[], "appliances.new.address=192.0.2.5", &values).unwrap();
    let [new, old] = &found.appliances[..] else { panic!("{found:?}") };
    assert_eq!([&new.storage_address, &old.storage_address], ["192.0.2.5", "192.0.2.4"]);
    assert_eq!((new.is_linux, new.ssh_port, new.nvme_port), (true, 22, 4420));
    assert_eq!((old.is_linux, old.ssh_port, old.nvme_port), (false, 2222, 4421));
    assert!(new.topology.is_empty() && old.topology["zone"] == "a" && found.topology_keys == ["zone"]);
}

#[test]
fn a_pair_is_found_in_the_installed_settings_and_the_given_values() {
    let config = r#"
        appliance = {kind = "linux", address = "192.0.2.2", pair = {servers = ["192.0.2.3", "192.0.2.4"]}}
        appliances.single.login = {kind = "linux", address = "192.0.2.5"}
    "#;
    let values =
        installed(&Value::Null, &Value::Null, &json!({"data": {"controller.toml": config}})).unwrap();
    let file: &[u8] = b"appliances: {new: {address: 192.0.2.6, pair: {servers: [a, '2001:db8::1']}}}";
    let found = read(&[file], "", &values).unwrap();
    let servers = Vec::from_iter(found.appliances.iter().map(|one| one.pair_servers.join(" ")));
    assert_eq!(servers, ["192.0.2.3 192.0.2.4", "a 2001:db8::1", ""]);
}
