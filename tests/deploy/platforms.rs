//! The chart with CDI, backup tools, Argo CD and wrapper charts, and on distributions of Kubernetes.

use std::fs;

use serde_json::{Value, json};

use crate::chart::{KUBERNETES, expect_refusal, helm, objects_of, render, template_flags};
use crate::objects::{Objects, Workload, list, name, text};
use crate::strict::mistakes;
use crate::{expect_none, root};

const CDI: &str = "--api-versions=cdi.kubevirt.io/v1beta1";
const PROFILES_JOB: &str = "rds-csi-profiles-1";

fn profiles(objects: &Objects) -> Vec<Value> {
    serde_saphyr::from_multiple(&objects.settings("rds-csi-storage-profiles", "profiles")).expect("YAML")
}

#[test]
fn a_job_applies_the_profiles_if_there_is_cdi() {
    for (flags, has_job) in [
        (&[][..], false),
        (&[CDI], true),
        (&[CDI, "--set=certificates.certManager=true"], true),
        (&["--set=storageProfiles.enabled=true"], true),
        (&[CDI, "--set=storageProfiles.enabled=false"], false),
        (&[CDI, "--set=node.enabled=false"], false),
        // A rule without names would allow all profiles.
        (&[CDI, "--set-json=storageClasses=[]"], false),
    ] {
        let objects = objects_of(&template_flags("minimal", flags));
        assert_eq!(objects.find("Job", PROFILES_JOB).is_some(), has_job, "{flags:?}");
        assert_eq!(objects.of_kind("StorageProfile").count(), 0, "Helm cannot own a profile");
    }
}

#[test]
fn the_job_may_change_only_the_profiles_that_it_mounts() {
    let objects = render("nodes");
    let names: Vec<_> =
        profiles(&objects).iter().map(|profile| profile["metadata"]["name"].clone()).collect();
    let rules = &objects.find("ClusterRole", "rds-csi-profiles").expect("a role")["rules"];
    let rule = json!({"apiGroups": ["cdi.kubevirt.io"], "resources": ["storageprofiles"], "resourceNames": names,
                      "verbs": ["get", "patch"]});
    assert_eq!(*rules, json!([rule]));
    let pod = &objects.find("Job", PROFILES_JOB).expect("a Job")["spec"]["template"]["spec"];
    assert_eq!(text(pod, "volumes/0/projected/sources/0/configMap/name"), "rds-csi-storage-profiles");
    let file = format!("--filename={}/profiles", text(pod, "containers/0/volumeMounts/0/mountPath"));
    assert_eq!(list(pod, "containers/0/command"), ["kubectl", "apply", "--server-side", &file]);
}

#[test]
fn golden_images_that_pods_copy_are_read_write_once() {
    let copy =
        r#"--set-json=storageClasses=[{"name":"a","annotations":{"cdi.kubevirt.io/clone-strategy":"copy"}}]"#;
    for (set, flags, expected) in
        [("minimal", &[][..], "true"), ("linux", &[], ""), ("linux", &[copy], "true")]
    {
        for profile in profiles(&objects_of(&template_flags(set, flags))) {
            let annotation = "metadata/annotations/cdi.kubevirt.io~1useReadWriteOnceForDataImportCron";
            assert_eq!(text(&profile, annotation), expected, "{set} {flags:?}");
        }
    }
}

