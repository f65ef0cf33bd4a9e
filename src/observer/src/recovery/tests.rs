//! The choice of pods.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use testkit::objects::{NAMESPACE, launcher, pod_of, vmi};
use types::{NodeId, VolumeId};

use super::choice::{PodFacts, SWITCH, Volumes, choose, choose_without_pod, groups, without_pods};
use super::objects::Pod;

/// A pod and its objects as the API server sends them. One that does not exist is `Null`.
#[derive(Debug, Clone, Default)]
struct Objects {
    pod: Value,
    namespace: Value,
    vmi: Value,
    vm: Value,
    target_pod: Value,
}

fn typed<T: DeserializeOwned>(object: &Value) -> T {
    serde_json::from_str(&object.to_string()).unwrap()
}

impl Objects {
    fn read(&self) -> PodFacts {
        let Self { pod, namespace, vmi, vm, target_pod } = self;
        PodFacts {
            pod: typed(pod),
            namespace: typed(namespace),
            vmi: typed(vmi),
            vm: typed(vm),
            target_pod: typed(target_pod),
        }
    }
}

fn volumes() -> Volumes {
    ["one", "two", "three"]
        .map(|claim| ((NAMESPACE.to_owned(), claim.to_owned()), VolumeId::parse(claim).unwrap()))
        .into()
}

fn of_kind(kind: &str) -> Objects {
    Objects { pod: pod_of(kind, "db", "dead", &["one"]), ..Objects::default() }
}

fn of_vm(runs_on: &str, run_strategy: &str) -> Objects {
    let (pod, vmi) = (launcher("launcher", "web", "dead", &["one"]), vmi("web", runs_on, "1Gi", &["one"]));
    Objects { pod, vmi, vm: json!({"spec": {"runStrategy": run_strategy}}), ..Objects::default() }
}

/// An empty `obstacle` expects a recovery.
#[track_caller]
fn expect(facts: &Objects, obstacle: &str) {
    let found = choose(&[facts.read()], &volumes()).obstacle.unwrap_or_default();
    assert!(found.contains(obstacle) && found.is_empty() == obstacle.is_empty(), "{found:?} for {facts:?}");
}

#[test]
fn only_what_will_be_started_again_is_recovered() {
    for (kind, obstacle) in
        [("StatefulSet", ""), ("ReplicaSet", ""), ("DaemonSet", "a DaemonSet"), ("Job", "a Job")]
    {
        expect(&of_kind(kind), obstacle);
    }
    for (strategy, obstacle) in
        [("Always", ""), ("RerunOnFailure", ""), ("Manual", "runStrategy"), ("Once", "runStrategy")]
    {
        expect(&of_vm("dead", strategy), obstacle);
    }
    expect(&Objects { vm: Value::Null, ..of_vm("dead", "") }, "no VirtualMachine");
    let mut vouched = of_kind("Job");
    vouched.pod["metadata"]["labels"][SWITCH] = json!("true");
    expect(&vouched, "");
    vouched.pod["metadata"]["ownerReferences"].take();
    expect(&vouched, "no controller");
}

#[test]
fn any_value_but_true_opts_out() {
    for (map, value) in [("labels", "false"), ("annotations", "No"), ("labels", "")] {
        for (position, kind) in ["the pod", "the namespace", "the VMI", "the VM"].into_iter().enumerate() {
            let mut facts = of_vm("dead", "Always");
            let objects = [&mut facts.pod, &mut facts.namespace, &mut facts.vmi, &mut facts.vm];
            objects[position]["metadata"][map][SWITCH] = json!(value);
            expect(&facts, kind);
        }
    }
}

#[test]
fn a_writable_volume_of_another_driver_keeps_the_pod() {
    let (reading, writing) = (json!({"name": "x", "readOnly": true}), json!({"name": "x"}));
    for (kind, source, mounts, obstacle) in [
        ("persistentVolumeClaim", json!({"claimName": "foreign"}), json!([]), "volume x"),
        ("persistentVolumeClaim", json!({"claimName": "foreign", "readOnly": true}), json!([writing]), ""),
        ("ephemeral", json!({}), json!([writing]), "volume x"),
        ("nfs", json!({}), json!([reading, writing]), "volume x"),
        ("hostPath", json!({}), json!([reading]), ""),
        ("ofTheFuture", json!({}), json!([writing]), "volume x"),
        ("emptyDir", json!({}), json!([writing]), ""),
    ] {
        let mut facts = of_kind("StatefulSet");
        facts.pod["spec"]["volumes"].as_array_mut().unwrap().push(json!({"name": "x", kind: source}));
        facts.pod["spec"]["containers"] = json!([{"volumeMounts": mounts}]);
        expect(&facts, obstacle);
    }
}

