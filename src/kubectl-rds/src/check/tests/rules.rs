//! Each condition is broken once in the facts of a healthy cluster.

use std::collections::BTreeMap;

use proto::operator::v1::Pair;
use serde_json::json;

use crate::check::facts::{Facts, Installation, Known};
use crate::check::judge;
use crate::check::manifests::Manifests;
use crate::check::neighbours::Neighbours;
use crate::check::probe::{Answer, Probe};
use crate::check::report::Status::{self, Failed, Unknown, Warning};
use crate::check::report::{Format, Row};
use crate::check::settings::{Appliance, Settings};
use crate::json::typed;
use crate::objects::Node;
use crate::{DRIVER, pair};

const NODES: [&str; 3] = ["a", "b", "c"];
const ON_HOST: &str = "indexed nvme-tcp\nindexed ext4\nindexed xfs\nin-kernel ext4\nmachine-id of-b\nkubelet /var/lib/kubelet
init systemd
system-bus yes
dev-type devtmpfs
runtime-file /etc/containerd/config.toml\nownership true [plugins.io.containerd.cri.v1.runtime]\nport-storage 0\nend";
const IN_POD: &str = "sync-ms 0\nsync-ms 900\nsync-ms 10\nport-storage 143\nport-ssh 0\nend";
const REFUSED: &str = "port-storage 1 icmp=no Connection refused";

fn answers(text: &str) -> BTreeMap<String, Known<Answer>> {
    NODES.map(|node| (node.to_owned(), Answer::parse(&text.replace("of-b", &format!("of-{node}"))))).into()
}

fn server(name: &str, section: &str, address: &str) -> Appliance {
    Appliance {
        name: name.to_owned(),
        section: section.to_owned(),
        is_linux: true,
        management_address: address.to_owned(),
        storage_address: address.to_owned(),
        ..Settings::read(&Manifests::default()).unwrap().appliances.remove(0)
    }
}

