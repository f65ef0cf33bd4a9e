//! The values that most charts have, and classes and pools by name.

use serde_json::json;

use crate::chart::{expect_refusal, objects_of, render, template_flags};
use crate::expect_none;
use crate::objects::{Objects, list, name, text};
use crate::strict::mistakes;

fn with(values: &serde_json::Value) -> Objects {
    let flags = Vec::from_iter(
        values.as_object().expect("a map").iter().map(|(key, value)| format!("--set-json={key}={value}")),
    );
    let objects = objects_of(&template_flags("linux", &Vec::from_iter(flags.iter().map(String::as_str))));
    expect_none("the objects fit their types", &objects.0.iter().flat_map(mistakes).collect::<Vec<_>>());
    objects
}

fn fast_pool() -> serde_json::Value {
    json!({"address": "192.0.2.99", "secretName": "fast", "nvmePort": 4421, "topology": {"zone": "b"}})
}

#[test]
fn pods_get_the_given_labels_annotations_and_priorities() {
    let pods = json!({"podLabels": {"a": "1"}, "podAnnotations": {"b": "true"}, "priorityClassName": "high"});
    let objects = with(&json!({"commonLabels": {"team": "storage"}, "controller": pods, "node": pods}));
    for object in &objects.0 {
        assert_eq!(text(object, "metadata/labels/team"), "storage", "{}", name(object));
    }
    for workload in objects.of_kind("StatefulSet").chain(objects.of_kind("DaemonSet")) {
        let fields = ["metadata/labels/a", "metadata/annotations/b", "spec/priorityClassName"];
        assert_eq!(fields.map(|field| text(&workload["spec"]["template"], field)), ["1", "true", "high"]);
        // It cannot be changed later.
        assert_eq!(
            workload["spec"]["selector"]["matchLabels"].as_object().map(serde_json::Map::len),
            Some(3)
        );
    }
    let twice = template_flags("linux", &["--set=commonLabels.release=a,monitoring.labels.release=b"]);
    expect_refusal(&twice, "monitoring.labels: release is also in commonLabels");
    for value in ["commonLabels", "node.podLabels"] {
        let flag = format!(r"--set={value}.app\.kubernetes\.io/component=other");
        expect_refusal(&template_flags("linux", &[&flag]), &format!("{value}: the chart sets"));
    }
}

#[test]
fn a_given_affinity_keeps_the_charts_own() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let term = |key: &str| json!({"matchExpressions": [{"key": key, "operator": "DoesNotExist"}]});
    let affinity = json!({"affinity": {
        "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [term("a"), term("b")]}},
        "podAntiAffinity": {REQUIRED: [{"topologyKey": "rack"}]},
    }});
    let objects = with(&json!({"controller": affinity, "node": affinity, "pools": {"fast": fast_pool()}}));
    let affinity_of =
        |kind| &objects.of_kind(kind).next().expect("a workload")["spec"]["template"]["spec"]["affinity"];
    let apart = list(affinity_of("StatefulSet"), &format!("podAntiAffinity/{REQUIRED}"));
    assert_eq!(
        Vec::from_iter(apart.iter().map(|term| text(term, "topologyKey"))),
        ["kubernetes.io/hostname", "rack"]
    );
    let terms = list(affinity_of("DaemonSet"), &format!("nodeAffinity/{REQUIRED}/nodeSelectorTerms"));
    let keys = terms.iter().flat_map(|term| list(term, "matchExpressions")).map(|one| text(one, "key"));
    assert_eq!(Vec::from_iter(keys), ["zone", "a", "zone", "b"]);
    assert_eq!(affinity_of("Job"), &json!({"nodeAffinity": affinity["affinity"]["nodeAffinity"]}));
}