#[test]
fn the_source_of_a_migration_stays_while_the_target_may_have_the_guest() {
    let mut source = of_vm("dead", "Always");
    source.vmi["status"]["migrationState"] = json!({"targetNode": "alive"});
    assert_eq!(source.read().possible_successor(), Some("alive"), "the target's pod is unknown");
    source.vmi["status"]["migrationState"]["targetPod"] = json!("target");
    assert_eq!(source.read().possible_successor(), None, "the target's pod was deleted");
    for (phase, successor) in [("Running", Some("alive")), ("Failed", None), ("", Some("alive"))] {
        source.target_pod = json!({"status": {"phase": phase}});
        assert_eq!(source.read().possible_successor(), successor, "{phase}");
    }
    // The cuts do not wait.
    expect(&source, "");
    let (mut failed, mut switched) = (source.clone(), source);
    failed.vmi["status"]["migrationState"]["failed"] = json!(true);
    switched.vmi["status"]["nodeName"] = json!("alive");
    assert_eq!([failed.read().possible_successor(), switched.read().possible_successor()], [None, None]);
    // A dead target, or a source that the guest has left, needs no restart.
    expect(&of_vm("alive", "Manual"), "");
}

#[test]
fn pods_that_share_a_volume_or_a_vm_share_their_fate() {
    let mut hotplug = pod_of("Pod", "hotplug", "dead", &["three"]);
    hotplug["metadata"]["labels"]["kubevirt.io"] = json!("hotplug-disk");
    hotplug["metadata"]["ownerReferences"][0]["uid"] = json!("uid-of-launcher");
    let mut ended = pod_of("Job", "ended", "dead", &["three"]);
    ended["status"]["phase"] = json!("Succeeded");
    let pods = [
        pod_of("StatefulSet", "db", "dead", &["one"]),
        pod_of("Job", "dump", "dead", &["two"]),
        pod_of("ReplicaSet", "both", "dead", &["one", "two"]),
        pod_of("ReplicaSet", "elsewhere", "alive", &["one"]),
        pod_of("ReplicaSet", "stranger", "dead", &["foreign"]),
        hotplug,
        ended,
        launcher("launcher", "web", "dead", &[]),
    ]
    .map(|pod| typed(&pod));
    let describe = |group: Vec<&Pod>| {
        let facts =
            group.into_iter().map(|pod| PodFacts { pod: pod.clone(), ..of_vm("dead", "Always").read() });
        let choice = choose(&Vec::from_iter(facts), &volumes());
        let names = Vec::from_iter(choice.workload.pods.into_iter().map(|pod| pod.name)).join(" ");
        (names, choice.workload.volumes.len(), choice.obstacle.is_none())
    };
    let found =
        Vec::from_iter(groups(&NodeId::parse("dead").unwrap(), &pods, &volumes()).into_iter().map(describe));
    assert_eq!(found, [("both db dump".to_owned(), 2, false), ("hotplug launcher".to_owned(), 1, true)]);
}

#[test]
fn a_hotplugged_disk_counts_without_its_pod() {
    let mut facts = of_vm("dead", "Always");
    facts.vmi["spec"]["volumes"] = json!([{"dataVolume": {"name": "two", "hotpluggable": true}}]);
    facts.vmi["status"]["volumeStatus"] =
        json!([{"hotplugVolume": {}, "persistentVolumeClaimInfo": {"claimName": "three"}}]);
    assert_eq!(choose(&[facts.read()], &volumes()).workload.volumes.len(), 3);
    facts.vmi["spec"]["volumes"][0]["dataVolume"]["name"] = json!("foreign");
    expect(&facts, "claim foreign");
    let only_hotplugged = [typed(&launcher("launcher", "web", "dead", &[]))];
    assert_eq!(groups(&NodeId::parse("dead").unwrap(), &only_hotplugged, &volumes()).len(), 1);
}

#[test]
fn an_attached_volume_that_no_pod_needs_is_recovered_unless_its_namespace_opts_out() {
    let (volumes, attached) = (volumes(), ["one", "two", "unclaimed"].map(|id| VolumeId::parse(id).unwrap()));
    let left_alone = choose(&[of_kind("Job").read()], &volumes);
    let [(claim, volume)] = without_pods(&attached.into(), &[left_alone], &volumes)[..] else { panic!() };
    assert_eq!(volume.as_str(), "two");
    assert_eq!(choose_without_pod(volume, claim, typed(&json!({}))).obstacle, None);
    let opted_out = json!({"metadata": {"labels": {SWITCH: "false"}}});
    assert!(
        choose_without_pod(volume, claim, typed(&opted_out)).obstacle.unwrap().contains("two has opted out")
    );
}

#[test]
fn a_pod_of_another_namespace_cannot_join_a_group() {
    for owner in ["uid-of-db", "one"] {
        let mut stranger = pod_of("Pod", "stranger", "dead", &[]);
        stranger["metadata"]["namespace"] = json!("other");
        stranger["metadata"]["labels"]["kubevirt.io"] = json!("hotplug-disk");
        stranger["metadata"]["ownerReferences"][0]["uid"] = json!(owner);
        let pods: [Pod; 2] = [typed(&of_kind("StatefulSet").pod), typed(&stranger)];
        let found = groups(&NodeId::parse("dead").unwrap(), &pods, &volumes()).concat();
        assert_eq!(Vec::from_iter(found.iter().map(|pod| pod.metadata.name.as_str())), ["db"], "{owner}");
    }
}
