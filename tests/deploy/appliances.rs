//! Several appliances, and the classes that select them.

use serde_json::{Value, json};

use crate::api_server::template_in;
use crate::chart::{expect_refusal, objects_of, render, template_flags};
use crate::expect_none;
use crate::objects::{Objects, list, text};
use crate::settings::{controller_config, node_config};
use crate::strict::mistakes;

const SET: &str = "appliances";
/// The class `named` cannot keep `default` in its pools.
const NO_DEFAULT: &str = "--set=appliance.address=,storageClasses[1].parameters.pools=fast";
const OWN_TOPOLOGY: &str = "--set=topology.zone=a,appliances.fast.topology.rack=r1";

fn with(flags: &[&str]) -> Objects {
    objects_of(&template_flags(SET, flags))
}

fn settings(objects: &Objects, config_map: &str, file: &str) -> Value {
    let table: toml::Table = objects.settings(config_map, file).parse().expect("TOML");
    json!(table)
}

fn pod<'a>(objects: &'a Objects, kind: &str, name: &str) -> &'a Value {
    &objects.find(kind, name).expect("a workload")["spec"]["template"]["spec"]
}

#[test]
fn the_driver_accepts_each_form_of_the_settings() {
    let orphans = "--set=orphans.enabled=true,orphans.exclusiveVolumePaths={/storage-pool/kubernetes}";
    for (flag, has_short_form, has_long_form) in [
        (OWN_TOPOLOGY, true, false),
        ("--set=appliance.closed=true,topology.zone=a", false, true),
        (NO_DEFAULT, false, false),
    ] {
        let objects = with(&[orphans, flag]);
        let root = tempfile::tempdir().expect("a directory");
        let config = controller_config(&objects, root.path(), "rds-csi-controller-0");
        assert_eq!(config.appliance.is_some(), has_short_form, "{flag}");
        expect_none(flag, &node_config(&objects, root.path()).validate());
        let all = settings(&objects, "rds-csi-controller", "controller.toml");
        assert_eq!(all["appliances"]["default"].is_object(), has_long_form, "{flag}");
        assert_eq!(all["appliances"]["large"]["volumes"]["nvme_port"], 4421, "{flag}");
        for kind in ["StatefulSet", "DaemonSet", "NetworkPolicy", "StorageClass"] {
            expect_none(flag, &objects.of_kind(kind).flat_map(mistakes).collect::<Vec<_>>());
        }
    }
}

#[test]
fn an_appliance_has_its_own_host_keys_and_may_share_the_private_key() {
    let objects = render(SET);
    let sources = list(pod(&objects, "StatefulSet", "rds-csi-controller"), "volumes/1/projected/sources");
    for (path, secret, key) in [
        ("appliances/fast/rds-private-key", "rds-csi-appliance", "rds-private-key"),
        ("appliances/fast/rds-host-key", "rds-csi-appliance-keys", "fast.rds-host-key"),
        ("appliances/large/rds-private-key", "large-keys", "rds-private-key"),
        ("appliances/large/rds-host-key", "large-keys", "rds-host-key"),
    ] {
        let item = json!({"key": key, "path": path});
        let source = sources.iter().find(|source| list(source, "secret/items").contains(&item));
        assert_eq!(source.map(|source| text(source, "secret/name")), Some(secret), "{path}");
    }
}

#[test]
fn nodes_block_the_port_of_each_pool_unless_that_is_turned_off() {
    for (flag, blocks) in [("--set=node.blockPods=null", "true"), ("--set=node.blockPods=false", "false")] {
        let objects = with(&[flag]);
        let plugin = pod(&objects, "DaemonSet", "rds-csi-node");
        let variables = plugin["containers"][0]["env"].as_array().expect("variables");
        assert!(variables.contains(&json!({"name": "RDS_CSI_BLOCK_PODS", "value": blocks})));
        assert!(variables.iter().any(|one| one.to_string().contains("192.0.2.30:4420,192.0.2.30:4421")));
    }
}

#[test]
fn nodes_get_the_rule_for_udev_with_the_nqn_prefix_unless_that_is_turned_off() {
    let plugin = |flag: &str| pod(&with(&[flag]), "DaemonSet", "rds-csi-node").to_string();
    let reused = plugin("--set=node.udevRule=null,appliance.nqnPrefix=nqn.2020-01.example");
    assert!(reused.contains("nqn.2020-01.example:pvc-*") && !reused.contains("mikrotik"), "{reused}");
    assert!(!plugin("--set=node.udevRule=false").contains("udev"));
}

