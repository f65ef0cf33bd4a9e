//! The program against a scripted kubectl, the file `../kubectl`. `tests/kubernetes/operation/check.rs` has a real cluster.
#![cfg(test)]

mod recovery;
mod rollback;
mod undelete;

use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use serde_json::{Value, json};
use tempfile::TempDir;

const PLUGIN: &str = env!("CARGO_BIN_EXE_kubectl-rds");
const CHECK: &str =
    "check --context=other --set=appliance.address=192.0.2.2,controller.replicas=1,raftData.nodes={a}";
const ON_HOST: &str = "indexed nvme-tcp\nindexed ext4\nindexed xfs\ninit systemd\nsystem-bus yes\nmachine-id 1\nkubelet /var/lib/kubelet\nledger /var/lib\nport-storage 0\nend\n";
const IN_POD: &str = "sync-ms 0\nport-storage 143\nport-ssh 0\nend\n";

struct Cluster(TempDir);

impl Cluster {
    fn new() -> Self {
        let cluster = Self(tempfile::tempdir().unwrap());
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        cluster.list(
            "nodes",
            json!([{"metadata": {"name": "a", "labels": {"kubernetes.io/os": "linux"}}, "status": ready}]),
        );
        cluster.list("pods", json!([{"metadata": {"name": "controller-0", "namespace": "rds-csi"}}]));
        cluster
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.0.path().join(name), content).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap_or_default()
    }

    fn list(&self, kind: &str, items: Value) {
        self.write(&format!("{kind}.json"), &json!({"items": items}).to_string());
    }

    /// What `kubectl get KIND/NAME` prints.
    fn put(&self, object: &str, content: Value) {
        self.write(&format!("{}.json", object.replace('/', "_")), &content.to_string());
    }

    fn created(&self) -> Vec<Value> {
        let created = self.read("created");
        let lists = serde_json::Deserializer::from_str(&created).into_iter::<Value>();
        lists.map(|list| list.unwrap()["items"][0].take()).collect()
    }

    /// The calls that change an object or a volume.
    fn changes(&self) -> Vec<String> {
        let changes = |call: &&str| {
            ["create ", "patch ", "delete "].iter().any(|verb| call.starts_with(verb))
                || call.contains(" undelete-")
                || call.contains(" rollback ") && !call.contains("--dry-run")
        };
        self.read("calls").lines().filter(changes).map(str::to_owned).collect()
    }

    fn probes<const N: usize>(&self, states: [Value; N]) {
        let pod = |(index, state)| json!({"metadata": {"name": format!("probe-{index}")}, "status": {"containerStatuses": [{"state": state}]}});
        self.list("probes", states.into_iter().enumerate().map(pod).collect());
    }

    /// The program in the controller's pod.
    fn set_ctl(&self, script: &str) {
        self.write("rds-csi", &format!("#!/bin/sh\n[ \"$1\" != --version ] || exit 0\n{script}\n"));
        fs::set_permissions(self.0.path().join("rds-csi"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let path = format!(
            "{0}/tests:{1}:{0}/../../target/tools:{2}",
            env!("CARGO_MANIFEST_DIR"),
            self.0.path().display(),
            env::var("PATH").unwrap()
        );
        let mut command = Command::new(PLUGIN);
        command.args(line.split(' ')).env("PATH", path).current_dir(self.0.path()).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> (i32, String) {
        let output = self.command(line).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    fn wait_for(&self, file: &str, text: &str) {
        let begun = Instant::now();
        while !self.read(file).contains(text) {
            assert!(begun.elapsed() < Duration::from_secs(120), "no {text} in {}", self.read(file));
            thread::sleep(Duration::from_millis(10));
        }
    }
}

fn ended(message: &str) -> Value {
    json!({"terminated": {"message": message}})
}

const REMOVAL: &str = "--context=other delete namespaces --selector=rds.csi.srvlab.io/check=";

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn a_healthy_cluster_passes_and_only_the_checks_own_and_old_namespaces_are_removed() {
    let cluster = Cluster::new();
    cluster.probes([ended(ON_HOST), ended(IN_POD)]);
    let namespace = |name, time: &str| json!({"metadata": {"name": name, "creationTimestamp": time}});
    let (old, now) = ("2020-01-01T00:00:00Z", jiff::Timestamp::now().to_string());
    cluster.list(
        "namespaces",
        json!([
            namespace("rds-csi-check-old", old),
            namespace("rds-csi-check-new", &now),
            namespace("foreign", old)
        ]),
    );
    let (status, text) = cluster.run(CHECK);
    assert!(status == 0 && text.ends_with("Nothing is missing.\n"), "{text}");
    let calls = cluster.read("calls");
    assert!(
        calls.lines().last().unwrap().starts_with(REMOVAL)
            && calls.contains("delete namespace rds-csi-check-old"),
        "{calls}"
    );
    assert!(!calls.contains("check-new") && !calls.contains("foreign"), "{calls}");

    let created = cluster.read("created");
    let lists = serde_json::Deserializer::from_str(&created).into_iter::<Value>();
    let pods = Vec::from_iter(
        lists.map(|list| list.unwrap()["items"][0]["spec"].take()).filter(|spec| spec["nodeName"] == "a"),
    );
    let [on_host, in_pod] = &pods[..] else { panic!("{pods:?}") };
    assert!(
        on_host["hostNetwork"] == true && on_host["containers"][0]["volumeMounts"][0]["readOnly"] == true
    );
    assert!(in_pod["hostNetwork"] == false && in_pod["volumes"][0]["hostPath"]["path"] == "/var/lib");
    assert!(
        pods.iter()
            .all(|pod| pod["activeDeadlineSeconds"] == 90 && pod["automountServiceAccountToken"] == false)
    );
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn all_failures_are_named_at_once_with_status_1() {
    let cluster = Cluster::new();
    cluster.probes([
        ended(&ON_HOST.replace("indexed nvme-tcp\n", "").replace("machine-id 1\n", "")),
        ended(IN_POD),
    ]);
    let (status, text) = cluster.run(&format!("{CHECK} -o json"));
    let report: Value = serde_json::from_str(&text).unwrap();
    let failed = report["checks"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|one| one["status"] == "failed" && one["nodes"] == json!(["a"]));
    assert_eq!(Vec::from_iter(failed.map(|one| &one["check"])), ["modules", "machine-id"]);
    assert!(status == 1 && report["failed"] == true);
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn appliances_that_do_not_fit_into_one_probe_get_another() {
    let cluster = Cluster::new();
    let on_host = |name: &str| format!("port-storage.{name} 0\n");
    let in_pod = |name: &str| format!("port-storage.{name} 143\nport-ssh.{name} 0\n");
    cluster.probes([
        ended(&[on_host("x").as_str(), on_host("y").as_str(), ON_HOST].concat()),
        ended(&[in_pod("x").as_str(), in_pod("y").as_str(), IN_POD].concat()),
        ended(&(on_host("z") + "end\n")),
        ended(&(in_pod("z") + "end\n")),
    ]);
    let set = "appliances.x.address=192.0.2.3,appliances.y.address=192.0.2.4,appliances.z.address=192.0.2.5";
    let (status, text) = cluster.run(&format!("{CHECK},{set},snapshots.enabled=false"));
    assert!(status == 0 && text.ends_with("Nothing is missing.\n"), "{text}");
    assert!(text.contains("pool z: a: port 4420 of 192.0.2.5 is open"), "{text}");
    assert!(cluster.read("created").contains(r#""value":"storage.z 192.0.2.5 4420\n""#));
}

#[test]
fn a_probe_that_does_not_run_leaves_its_checks_unknown() {
    for (state, remedy) in [
        (json!({"waiting": {"reason": "ImagePullBackOff"}}), "--image"),
        (json!({"running": {}}), "--timeout"),
    ] {
        let cluster = Cluster::new();
        cluster.probes([state, Value::Null]);
        let (_, text) = cluster.run("check --timeout=1");
        assert!(
            text.contains("unknown  modules")
                && text.contains(remedy)
                && !text.contains("Nothing is missing"),
            "{text}"
        );
    }
}

#[test]
fn the_probes_are_removed_after_a_kill_of_the_whole_process_group() {
    let cluster = Cluster::new();
    let mut check = cluster.command("check --context=other").process_group(0).spawn().unwrap();
    cluster.wait_for("calls", "pods --namespace=rds-csi-check-");
    assert!(!cluster.read("calls").contains(REMOVAL));
    assert!(
        Command::new("sh").args(["-c", &format!("kill -KILL -{}", check.id())]).status().unwrap().success()
    );
    check.wait().unwrap();
    cluster.wait_for("calls", REMOVAL);
}

#[test]
fn a_wrong_value_is_refused_before_the_cluster_is_asked() {
    let cluster = Cluster::new();
    let (status, text) = cluster.run("check --values missing.yaml");
    assert!(status == 1 && text.contains("missing.yaml") && cluster.read("calls").is_empty(), "{text}");
}

#[test]
#[ignore = "needs helm: tests/all runs it"]
fn a_refusal_of_the_chart_is_a_finding_and_starts_no_probe() {
    for (set, reason, asks_cluster) in [
        ("appliance.nvmePort=many", "appliance.nvmePort: ", false),
        ("controller.replicas=2", "controller.replicas: must be odd", true),
    ] {
        let cluster = Cluster::new();
        let (status, text) = cluster.run(&format!("check -o json --set {set}"));
        let report: Value = serde_json::from_str(&text).unwrap();
        let row = &report["checks"][0];
        assert!(status == 1 && report["failed"] == true && row["check"] == "values", "{text}");
        assert!(row["message"].as_str().unwrap().starts_with(reason), "{text}");
        assert_eq!(cluster.read("calls").is_empty(), !asks_cluster);
        assert_eq!(cluster.read("created"), "");
    }
}

#[test]
fn only_given_values_need_helm() {
    let cluster = Cluster::new();
    let output = cluster.command(CHECK).env("PATH", cluster.0.path()).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(1) && text.contains("install Helm"), "{text}");

    cluster.probes([ended(ON_HOST), ended(IN_POD)]);
    cluster.write("helm", "#!/bin/sh\nexit 1\n");
    fs::set_permissions(cluster.0.path().join("helm"), fs::Permissions::from_mode(0o755)).unwrap();
    assert!(cluster.run(CHECK).1.contains("helm failed"));
    let (_, text) = cluster.run("check");
    assert!(text.contains("ok       modules") && text.contains("address is not known"), "{text}");
}

#[test]
fn a_namespace_and_the_status_of_a_watch_are_passed_through() {
    let cluster = Cluster::new();
    cluster.set_ctl("echo \"$*\"; exit 3");
    assert_eq!(cluster.run("-n vms volumes"), (3, "ctl volumes -n vms\n".to_owned()));
    assert_eq!(cluster.run("-w volumes"), (3, "ctl volumes -w\n".to_owned()));
}

#[test]
fn ctl_runs_in_the_ready_pod_that_an_upgrade_replaces_first() {
    let cluster = Cluster::new();
    let pod = |(name, ready)| {
        json!({"metadata": {"name": name, "namespace": "rds-csi"},
               "status": {"conditions": [{"type": "Ready", "status": ready}]}})
    };
    let pods = [("controller-0", "True"), ("controller-1", "True"), ("controller-2", "False")];
    cluster.list("pods", json!(pods.map(pod)));
    cluster.set_ctl("true");
    assert_eq!(cluster.run("status").0, 0);
    let calls = cluster.read("calls");
    assert!(calls.lines().last().unwrap().contains(" controller-1 "), "{calls}");
}

#[test]
fn a_watch_without_a_terminal_ends_with_the_plugin() {
    let cluster = Cluster::new();
    cluster.set_ctl(
        "trap 'echo ended >state; exit' TERM; echo running >state; while [ -e state ]; do sleep 0.05; done",
    );
    let mut watch = cluster.command("volumes --watch").spawn().unwrap();
    cluster.wait_for("state", "running");
    watch.kill().unwrap();
    watch.wait().unwrap();
    cluster.wait_for("state", "ended");
}

#[test]
fn a_watch_on_a_terminal_gets_one_in_the_pod() {
    let cluster = Cluster::new();
    cluster.set_ctl("");
    let plugin = cluster.command("");
    let mut script = Command::new("script");
    script.args(["-qec", &format!("'{PLUGIN}' volumes --watch"), "/dev/null"]).current_dir(cluster.0.path());
    script.envs(plugin.get_envs().filter_map(|(name, value)| Some((name, value?))));
    assert!(script.output().unwrap().status.success());
    assert!(
        cluster.read("calls").contains("--stdin --tty -- rds-csi ctl volumes --watch"),
        "{}",
        cluster.read("calls")
    );
}

#[test]
fn each_claim_of_a_vm_is_explained_once() {
    let cluster = Cluster::new();
    let (status, text) = cluster.run("explain vm one -n vms");
    assert!(status == 1 && text.contains("no VM one in namespace vms"), "{text}");
    let volumes = json!([{"dataVolume": {"name": "root"}}, {"persistentVolumeClaim": {"claimName": "data"}}, {"cloudInitNoCloud": {}}]);
    cluster.write(
        "virtualmachines.kubevirt.io.json",
        &json!({"spec": {"template": {"spec": {"volumes": volumes}}}}).to_string(),
    );
    let state = json!({"volumeStatus": [{"persistentVolumeClaimInfo": {"claimName": "tpm"}}]});
    cluster.write(
        "virtualmachineinstances.kubevirt.io.json",
        &json!({"spec": {"volumes": volumes}, "status": state}).to_string(),
    );
    let (status, text) = cluster.run("explain vm one -n vms");
    let is_named = |claim| text.matches(&format!("there is no claim {claim} in namespace vms")).count() == 1;
    assert!(status == 0 && ["root", "data", "tpm"].into_iter().all(is_named), "{text}");
    cluster.write("pvc.json", &json!({"metadata": {"name": "it", "namespace": "vms"}}).to_string());
    assert_eq!(cluster.run("explain vm one -n vms").1.matches("Claim      vms/it").count(), 3);
}

#[test]
fn a_field_of_the_wrong_type_is_named_and_ends_neither_explain_nor_check() {
    let cluster = Cluster::new();
    cluster.write("pvc.json", &json!({"metadata": {"name": "disk", "namespace": "vms"}}).to_string());
    let user = json!({"nodeName": 7, "volumes": [{"persistentVolumeClaim": {"claimName": "disk"}}]});
    cluster.list(
        "pods",
        json!([{"kind": "Pod", "metadata": {"name": "odd", "namespace": "vms"}, "spec": user}]),
    );
    cluster.set_ctl(r#"echo '{"leader_id": 1, "findings": [{"message": 7}]}'"#);
    let (status, text) = cluster.run("explain pvc disk -n vms");
    assert!(status == 0 && text.contains("Used by    pod odd") && !text.contains("Healthy"), "{text}");
    assert!(
        text.contains("warning: ignoring a field of Pod vms/odd: .spec.nodeName: invalid type"),
        "{text}"
    );
    assert!(text.contains("the output of `ctl status`: .findings[0].message: invalid type"), "{text}");

    cluster.list("persistentvolumes", json!([{"metadata": {"name": "odd"}, "spec": {"csi": 7}}]));
    cluster.probes([ended(ON_HOST), ended(IN_POD)]);
    let (_, text) = cluster.run("check");
    assert!(text.contains("ok       modules") && text.contains("odd: .spec.csi: invalid type"), "{text}");
}

#[test]
fn a_bundle_has_all_fields_of_the_drivers_objects_and_no_others() {
    let cluster = Cluster::new();
    let volume = |name: &str, driver: &str| json!({"metadata": {"name": name}, "spec": {"csi": {"driver": driver, "fsType": "xfs"}}});
    cluster
        .list("persistentvolumes", json!([volume("ours", "rds.csi.srvlab.io"), volume("foreign", "other")]));
    cluster.list("pods", json!([{"metadata": {"name": "controller-0", "uid": "u"}}]));
    cluster.list("events", json!([{"message": "event of \"ours\""}, {"message": "event of \"foreign\""}]));
    cluster.set_ctl(r#"echo '{"later": null}'"#);
    assert_eq!(cluster.run("bundle report.tar.gz").0, 0);
    let output =
        Command::new("tar").args(["-xzOf", "report.tar.gz"]).current_dir(cluster.0.path()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        ["xfs", "event of", "later"].iter().all(|word| text.contains(word)) && !text.contains("foreign"),
        "{text}"
    );
}

/// The choices without their descriptions, and the directive.
fn complete(line: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let link = directory.path().join("kubectl_complete-rds");
    symlink(PLUGIN, &link).unwrap();
    let output =
        String::from_utf8(Command::new(link).args(line.split(' ')).output().unwrap().stdout).unwrap();
    Vec::from_iter(output.lines().filter_map(|line| line.split('\t').next())).join(" ")
}

#[test]
fn the_help_of_each_command_needs_no_cluster() {
    let cluster = Cluster::new();
    for (line, part) in [
        ("--help", "finalize-upgrade"),
        ("volumes --help", "--node <NODE>"),
        ("pair take-over -h", "--to <SERVER>"),
        ("version --client", "plugin:"),
    ] {
        let (status, text) = cluster.run(line);
        assert!(status == 0 && text.contains(part), "{line}: {text}");
    }
    assert_eq!(cluster.read("calls"), "");
}

#[test]
fn yaml_is_made_from_the_json_of_ctl() {
    let cluster = Cluster::new();
    cluster.set_ctl(r#"[ "$*" = "ctl volumes --output=json" ] && echo '{"volumes": [{"id": "pvc-1"}]}'"#);
    let (status, text) = cluster.run("volumes -A -o yaml");
    assert!(status == 0 && text.starts_with("volumes:\n") && text.contains("- id: pvc-1\n"), "{text}");
}

#[test]
fn commands_flags_and_values_are_completed() {
    for (line, expected) in [
        ("po", "pools :4"),
        ("pa", "page pair :4"),
        ("pair sw", "switch-over :4"),
        ("volumes --no", "--node :4"),
        ("volumes -o ", "json table wide yaml :4"),
        ("vol", "volume volumes :4"),
        ("re", "rebuild recover recover-cluster recover-ledger replace-controller replicas restore :4"),
        ("--context check ch", "check :4"),
        ("explain v", "vm volume :4"),
        ("ro", "rollback rotate-key :4"),
        ("rollback ", "help pvc vm :4"),
        ("rollback vm web --e", "--except :4"),
        ("explain pvc data --n", "--namespace :4"),
        ("check --v", "--values --volume :4"),
        ("check --values ", ":0"),
        ("check -o ", "json table :4"),
        ("status --co", "--context :4"),
        ("bundle ", ":0"),
    ] {
        assert_eq!(complete(line), expected, "{line}");
    }
}

#[test]
#[ignore = "needs the program rds-csi: tests/all runs it"]
fn each_command_of_ctl_is_completed() {
    let output =
        Command::new(Path::new(PLUGIN).with_file_name("rds-csi")).args(["ctl", "--help"]).output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    let lines =
        help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let commands = Vec::from_iter(lines.filter_map(|line| line.split_whitespace().next()));
    let known = complete("");
    let missing =
        Vec::from_iter(commands.iter().filter(|command| !known.split(' ').any(|one| one == **command)));
    assert!(commands.contains(&"status") && missing.is_empty(), "update src/ctl-help.txt for {missing:?}");
}

#[test]
fn a_benchmark_that_cannot_run_or_clean_up_creates_nothing() {
    let cluster = Cluster::new();
    for (class, line, cause) in [
        ("", "bench fast", "no StorageClass fast"),
        (r#"{"reclaimPolicy": "Retain"}"#, "bench fast", "reclaimPolicy Retain"),
        ("{}", "bench fast --node=z", "no node z"),
        ("{}", "bench fast --seconds=0", "--seconds"),
    ] {
        cluster.write("storageclass.json", class);
        let (status, printed) = cluster.run(line);
        assert!(status != 0 && printed.contains(cause), "{printed}");
    }
    assert_eq!(cluster.read("created"), "");
}

#[test]
fn a_failed_benchmark_names_the_cause_and_removes_its_namespace() {
    for (phase, state, cause) in [
        ("Failed", ended("apk: not found"), "apk: not found"),
        (
            "Pending",
            json!({"waiting": {"reason": "ImagePullBackOff", "message": "denied"}}),
            "--image: denied",
        ),
        ("Pending", json!({}), "waiting: the pool is full"),
    ] {
        let cluster = Cluster::new();
        cluster.write("storageclass.json", "{}");
        cluster.list("events", json!([{"type": "Warning", "message": "the pool is full"}]));
        cluster.write(
            "pod.json",
            &json!({"status": {"phase": phase, "containerStatuses": [{"state": state}]}}).to_string(),
        );
        let (status, printed) = cluster.run("bench fast --timeout=1");
        assert!(status == 1 && printed.contains(cause), "{printed}");
        assert!(cluster.read("calls").contains("delete namespaces"));
    }
}