#[test]
fn classes_have_the_given_labels_and_annotations() {
    let given = r#""labels":{"example.com/a":"true"},"annotations":{"example.com/b":"1"}"#;
    let classes = format!(r#"--set-json=storageClasses=[{{"name":"one","isDefault":true,{given}}}]"#);
    let objects = objects_of(&template_flags(
        "linux",
        &[&classes, &format!("--set-json=snapshots={{\"enabled\":true,{given}}}")],
    ));
    for (kind, name, group) in
        [("StorageClass", "one", "storageclass"), ("VolumeSnapshotClass", "rds", "snapshot.storage")]
    {
        let metadata = &objects.find(kind, name).expect(kind)["metadata"];
        let (labels, annotations) = (&metadata["labels"], &metadata["annotations"]);
        assert_eq!(
            [&labels["example.com/a"], &labels["app.kubernetes.io/name"]],
            ["true", "rds-csi"],
            "{kind}"
        );
        let default = format!("{group}.kubernetes.io/is-default-class");
        assert_eq!([&annotations["example.com/b"], &annotations[default]], ["1", "true"], "{kind}");
    }
    let own = template_flags("linux", &[r"--set=snapshots.labels.app\.kubernetes\.io/name=other"]);
    expect_refusal(&own, "the chart sets the label app.kubernetes.io/name itself");
}

#[test]
fn argo_cd_replaces_the_jobs_at_each_sync() {
    let hook = json!({"argocd.argoproj.io/hook": "Sync", "argocd.argoproj.io/hook-delete-policy": "BeforeHookCreation",
                      "helm.toolkit.fluxcd.io/driftDetection": "disabled"});
    let objects = render("nodes");
    assert_eq!(
        objects.of_kind("Job").map(|job| &job["metadata"]["annotations"]).collect::<Vec<_>>(),
        [&hook; 2]
    );
}

#[test]
fn the_chart_works_as_a_dependency() {
    let directory = tempfile::tempdir().expect("a directory");
    let (wrapper, charts) = (directory.path().to_str().expect("UTF-8"), directory.path().join("charts"));
    assert!(
        helm(&["package", "deploy/chart", "--destination", charts.to_str().expect("UTF-8")]).status.success()
    );
    let dependency = json!({"name": "rds-csi", "version": "*", "condition": "rds-csi.enabled"});
    let chart =
        json!({"apiVersion": "v2", "name": "wrapper", "version": "1.0.0", "dependencies": [dependency]});
    let mut values: Value = serde_saphyr::from_str(include_str!("values/nodes.yaml")).expect("YAML");
    values["enabled"] = json!(true);
    fs::write(directory.path().join("Chart.yaml"), chart.to_string()).expect("a file");
    let values = json!({"global": {"cluster": "a"}, "rds-csi": values});
    fs::write(directory.path().join("values.yaml"), values.to_string()).expect("a file");
    let wrapped =
        objects_of(&helm(&["template", "rds-csi", wrapper, "-n", "rds-csi", "--kube-version", KUBERNETES]));
    assert_eq!(wrapped.0, render("nodes").0);
    expect_refusal(
        &template_flags("nodes", &["--set=enabled=false"]),
        "only as the condition of a dependency",
    );
}

#[test]
fn the_longest_release_name_fits_the_cron_job() {
    let (release, values) = ("a".repeat(53), "--values=tests/deploy/values/nodes.yaml");
    let objects =
        objects_of(&helm(&["template", &release, "deploy/chart", "--kube-version", KUBERNETES, values]));
    let lengths: Vec<_> = objects.of_kind("CronJob").map(|job| text(job, "metadata/name").len()).collect();
    assert_eq!(lengths, [52]);
}

fn on(distribution: &str) -> Objects {
    objects_of(&template_flags(
        "linux",
        &[CDI, &format!("--values=examples/distributions/{distribution}.yaml")],
    ))
}

/// The ports that the controllers may connect to.
fn egress(objects: &Objects) -> Vec<&Value> {
    let rules = objects.of_kind("NetworkPolicy").flat_map(|policy| list(policy, "spec/egress"));
    rules.flat_map(|rule| list(rule, "ports")).map(|port| &port["port"]).collect()
}

#[test]
fn each_distribution_renders_and_says_how_it_was_tested() {
    let page = fs::read_to_string(root().join("docs/install.md")).expect("the page");
    for (distribution, kubelet, loads_modules, port) in [
        ("k3s", "/var/lib/kubelet", true, 6443),
        ("rke2", "/var/lib/kubelet", true, 6443),
        ("k0s", "/var/lib/k0s/kubelet", true, 6443),
        ("microk8s", "/var/snap/microk8s/common/var/lib/kubelet", true, 16443),
        ("talos", "/var/lib/kubelet", false, 6443),
        ("nixos", "/var/lib/kubelet", true, 6443),
        ("harvester", "/var/lib/kubelet", true, 6443),
        ("openshift", "/var/lib/kubelet", true, 5353),
    ] {
        let file = format!("examples/distributions/{distribution}.yaml");
        let values = fs::read_to_string(root().join(&file)).expect("the values");
        assert!(page.contains(&file) && values.contains("only rendered"), "{file}");
        let objects = on(distribution);
        expect_none(&file, &objects.0.iter().flat_map(mistakes).collect::<Vec<_>>());
        assert!(objects.settings("rds-csi-node", "node.toml").contains(&format!("{kubelet:?}")), "{file}");
        let plugins = objects.find("DaemonSet", "rds-csi-node").expect("the plugins");
        let variables = list(plugins, "spec/template/spec/containers/0/env");
        assert_eq!(variables.iter().any(|one| one["name"] == "RDS_CSI_MODULES"), loads_modules, "{file}");
        assert!(egress(&objects).contains(&&json!(port)), "{file}");
    }
}

#[test]
fn on_openshift_each_pod_may_use_only_the_constraints_that_it_needs() {
    let objects = on("openshift");
    for workload in objects.workloads() {
        let account = &workload.spec()["serviceAccountName"];
        let is_bound = |binding: &&Value| list(binding, "subjects").iter().any(|it| it["name"] == *account);
        let bindings = objects.of_kind("RoleBinding").filter(is_bound);
        let roles = bindings.filter_map(|binding| objects.find("Role", text(binding, "roleRef/name")));
        let rules = roles.flat_map(|role| list(role, "rules")).filter(|rule| list(rule, "verbs") == ["use"]);
        let usable: Vec<_> = rules.flat_map(|rule| list(rule, "resourceNames")).collect();
        let needed = if workload.is_node() { "privileged" } else { "nonroot-v2" };
        assert_eq!(usable, [needed], "{}", name(workload.object));
    }
}

#[test]
fn a_slow_answer_restarts_no_container_of_a_node() {
    const PATIENCE_S: u64 = 15;
    let objects = render("minimal");
    let node = objects.workloads().into_iter().find(Workload::is_node).expect("the nodes' pod");
    for container in node.containers() {
        for probe in ["startupProbe", "livenessProbe"].iter().filter_map(|name| container.get(name)) {
            assert!(
                probe["timeoutSeconds"].as_u64() >= Some(PATIENCE_S),
                "{}: {probe}",
                node.place(container)
            );
        }
    }
    for flag in ["--timeout=", "--probe-timeout="] {
        let mut arguments = node.containers().flat_map(|container| list(container, "args"));
        let seconds =
            arguments.find_map(|word| word.as_str()?.strip_prefix(flag)?.strip_suffix('s')?.parse().ok());
        assert!(seconds >= Some(PATIENCE_S), "{flag}{seconds:?}");
    }
}