#[test]
fn with_a_topology_of_its_own_nodes_report_their_labels() {
    let objects = with(&[OWN_TOPOLOGY]);
    let node = settings(&objects, "rds-csi-node", "node.toml");
    assert_eq!(node["topology_keys"], json!(["rack", "zone"]));
    assert!(node["topology"].is_null());
    let plugin = pod(&objects, "DaemonSet", "rds-csi-node");
    assert_eq!(plugin["nodeSelector"], json!({"kubernetes.io/os": "linux"}));
    let required = &plugin["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    assert_eq!(
        required["nodeSelectorTerms"][0]["matchExpressions"],
        json!([{"key": "rack", "operator": "Exists"}, {"key": "zone", "operator": "Exists"}])
    );
    let arguments = list(pod(&objects, "StatefulSet", "rds-csi-controller"), "containers/1/args");
    for flag in ["--strict-topology", "--immediate-topology=false", "--enable-capacity"] {
        assert!(arguments.contains(&json!(flag)), "{flag}");
    }
    for class in objects.of_kind("StorageClass") {
        let name = text(class, "metadata/name");
        assert_eq!(class["allowedTopologies"].is_array(), name == "plain", "{name}");
    }
}

#[test]
fn cdi_clones_only_into_a_class_that_accepts_a_clone_in_every_pool() {
    let linux = "--set=appliance.kind=linux";
    let cases: [(&[&str], &[&str]); 5] = [
        (&[], &[]),
        (&[linux], &["named"]),
        (&[NO_DEFAULT], &["plain", "selected"]),
        (&[linux, "--set=appliances.large.closed=true"], &[]),
        (&[linux, OWN_TOPOLOGY], &[]),
    ];
    for (flags, expected) in cases {
        let objects = with(flags);
        let cloning: Vec<&str> = objects
            .of_kind("StorageClass")
            .filter(|class| class["metadata"]["annotations"]["cdi.kubevirt.io/clone-strategy"] == "csi-clone")
            .map(|class| text(class, "metadata/name"))
            .collect();
        assert_eq!(cloning, expected, "{flags:?}");
    }
}

#[test]
fn a_mistake_is_refused_with_its_field() {
    for (value, message) in [
        ("appliances.default.address=a", "appliances.default: use a name"),
        ("appliances.Fast.address=a", "appliances.Fast: use a name"),
        ("appliances.fast.storageIP=a:4420", "the port in appliances.fast.nvmePort"),
        ("appliances.fast.hostKeys=", "appliances.fast.hostKeys is required"),
        ("appliances.fast.privateKey=file", "appliances.fast.privateKey is not a private key"),
        ("appliances.large.sshUser=rds-csi", "is the same pool as appliances.fast"),
        ("appliances.large.managementIP=192.0.2.10", "is the same pool as appliance;"),
        ("appliances.large.nvmePort=4420", "appliances.large.storageIP: 192.0.2.30 with nvmePort 4420"),
        ("storageClasses[1].parameters.pools=slow", "named: pools: there is no pool \"slow\""),
        ("storageClasses[1].parameters.poolSelector=site=a", "named: pools and poolSelector are both set"),
        ("storageClasses[2].parameters.poolSelector=site=b", "selected: poolSelector: no pool has"),
        ("storageClasses[2].parameters.nvmeAddress=a", "selected: nvmeAddress: applies to one pool"),
    ] {
        let flag = format!("--set={value}");
        expect_refusal(&template_flags(SET, &[flag.as_str()]), message);
    }
}

#[test]
fn an_upgrade_cannot_remove_an_appliance_with_volumes() {
    let installed = render(SET);
    let config_map = installed.find("ConfigMap", "rds-csi-controller").expect("the settings");
    let cluster = |attributes: Value| {
        let spec = json!({"csi": {"driver": "rds.csi.srvlab.io", "volumeAttributes": attributes}});
        let metadata = json!({"name": "pvc-1"});
        let volume =
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec});
        [config_map.clone(), volume]
    };
    let (on_default, on_fast) = (cluster(json!({})), cluster(json!({"pool": "fast"})));
    expect_refusal(&template_in(&on_default, SET, &[NO_DEFAULT]), "the pool default is missing");
    objects_of(&template_in(&on_fast, SET, &[NO_DEFAULT]));
    expect_refusal(&template_in(&on_fast, "minimal", &[]), "such as the PersistentVolume pvc-1");
}

#[test]
fn a_new_topology_key_cannot_take_the_plugin_from_a_node() {
    let render = |driver: &str, labels: Value| {
        let annotations = json!({"csi.volume.kubernetes.io/nodeid": json!({driver: "n1"}).to_string()});
        let metadata = json!({"name": "n1", "annotations": annotations, "labels": labels});
        template_in(
            &[json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata})],
            SET,
            &[OWN_TOPOLOGY],
        )
    };
    expect_refusal(&render("rds.csi.srvlab.io", json!({"zone": "a"})), "node n1 has no label rack");
    objects_of(&render("rds.csi.srvlab.io", json!({"zone": "a", "rack": "r2"})));
    objects_of(&render("another.driver", json!({})));
}