fn before_installation() -> Facts {
    let node = |name| {
        typed!({"metadata": {"name": name, "labels": {"kubernetes.io/os": "linux"}},
               "spec": {"taints": [{"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}]},
               "status": {"conditions": [{"type": "Ready", "status": "True"}],
                          "nodeInfo": {"containerRuntimeVersion": "containerd://2.1.0", "kernelVersion": "6.8"}}})
    };
    let snapshots =
        ["s", "contents", "classes"].map(|end| format!("volumesnapshot{end}.snapshot.storage.k8s.io"));
    Facts {
        settings: Settings {
            appliances: vec![server("default", "appliance", "192.0.2.2")],
            ledger_nodes: NODES.map(str::to_owned).to_vec(),
            ledger_directory: "/var/lib/rds-csi".to_owned(),
            ..Settings::read(&Manifests::default()).unwrap()
        },
        namespace: "rds-csi".to_owned(),
        version: Ok("v1.36.3+k3s1".to_owned()),
        nodes: NODES.map(node).to_vec(),
        crds: Ok(["cdis.cdi.kubevirt.io".to_owned()].into_iter().chain(snapshots).collect()),
        kubevirt_namespaces: Ok(vec!["kubevirt".to_owned()]),
        cdi_versions: Ok(vec!["v1.66.1".to_owned()]),
        persistent_volumes: Ok(Vec::new()),
        ledger_provisioner: Ok(String::new()),
        vmis: Ok(Vec::new()),
        neighbours: Ok(Neighbours::default()),
        snapshots: Ok(Vec::new()),
        refusal: Ok(None),
        has_namespace: false,
        installation: None,
        on_hosts: answers(ON_HOST),
        in_pods: answers(IN_POD),
    }
}

fn install(facts: &mut Facts) -> &mut Installation {
    let object = |kind, component| {
        json!({"kind": kind, "metadata": {"name": component, "labels": {"app.kubernetes.io/component": component}},
               "spec": {"replicas": 1},
               "status": {"desiredNumberScheduled": 1, "conditions": [{"type": "Ready", "status": "True"}]}})
    };
    facts.installation.insert(Installation {
        objects: Manifests::read(vec![
            object("Pod", "node"),
            object("Pod", "controller"),
            object("StatefulSet", "controller"),
            object("DaemonSet", "node"),
        ]),
        status: Ok(typed!({"leader_id": 1, "findings": []})),
        appliances: vec!["default".to_owned()],
        orphans: Some(typed!({})),
        attached: Ok(["pvc-1".to_owned()].into()),
        webhook: Some(Ok(None)),
    })
}

/// The controller gets a port, which answers on node b with this status.
fn gateway(facts: &mut Facts, status: &str) {
    install(facts).objects.pods[1].spec =
        typed!({"containers": [{"ports": [{"name": "gateway", "containerPort": 9810}]}]});
    facts.on_hosts = answers(&format!("port-controller 0\n{ON_HOST}"));
    host(facts, "\nend", &format!("\nport-controller {status}\nend"));
}

fn volume_of_go_driver(facts: &mut Facts, fs_type: &str) {
    facts.settings.appliances[0].is_linux = false;
    let spec = json!({"storageClassName": "rds-nvme", "csi": {"driver": DRIVER, "fsType": fs_type}});
    facts.persistent_volumes = Ok(vec![typed!({"metadata": {"name": "pvc-old"}, "spec": spec})]);
}

fn label(node: &mut Node, key: &str, value: &str) {
    node.metadata.labels.insert(key.to_owned(), value.to_owned());
}

/// Changes the answer on node b.
fn host(facts: &mut Facts, from: &str, to: &str) {
    assert!(ON_HOST.contains(from));
    facts.on_hosts.insert("b".to_owned(), Answer::parse(&ON_HOST.replace(from, to)));
}

fn pod(facts: &mut Facts, from: &str, to: &str) {
    assert!(IN_POD.contains(from));
    facts.in_pods.insert("b".to_owned(), Answer::parse(&IN_POD.replace(from, to)));
}

fn without_ownership(facts: &mut Facts, runtime: &str, kubelet: &str) {
    host(facts, "ownership true", "ownership false");
    facts.nodes[1].status.node_info = typed!({"containerRuntimeVersion": runtime, "kubeletVersion": kubelet});
}

fn ledgers_in_class(facts: &mut Facts, nodes: &[&str]) {
    facts.settings.ledger_nodes.clear();
    facts.settings.ledger_class = "local".to_owned();
    let volume = |node| {
        typed!({"spec": {"storageClassName": "local", "local": {"path": "/ssd"},
               "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"values": [node]}]}]}}}})
    };
    facts.persistent_volumes = Ok(nodes.iter().map(volume).collect());
}

/// A volume of this driver.
fn claim(facts: &mut Facts, namespace: &str, name: &str) {
    let spec = json!({"csi": {"driver": DRIVER}, "claimRef": {"namespace": namespace, "name": name}});
    facts.persistent_volumes = Ok(vec![typed!({"spec": spec})]);
}

/// The default appliance becomes a pair, whose ports answer on node b as `from` and `to` say.
fn pair_with(facts: &mut Facts, from: &str, to: &str) {
    facts.settings.appliances[0].pair_servers = ["192.0.2.3", "192.0.2.4"].map(str::to_owned).to_vec();
    let text = format!("port-ssh-0 0\nport-ssh-1 0\nport-other-0 143\nport-other-1 143\n{IN_POD}");
    assert!(text.contains(from));
    facts.in_pods = answers(&text);
    facts.in_pods.insert("b".to_owned(), Answer::parse(&text.replace(from, to)));
}

fn make_pair(facts: &mut Facts) {
    pair_with(facts, "end", "end");
}

fn install_pair(facts: &mut Facts, state: &Pair) {
    make_pair(facts);
    let finding = json!({"severity": "warning", "subject": "pair", "message": state.problem});
    let findings = Vec::from_iter((!state.problem.is_empty()).then_some(finding));
    install(facts).status = Ok(
        typed!({"leader_id": 1, "findings": findings, "appliances": [{"name": "default", "pair": state}]}),
    );
}

/// Node b is a VM of its own cluster, with a disk of the default appliance.
fn node_as_vm(facts: &mut Facts) {
    claim(facts, "vms", "root");
    facts.nodes[1].status.node_info.system_uuid = "0A-1B".to_owned();
    facts.vmis = Ok(vec![
        typed!({"metadata": {"namespace": "vms"}, "spec": {"domain": {"firmware": {"uuid": "0a-1b"}}},
        "status": {"volumeStatus": [{"persistentVolumeClaimInfo": {"claimName": "root"}}]}}),
    ]);
}

type Change = fn(&mut Facts);

/// The rows that are not ok.
fn named(change: Change) -> Vec<Row> {
    let mut facts = before_installation();
    change(&mut facts);
    judge::all(&facts).rows.into_iter().filter(|row| row.verdict.status != Status::Ok).collect()
}

#[test]
fn nothing_is_named_on_a_healthy_cluster() {
    let healthy: &[Change] = &[
        |_| {},
        |f| _ = install(f),
        |f| host(f, "port-storage 0", REFUSED),
        |f| pod(f, "port-storage 143", REFUSED),
        |f| host(f, "\nend", "\nudev-activates LVM\nend"),
        |f| {
            install(f);
            host(f, "\nend", "\nudev-activates LVM\nudev-rule /run\nend");
        },
        |f| ledgers_in_class(f, &NODES),
        |f| f.nodes.push(typed!({"metadata": {"name": "w", "labels": {"kubernetes.io/os": "windows"}}})),
        |f| f.kubevirt_namespaces = Ok(Vec::new()),
        |f| {
            (f.crds, f.settings.appliances[0].is_linux) = (Ok(Vec::new()), false);
            host(f, "ownership true", "ownership false");
        },
        |f| {
            install(f);
            pod(f, "port-ssh 0", "port-ssh 143");
        },
        |f| host(f, "\nend", "\nnvme-authentication yes\nend"),
        |f| pod(f, "\nend", "\ndisk-medium ext4\nend"),
        |f| host(f, "indexed xfs", "in-kernel xfs"),
        |f| {
            f.settings.nested_pid_namespace = true;
            host(f, "\nend", "\npid-namespace nested\nend");
        },
        |f| gateway(f, "0"),
        |f| volume_of_go_driver(f, "ext4"),
        make_pair,
        node_as_vm,
        |f| claim(f, "vms", "raft-of-a-user"),
        |f| {
            install_pair(f, &pair::examples::mirrored());
            pair_with(f, "ssh-1 0", "ssh-1 143");
        },
    ];
    for (index, change) in healthy.iter().enumerate() {
        let rows = named(*change);
        assert!(rows.is_empty(), "{index}: {rows:#?}");
    }
    let report = judge::all(&before_installation());
    assert!(!report.has_failed() && report.render(Format::Table).ends_with("Nothing is missing.\n"));
}

/// The change, the check, its status, and words of its message and remedy.
#[rustfmt::skip]
const BROKEN: &[(Change, &str, Status, &str, &str)] = &[
    (|f| f.version = Ok("v1.31.9".to_owned()), "kubernetes", Failed, "too old", "Upgrade"),
    (|f| f.refusal = Ok(Some("baseline".to_owned())), "pod-security", Failed, "baseline", "create namespace rds-csi; kubectl label"),
    (|f| f.refusal = Err("Forbidden".into()), "pod-security", Unknown, "Forbidden", "administrator"),
    (|f| f.settings.requires_detach_proof = false, "detach-proof", Warning, "second writer", "requireDetachProof"),
    (|f| f.neighbours.as_mut().unwrap().profiles = typed!([{"status": {"provisioner": DRIVER}}]), "storage-profiles", Warning, "no access modes", "`classes`"),
    (|f| f.neighbours = Err("Forbidden".into()), "velero", Unknown, "Forbidden", "administrator"),
    (|f| f.settings.replicas = 5, "controller-nodes", Failed, "5 controllers", "Add"),
    (|f| f.nodes[1].spec.taints[0].key = "other".to_owned(), "controller-nodes", Failed, "allowed: 2", "tolerations"),
    (|f| (f.settings.replicas, f.settings.ledger_host_path) = (1, "/var/lib/rds-csi".to_owned()), "controller-nodes", Warning, "has no ledger", "exactly 1"),
    (|f| f.settings.ledger_nodes[2] = "typo".to_owned(), "controller-nodes", Failed, "no node typo", "kubectl get nodes"),
    (|f| ledgers_in_class(f, &["a", "b", "gone"]), "controller-nodes", Failed, "no node gone", "PersistentVolumes"),
    (|f| f.settings.node_selector.extend([("zone".to_owned(), "x".to_owned())]), "plugin-nodes", Failed, "no node", "topology"),
    (|f| _ = f.crds.as_mut().unwrap().pop(), "snapshot-crds", Warning, "volumesnapshotclasses", "Install"),
    (|f| (f.crds, f.settings.snapshots) = (Ok(Vec::new()), Some(true)), "snapshot-crds", Failed, "volumesnapshots", "Install"),
    (|f| f.kubevirt_namespaces = Ok(vec!["cnv".to_owned()]), "kubevirt-namespace", Failed, "runs in cnv", "kubevirtNamespace: cnv"),
    (|f| f.cdi_versions = Ok(vec!["v1.65.0".to_owned()]), "cdi-version", Failed, "v1.65.0 cannot import", "1.66.1"),
    (|f| f.cdi_versions = Ok(vec!["v1.66.0".to_owned()]), "cdi-version", Failed, "v1.66.0 cannot import", "1.66.1"),
    (|f| { install(f); f.cdi_versions = Ok(vec!["v1.65.0".to_owned()]); }, "cdi-version", Warning, "cannot import", "1.66.1"),
    (|f| host(f, "\nend", "\nnvme-authentication no\nend"), "authentication", Warning, "attaches no volume", "require_authentication"),
    (|f| pod(f, "\nend", "\ndisk-medium tmpfs\nend"), "ledger-medium", Warning, "in memory", "raftData.directory"),
    (|f| pod(f, "\nend", "\ndisk-medium nvme-tcp\nend"), "ledger-medium", Warning, "on NVMe/TCP", "raftData.directory"),
    (|f| host(f, "indexed nvme-tcp\n", ""), "modules", Failed, "6.8 has no nvme-tcp", "linux-modules-extra"),
    (|f| host(f, "indexed xfs\n", ""), "modules", Failed, "has no xfs", "node.modules"),
    (|f| host(f, "indexed xfs", "module-index none"), "modules", Unknown, "no known directory", "own modprobe"),
    (|f| host(f, "\nend", "\nmodules-disabled yes\nend"), "modules", Failed, "no container", "boot"),
    (|f| host(f, "\nend", "\npid-namespace nested\nend"), "pid-namespace", Failed, "releases none", "nestedPidNamespace: true"),
    (|f| host(f, "\nend", "\nread-only /sys\nend"), "host-mounts", Failed, "/sys is read-only", "remount"),
    (|f| host(f, "\nend", "\nread-only /run/udev/rules.d\nend"), "host-mounts", Failed, "read-only", "udevRule: false"),
    (|f| host(f, "devtmpfs", "tmpfs"), "host-mounts", Failed, "/dev is a tmpfs", "devtmpfs"),
    (|f| host(f, "system-bus yes\n", ""), "shutdown", Warning, "hangs", "D-Bus"),
    (|f| host(f, "init systemd", "init machined"), "shutdown", Unknown, "not systemd", "shutdownGracePeriod"),
    (|f| gateway(f, "143"), "gateway-from-nodes", Failed, "port 9810 of controller", "gatewayFrom"),
    (|f| install(f).webhook = Some(Ok(Some("i/o timeout".to_owned()))), "webhook-from-api", Failed, "timeout", "webhookFrom"),
    (|f| volume_of_go_driver(f, "ext3"), "existing-volumes", Failed, "pvc-old", "Copy"),
    (|f| { volume_of_go_driver(f, ""); f.settings.classes = Some([].into()) }, "existing-volumes", Warning, "rds-nvme", "Add"),
    (|f| { volume_of_go_driver(f, ""); f.snapshots = Ok(vec!["old".to_owned()]) }, "existing-volumes", Failed, "old", "delete"),
    (|f| f.settings.modprobe = false, "modules", Failed, "not loaded", "modules-load.d"),
    (|f| f.nodes[1].status.node_info.os_image = "Talos (v1.9)".to_owned(), "modules", Failed, "no container", "Talos"),
    (|f| host(f, "machine-id of-b\n", ""), "machine-id", Failed, "missing", "systemd-machine-id-setup"),
    (|f| { install(f); host(f, "\nend", "\nudev-activates md\nudev-activates LVM\nend"); }, "guest-disks", Warning, "LVM or md", "log"),
    (|f| { f.settings.udev_rule = false; host(f, "\nend", "\nudev-activates md\nend"); }, "guest-disks", Warning, "md", "udevRule"),
    (|f| host(f, "of-b", "of-a"), "machine-id", Warning, "the same", "systemd-machine-id-setup"),
    (|f| host(f, "\nkubelet ", "\nkubelet /k0s\nkubelet "), "kubelet-directory", Failed, "uses /k0s", "kubeletDirectory: /k0s"),
    (|f| host(f, "kubelet /var/lib/kubelet\n", ""), "kubelet-directory", Failed, "does not use", "--root-dir"),
    (|f| host(f, "v1.runtime]", "v1.images]"), "device-ownership", Failed, "is off", "cri.v1.runtime"),
    (|f| host(f, "\nport", "\nownership false [plugins.cri]\nport"), "device-ownership", Failed, "is off", "restart containerd"),
    (|f| without_ownership(f, "containerd://1.7.2", ""), "device-ownership", Failed, "is off", "grpc.v1.cri"),
    (|f| without_ownership(f, "cri-o://1.33", ""), "device-ownership", Failed, "is off", "crio.conf.d"),
    (|f| without_ownership(f, "containerd://2.0.5-k3s1", "v1.33.1+k3s1"), "device-ownership", Failed, "is off", "rancher/k3s"),
    (|f| without_ownership(f, "containerd://2.0.5-k3s1", "v1.33.1+rke2r1"), "device-ownership", Failed, "is off", "rancher/rke2"),
    (|f| without_ownership(f, "containerd://1.7.2", "v1.33.1+k0s"), "device-ownership", Failed, "is off", "k0s/containerd.d"),
    (|f| { without_ownership(f, "containerd://1.7.2", ""); label(&mut f.nodes[1], "microk8s.io/cluster", "true") },
        "device-ownership", Failed, "is off", "containerd-template.toml"),
    (|f| without_ownership(f, "docker://28", ""), "device-ownership", Unknown, "docker", "Check"),
    (|f| host(f, "runtime-file", "other"), "device-ownership", Unknown, "has no /etc/containerd", "restart"),
    (|f| host(f, "storage 0", "storage 143"), "storage-from-nodes", Failed, "drops", "Open this TCP port"),
    (|f| host(f, "storage 0", "storage 1 icmp=yes Connection refused"), "storage-from-nodes", Failed, "rejects", "Open"),
    (|f| host(f, "storage 0", "storage 1 icmp=yes No route to host"), "storage-from-nodes", Failed, "rejects", "Open"),
    (|f| host(f, "storage 0", "storage 1 icmp=no bad address"), "storage-from-nodes", Failed, "resolve", "DNS"),
    (|f| { install(f); host(f, "port-storage 0", REFUSED) }, "storage-from-nodes", Failed, "are attached", "storage-server check"),
    (|f| pod(f, "storage 143", "storage 0"), "storage-from-pods", Warning, "pods reach", "Block"),
    (|f| { host(f, "port-storage 0", REFUSED); pod(f, "port-storage 143", REFUSED) }, "storage-from-pods", Warning, "pods reach", "Block"),
    (|f| { f.settings.appliances[0].management_address = "other".to_owned(); pod(f, "end", "port-other 0\nend") },
        "storage-from-pods", Warning, "4420 of other", "Block"),
    (|f| pod(f, "ssh 0", "ssh 143"), "ssh-from-pods", Failed, "cannot reach port 22", "network policies"),
    (|f| pod(f, "ssh 0", "ssh 1 icmp=no Connection refused"), "ssh-from-pods", Failed, "nothing listens", "sshPort"),
    (|f| f.settings.appliances[0].management_address.clear(), "ssh-from-pods", Unknown, "not known", "appliance.address"),
    (|f| f.ledger_provisioner = Ok(DRIVER.to_owned()), "controller-storage", Failed, "is one of this driver", "raftData.nodes"),
    (|f| claim(f, "rds-csi", "raft-rds-csi-controller-1"), "controller-storage", Failed, "controller-1", "raftData.nodes"),
    (|f| { make_pair(f); node_as_vm(f) }, "controller-storage", Failed, "vms/root is on a pair", "off that node"),
    (|f| { make_pair(f); f.vmis = Err("Forbidden".into()) }, "controller-storage", Unknown, "Forbidden", "administrator"),
    (|f| pair_with(f, "ssh-1 0", "ssh-1 143"), "ssh-from-pods", Failed, "port 22 of 192.0.2.4", "appliance.pair.servers"),
    (|f| pair_with(f, "other-0 143", "other-0 0"), "storage-from-pods", Warning, "4420 of 192.0.2.3", "Block"),
    (|f| { make_pair(f); f.settings.appliances[0].is_linux = false }, "pair", Failed, "only Linux", "appliance.kind"),
    (|f| { make_pair(f); f.settings.appliances[0].pair_servers[0] = "192.0.2.2".to_owned() }, "pair", Failed, "stays", "floating"),
    (|f| install_pair(f, &pair::examples::resynchronizing()), "pair", Warning, "only one current copy", "kubectl rds pair"),
    (|f| pod(f, "ms 10", "ms 150"), "ledger-disk", Failed, "150 ms", "electionMinMs"),
    (|f| pod(f, "sync-ms 0", "disk-error mktemp: Read-only file system"), "ledger-disk", Failed, "Read-only", "raftData.directory"),
    (|f| f.settings.ledger_nodes.clear(), "ledger-disk", Unknown, "not known", "raftData.nodes"),
    (|f| ledgers_in_class(f, &[]), "ledger-disk", Unknown, "class local", "after the installation"),
    (|f| install(f).objects.pods[0].status = typed!({}), "driver-pods", Failed, "0 of 1 node plugins", "describe pod node"),
    (|f| _ = install(f).objects.pods.remove(1), "driver-pods", Failed, "0 of 1 controllers", "get events"),
    (|f| install(f).status = Ok(typed!({"trouble": "no quorum"})), "driver-status", Failed, "no quorum", "majority"),
    (|f| install(f).status = Ok(typed!({"leader_id": 1, "findings": [{"severity": "error", "message": "lost"}]})),
        "driver-status", Failed, "lost", "kubectl rds status"),
    (|f| install(f).orphans = None, "driver-status", Failed, "cannot list", "kubectl rds orphans"),
    (|f| install(f).status = Err("Forbidden".into()), "driver-status", Unknown, "Forbidden", "administrator"),
];

#[test]
fn the_values_to_add_are_a_file_for_helm() {
    let mut facts = before_installation();
    assert!(!judge::all(&facts).render(Format::Json).contains("\"values\""));
    host(&mut facts, "\nkubelet ", "\npid-namespace nested\nkubelet /k0s\nkubelet ");
    facts.kubevirt_namespaces = Ok(vec!["cnv".to_owned()]);
    let printed = judge::all(&facts).render(Format::Table);
    let file = printed.split("\n\n").nth(2).unwrap();
    let expected = json!({"hotplug": {"kubevirtNamespace": "cnv"}, "node": {"kubeletDirectory": "/k0s", "nestedPidNamespace": true}});
    assert_eq!(serde_saphyr::from_str::<serde_json::Value>(file).unwrap(), expected, "{printed}");
}

#[test]
fn each_broken_condition_is_named_with_its_remedy() {
    for (index, (change, check, status, message, remedy)) in BROKEN.iter().enumerate() {
        let mut rows = named(*change);
        // What depends on the broken condition may be unknown.
        rows.retain(|row| row.check == *check || row.verdict.status != Unknown);
        let is_expected = |Row { check: name, verdict, .. }: &Row| {
            name == check
                && verdict.status == *status
                && verdict.message.contains(message)
                && verdict.remedy.contains(remedy)
        };
        assert!(matches!(&rows[..], [row] if is_expected(row)), "{index}: {check}, {message}: {rows:#?}");
    }
}

#[test]
fn nothing_is_ok_on_a_node_that_was_not_examined() {
    let changes: [Change; 2] = [|f| _ = f.on_hosts.remove("b"), |f| host(f, "\nend", "")];
    for change in changes {
        let mut facts = before_installation();
        change(&mut facts);
        let report = judge::all(&facts);
        let of_node = Vec::from_iter(report.rows.iter().filter(|row| row.nodes.contains(&"b".to_owned())));
        assert!(
            of_node.len() == 12 && of_node.iter().all(|row| row.verdict.status == Unknown),
            "{of_node:#?}"
        );
        assert!(report.render(Format::Table).ends_with("could not be checked: 12.\n"));
    }
}

/// Installed, with the appliance `fast` in the zone of node b. Nothing is attached there.
fn add_fast(facts: &mut Facts) {
    let mut fast = server("fast", "appliances.fast", "192.0.2.3");
    fast.topology.insert("zone".to_owned(), "b".to_owned());
    facts.settings.appliances.push(fast);
    facts.settings.node_affinity =
        typed!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]});
    for (node, zone) in facts.nodes.iter_mut().zip(NODES) {
        label(node, "zone", zone);
    }
    facts.persistent_volumes = Ok(vec![typed!({"metadata": {"name": "pvc-1"}})]);
    host(facts, "\nend", "\nport-storage.fast 1 icmp=no Connection refused\nend");
    facts.in_pods = answers(&format!("port-storage.fast 143\nport-ssh.fast 0\n{IN_POD}"));
    install(facts).appliances.push("fast".to_owned());
}

/// The change, the check that fails for `fast` alone, and words of its message or remedy.
#[rustfmt::skip]
const BROKEN_ON_FAST: &[(Change, &str, &str)] = &[
    (|f| label(&mut f.nodes[1], "zone", "a"), "plugin-nodes", "no node"),
    (|f| f.persistent_volumes.as_mut().unwrap()[0].spec = typed!({"csi": {"volumeAttributes": {"pool": "fast"}}}),
        "storage-from-nodes", "appliances.fast.nvmePort"),
    (|f| pod(f, "end", "port-storage.fast 143\nport-ssh.fast 1 icmp=no Connection refused\nend"),
        "ssh-from-pods", "22 of 192.0.2.3"),
    (|f| f.installation.as_mut().unwrap().orphans = Some(typed!({"problems": {"fast": "timeout"}})),
        "driver-status", "volumes: timeout"),
    (|f| f.installation.as_mut().unwrap().status = Ok(typed!({"leader_id": 1, "findings": [{"appliance": "fast", "message": "lost"}]})),
        "driver-status", "lost"),
];

#[test]
fn a_broken_appliance_is_named_and_does_not_hide_the_others() {
    let rows = named(add_fast);
    assert!(rows.is_empty(), "{rows:#?}");
    for (change, check, words) in BROKEN_ON_FAST {
        let mut facts = before_installation();
        add_fast(&mut facts);
        change(&mut facts);
        let report = judge::all(&facts);
        let broken = Vec::from_iter(report.rows.iter().filter(|row| row.verdict.status != Status::Ok));
        let found = Vec::from_iter(broken.iter().map(|row| (row.check, row.appliance.as_deref())));
        assert_eq!(found, [(*check, Some("fast"))], "{broken:#?}");
        let text = report.render(Format::Table);
        assert!(text.contains(*words) && text.contains("pool default: a leader that reaches"), "{text}");
        assert!(report.render(Format::Json).contains(r#""appliance": "fast""#));
    }
}

#[test]
fn the_default_appliance_alone_is_not_named() {
    let mut facts = before_installation();
    install(&mut facts);
    let report = judge::all(&facts);
    assert!(!report.render(Format::Table).contains("pool default"));
    assert!(!report.render(Format::Json).contains(r#""appliance":"#));
}

#[test]
fn each_side_of_a_pair_is_shown_and_a_pool_that_is_not_served_fails() {
    let mut facts = before_installation();
    install_pair(&mut facts, &pair::examples::without_primary());
    let report = judge::all(&facts);
    let rows = report.rows.iter().filter(|row| row.check == "pair");
    assert_eq!(
        Vec::from_iter(rows.map(|row| (row.verdict.status, row.verdict.message.as_str()))),
        [
            (Warning, "192.0.2.3: role primary, copy unknown, does not answer: timed out"),
            (Status::Ok, "192.0.2.4: role standby, copy current, link connected"),
            (Failed, "no server is known to serve the pool: I/O waits; take over"),
        ]
    );
}

#[test]
fn both_servers_of_a_pair_are_probed() {
    let mut facts = before_installation();
    make_pair(&mut facts);
    let probe = Probe::in_pod(&facts.nodes[0], &facts.settings.appliances, None);
    let ports = "ssh 192.0.2.2 22\nstorage 192.0.2.2 4420\nssh-0 192.0.2.3 22\nother-0 192.0.2.3 4420\n\
        ssh-1 192.0.2.4 22\nother-1 192.0.2.4 4420\n";
    assert!(probe.variables.contains(&("PORTS", ports.to_owned())), "{probe:?}");
}
