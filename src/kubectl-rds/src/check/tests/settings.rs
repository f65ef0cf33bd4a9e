//! Settings from the installed objects, and from what Helm renders with files and flags.

use std::fs;
use std::path::Path;

use anyhow::Result;
use serde_json::json;

use crate::check::helm::{Given, Refusal, reasons_in};
use crate::check::manifests::Manifests;
use crate::check::settings::Settings;

const HELM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools/helm");

/// Without the classes, which installed settings lack.
fn read(files: &[&[u8]], set: &str, installed: Option<&Settings>) -> Result<Settings> {
    Ok(Settings { classes: None, ..read_all(files, set, installed)? })
}

fn read_all(files: &[&[u8]], set: &str, installed: Option<&Settings>) -> Result<Settings> {
    let directory = tempfile::tempdir()?;
    let paths = Vec::from_iter((0..files.len()).map(|index| directory.path().join(format!("{index}.yaml"))));
    paths.iter().zip(files).try_for_each(|(path, content)| fs::write(path, content))?;
    let set = Vec::from_iter(set.split_whitespace().map(str::to_owned));
    Given::new(Path::new(HELM), &paths, &set)?.apply_to(installed)
}

fn installed_with(config: &str) -> Settings {
    let config =
        format!("timing = {{ heartbeat_ms = 50, election_min_ms = 150, election_max_ms = 300 }}\n{config}");
    Settings::read(&Manifests::read(vec![json!({"kind": "ConfigMap", "data": {"controller.toml": config}})]))
        .unwrap()
}