#[test]
fn a_global_registry_replaces_that_of_each_image() {
    for repository in ["old.example:5000/infra/rds-csi", "infra/rds-csi"] {
        let objects = with(&json!({
            "global": {"imageRegistry": "mirror.example/all"}, "image": {"repository": repository},
            "storageProfiles": {"enabled": true},
        }));
        for workload in objects.workloads() {
            for image in workload.containers().map(|container| text(container, "image")) {
                let path = image.strip_prefix("mirror.example/all/").unwrap_or_else(|| panic!("{image}"));
                assert!(
                    ["infra/rds-csi:", "sig-storage/", "kubectl:"]
                        .iter()
                        .any(|start| path.starts_with(start)),
                    "{image}"
                );
            }
        }
    }
}

#[test]
fn a_class_is_changed_removed_or_added_by_its_name() {
    let objects = with(&json!({
        "storageClasses": [{"name": "a", "isDefault": true, "parameters": {"fsType": "xfs"}}, {"name": "b"}, {"name": "c"}],
        "classes": {"a": {"isDefault": false, "parameters": {"trashSeconds": "0"}}, "b": {"enabled": false}, "d": {"isDefault": true}},
    }));
    let default = "metadata/annotations/storageclass.kubernetes.io~1is-default-class";
    let classes =
        objects.of_kind("StorageClass").map(|class| (text(class, "metadata/name"), text(class, default)));
    assert_eq!(Vec::from_iter(classes), [("a", ""), ("c", ""), ("d", "true")]);
    assert_eq!(
        objects.find("StorageClass", "a").expect("a")["parameters"],
        json!({"fsType": "xfs", "trashSeconds": "0"})
    );
    expect_refusal(&template_flags("linux", &["--set=classes.d.parameters.fsType=ntfs"]), "d: fsType");
    expect_refusal(
        &template_flags("linux", &["--set=classes.typo.enabled=false"]),
        "classes.typo: storageClasses has no",
    );
}

#[test]
fn a_classs_own_values_win_over_those_that_it_inherits() {
    let default = "storageclass.kubernetes.io/is-default-class";
    let objects = with(&json!({
        "classAnnotations": {default: "false", "note": "all"},
        "storageClasses": [{"name": "a", "parameters": {"fsType": "xfs", "trashSeconds": "0"}}],
        "classes": {"a": {"isDefault": true, "annotations": {"note": ""}, "parameters": {"fsType": null}}},
    }));
    let class = objects.find("StorageClass", "a").expect("a");
    assert_eq!(class["parameters"], json!({"trashSeconds": "0"}));
    assert_eq!([default, "note"].map(|key| &class["metadata"]["annotations"][key]), ["true", ""]);
}

#[test]
fn pools_and_appliances_are_one_value() {
    let expected = with(&json!({"appliances": {"fast": fast_pool()}}));
    assert_ne!(expected.0, render("linux").0);
    assert_eq!(with(&json!({"pools": {"fast": fast_pool()}})).0, expected.0);
    let mut earlier = fast_pool();
    earlier.as_object_mut().expect("a map").remove("nvmePort");
    assert_eq!(
        with(&json!({"appliances": {"fast": earlier}, "pools": {"fast": {"nvmePort": 4421}}})).0,
        expected.0
    );
    assert_eq!(with(&json!({"appliances": {"fast": null}, "pools": {"fast": fast_pool()}})).0, expected.0);
    let flags =
        [&format!("--set-json=pools.fast={}", fast_pool()), "--set=appliances.fast.address=192.0.2.9"];
    expect_refusal(&template_flags("linux", &flags), "pools.fast.address differs");
}

#[test]
fn only_a_release_of_helm_gets_the_guard_against_its_removal_by_default() {
    assert!(render("linux").find("Job", "rds-csi-has-no-volumes").is_none());
    let objects = with(&json!({"uninstallGuard": true}));
    let job = objects.find("Job", "rds-csi-has-no-volumes").expect("the hook");
    assert_eq!(job["metadata"]["annotations"]["helm.sh/hook"], "pre-delete");
    assert!(objects.find("ServiceAccount", text(job, "spec/template/spec/serviceAccountName")).is_some());
}

#[test]
fn timers_in_the_wrong_order_are_refused() {
    expect_refusal(
        &template_flags("linux", &["--set=controller.raft.electionMinMs=1000"]),
        "controller.raft: must be",
    );
}