#[test]
fn the_defaults_are_the_charts() {
    let found = Settings::read(&Manifests::default()).unwrap();
    let [one] = &found.appliances[..] else { panic!("{found:?}") };
    assert_eq!((one.ssh_port, one.nvme_port, found.election_min_ms, found.replicas), (22, 4420, 150, 3));
    assert_eq!([&one.management_address, &one.storage_address, &found.ledger_class], ["", "", ""]);
    assert!(
        found.modprobe && found.kubelet_directory == "/var/lib/kubelet" && found.oldest_kubernetes >= (1, 32)
    );
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn helm_renders_the_same_defaults() {
    assert_eq!(read(&[b"# nothing\n"], "", None).unwrap(), Settings::read(&Manifests::default()).unwrap());
    assert_eq!(read(&[], "raftData.nodes={a,b,c}", None).unwrap().ledger_directory, "/var/lib/rds-csi");
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn later_values_take_precedence_and_the_address_is_only_a_default() {
    let utf16 = Vec::from_iter(
        "\u{feff}appliance:\r\n  address: 192.0.2.2\r\n  sshPort: 1\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes),
    );
    let set = r"appliance.sshPort=2,raftData.nodes={a,b,c} topology.example\.com/zone=x";
    let found = read(&[b"\xEF\xBB\xBFrds: {storageIP: 192.0.2.3}", &utf16], set, None).unwrap();
    assert_eq!(
        [&found.appliances[0].management_address, &found.appliances[0].storage_address],
        ["192.0.2.2", "192.0.2.3"]
    );
    assert_eq!((found.appliances[0].ssh_port, found.ledger_nodes.join(" ").as_str()), (2, "a b c"));
    assert_eq!(found.node_selector["example.com/zone"], "x");
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn incomplete_values_are_checked_as_far_as_they_go() {
    let set = "appliances.a.nvmePort=1,appliances.b.storageIP=192.0.2.2,appliances.c.address=192.0.2.3 \
        node.enabled=false,node.modprobe=false,node.modules={ext4},snapshots.changedBlocks=true";
    let found = read(&[], set, None).unwrap();
    let addresses =
        found.appliances.iter().map(|one| [&one.name, &one.management_address, &one.storage_address]);
    assert_eq!(
        Vec::from_iter(addresses),
        [["a", "", ""], ["b", "", "192.0.2.2"], ["c", "192.0.2.3", "192.0.2.3"]]
    );
    assert!(!found.modprobe && found.modules == ["ext4"] && found.snapshots.is_none(), "{found:?}");
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn a_wrong_value_is_named() {
    let pair = |servers: &str| format!("appliance.kind=linux,appliance.pair.servers={servers}");
    for (file, set, expected) in [
        ("appliance: [", "", "/0.yaml: "),
        ("ssh-ed25519 AAAA", "", "/0.yaml: "),
        ("apliance: {address: a}", "", "'apliance' not allowed"),
        ("appliance: 7", "", "appliance: got number, want object"),
        ("appliance: {sshPort: 1}\nrds: {sshPort: 2}", "", "its alias rds.sshPort"),
        ("", "appliance.address=192.0.2.2:22", "appliance.address: 192.0.2.2:22 has a port"),
        ("", "appliance.nvmePort=many", "appliance.nvmePort: "),
        ("", "appliances.fast.nvmePort=many", "appliances.fast.nvmePort: "),
        ("", "appliances.fast.address=a:22", "appliances.fast.address: "),
        ("appliances: {a b: {}}", "", "appliances.a b: use a name"),
        ("", &pair("{a}"), "appliance.pair.servers: 1 given"),
        ("", &pair("{a,a}"), "appliance.pair.servers: a is listed twice"),
        ("", "appliances.fast.pair.servers={a:22,b}", "appliances.fast.pair.servers: a:22"),
        ("", "raftData.nodes=a", "raftData.nodes: got string, want array"),
        ("", "raftData.nodes[0]=a", "raftData.nodes: 1 given"),
        ("", "node.kubeletDirectory=var", "node.kubeletDirectory: 'var'"),
        ("", "node.modprobe", "\"modprobe\" has no value"),
    ] {
        let Refusal(reasons) = read(&[file.as_bytes()], set, None).unwrap_err().downcast().unwrap();
        assert!(reasons.contains(expected), "{reasons}");
    }
}

#[test]
fn helms_errors_are_reduced_to_their_reasons() {
    let schema =
        "Error: values don't meet the specifications of the schema(s) in the following chart(s):\nrds-csi:";
    for (printed, reasons) in [
        (format!("{schema}\n- at '/a/b': got string\n- at '': no 'c'\n"), Some("a.b: got string; no 'c'")),
        (format!("WARNING: x\n{schema}\n- a.b: Invalid type\n"), Some("a.b: Invalid type")),
        ("Error: execution error at (a.yaml:2:4): a.b: odd\n\nUse --debug flag".to_owned(), Some("a.b: odd")),
        ("Killed".to_owned(), None),
    ] {
        assert_eq!(reasons_in(&printed).as_deref(), reasons);
    }
}

fn installed_from_manifests() -> Settings {
    let manifests = include_str!("../../../../../deploy/manifests/rds-csi.yaml")
        .replace("/var/lib/kubelet", "/data/kubelet")
        .replace("election_min_ms = 150", "election_min_ms = 400")
        .replace("\n    port = 22\n", "\n    port = 2222\n")
        .replace("nvme_port = 4420", "nvme_port = 4421")
        .replace("kubevirt_namespace = \"kubevirt\"", "kubevirt_namespace = \"vms\"")
        .replace("election_max_ms = 300", "election_max_ms = 800")
        .replace("ext4,xfs", "ext4");
    Settings::read(&Manifests::read(serde_saphyr::from_multiple(&manifests).unwrap())).unwrap()
}

#[test]
fn the_values_are_found_in_what_the_chart_renders() {
    let found = installed_from_manifests();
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
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn given_values_replace_installed_ones_also_under_another_name() {
    let installed = installed_from_manifests();
    assert_eq!(read(&[b""], "", Some(&installed)).unwrap(), installed);
    let found =
        read(&[], "appliance.address=192.0.2.9,rds.sshPort=1,raftData.nodes={a,b,c}", Some(&installed))
            .unwrap();
    let one = &found.appliances[0];
    assert_eq!((one.storage_address.as_str(), one.ssh_port, one.nvme_port), ("192.0.2.9", 1, 4421));
    assert_eq!(found.ledger_nodes, ["a", "b", "c"]);
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn an_upgrade_without_changes_keeps_the_settings() {
    let file = b"appliance: {kind: linux, address: 192.0.2.2, labels: {tier: slow}}
appliances: {large: {address: 192.0.2.2, sshUser: rds-csi-large, nvmePort: 4421, topology: {rack: b}}}
topology: {zone: a}
controller: {replicas: 1, nodeSelector: {disk: ssd}, tolerations: []}
raftData: {hostPath: /ledger}
node: {modprobe: false, nodeSelector: {storage: 'yes'}}
hotplug: {enabled: false}
snapshots: {enabled: true}";
    let installed = read(&[file], "", None).unwrap();
    let class = b"storageClasses: [{name: slow, parameters: {poolSelector: tier=slow}}]";
    assert_eq!(read(&[class], "", Some(&installed)).unwrap(), installed);
    assert_eq!(read_all(&[class], "", Some(&installed)).unwrap().classes, Some(["slow".to_owned()].into()));
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn named_appliances_are_found_in_the_installed_settings_and_the_given_values() {
    let installed = installed_with(
        r#"[appliances.old]
        login = {address = "192.0.2.3", port = 2222, user = "a"}
        volumes = {nvme_address = "192.0.2.4", nvme_port = 4421}
        topology = {zone = "a"}"#,
    );
    let found =
        read(&[b"appliances: {new: {address: 192.0.2.5, topology: {}}}"], "", Some(&installed)).unwrap();
    let [new, old] = &found.appliances[..] else { panic!("{found:?}") };
    assert_eq!([&new.storage_address, &old.storage_address], ["192.0.2.5", "192.0.2.4"]);
    assert_eq!((new.is_linux, new.ssh_port, new.nvme_port), (true, 22, 4420));
    assert_eq!((old.is_linux, old.ssh_port, old.nvme_port), (false, 2222, 4421));
    assert!(new.topology.is_empty() && old.topology["zone"] == "a");
    let values = b"pools: {old: {address: 192.0.2.6, nvmePort: 4422, secretName: keys}}";
    let changed = &read(&[values], "", Some(&installed)).unwrap().appliances[0];
    assert_eq!((&*changed.storage_address, changed.ssh_port, changed.nvme_port), ("192.0.2.6", 2222, 4422));
    assert_eq!(found.node_affinity.node_selector_terms[0].match_expressions[0].key, "zone");
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn a_pair_is_found_in_the_installed_settings_and_the_given_values() {
    let installed = installed_with(
        r#"appliance = {kind = "linux", address = "192.0.2.2", port = 22, user = "a", pair.servers = ["192.0.2.3", "192.0.2.4"]}
        volumes = {nvme_address = "192.0.2.2", nvme_port = 4420}
        appliances.single.login = {kind = "linux", address = "192.0.2.5", port = 22, user = "a"}
        appliances.single.volumes = {nvme_address = "192.0.2.5", nvme_port = 4420}"#,
    );
    let file: &[u8] = b"appliances: {new: {address: 192.0.2.6, pair: {servers: [a, '2001:db8::1']}}}";
    let found = read(&[file], "", Some(&installed)).unwrap();
    let servers = Vec::from_iter(found.appliances.iter().map(|one| one.pair_servers.join(" ")));
    assert_eq!(servers, ["192.0.2.3 192.0.2.4", "a 2001:db8::1", ""]);
}
