//! Tests that each rule of `policy` detects every violation that it forbids.

use serde_json::{Value, json};

use crate::chart::render;
use crate::objects::Objects;
use crate::policy::RULES;

/// A change that violates a rule: the first words of the rule's name, kind and name of an object, a JSON
/// pointer, the new value (null removes the old one), and a part of the expected message.
type Violation = (&'static str, (&'static str, &'static str), &'static str, Value, &'static str);

const CONTROLLERS: (&str, &str) = ("StatefulSet", "rds-csi-controller");
const NODES: (&str, &str) = ("DaemonSet", "rds-csi-node");
const WEBHOOK: (&str, &str) = ("ValidatingWebhookConfiguration", "rds-csi-webhook");
const ROLE: (&str, &str) = ("ClusterRole", "rds-csi-controller");
const SECRETS: (&str, &str) = ("Role", "rds-csi-certificates");

/// Violations in the objects of the set `everything`.
fn violations() -> Vec<Violation> {
    let mut all = access();
    all.extend(containers());
    all.extend(availability());
    all.extend(host());
    all
}

fn access() -> Vec<Violation> {
    vec![
        ("no wildcard", ROLE, "/rules/0/verbs/0", json!("*"), "a wildcard in verbs"),
        ("no wildcard", ROLE, "/rules/0/resources/0", json!("*"), "a wildcard in resources"),
        ("no wildcard", ROLE, "/rules/0/resources/0", json!("pods/*"), "a wildcard in resources"),
        ("no wildcard", ROLE, "/rules/0/apiGroups/0", json!("*"), "a wildcard in apiGroups"),
        ("no wildcard", ROLE, "/rules/0/verbs/0", json!("escalate"), "escalate"),
        ("no permission to write", ROLE, "/rules/4/resources/0", json!("pods"), "writes pods"),
        (
            "keys stay",
            ("CronJob", "rds-csi-certificates"),
            "/spec/jobTemplate/spec/template/spec/nodeSelector",
            json!({"storage": "untrusted"}),
            "runs on other nodes",
        ),
        ("Secrets are", SECRETS, "/rules/1/resourceNames", Value::Null, "any Secret"),
        ("Secrets are", SECRETS, "/rules/0/verbs/0", json!("list"), "any Secret"),
        ("Secrets are", ROLE, "/rules/0/resources/0", json!("secrets"), "any Secret"),
        ("no rendered", ("ConfigMap", "rds-csi-node"), "/kind", json!("Secret"), "Secret/rds-csi-node"),
        (
            "no rendered",
            ("ConfigMap", "rds-csi-node"),
            "/data/key",
            json!(concat!("-----BEGIN PRIVATE ", "KEY-----")),
            "ConfigMap/rds-csi-node",
        ),
        (
            "no rendered",
            CONTROLLERS,
            "/spec/template/spec/containers/0/env/1/name",
            json!("SSH_PASSWORD"),
            "SSH_PASSWORD",
        ),
        (
            "references",
            CONTROLLERS,
            "/spec/template/spec/serviceAccountName",
            json!("default"),
            "ServiceAccount",
        ),
        (
            "references",
            ("ConfigMap", "rds-csi-node"),
            "/metadata/name",
            json!("other"),
            "ConfigMap \"rds-csi-node\"",
        ),
        (
            "references",
            CONTROLLERS,
            "/spec/template/spec/volumes/1/projected/sources/1/secret/name",
            json!("other"),
            "the Secret \"other\"",
        ),
        (
            "references",
            ("ClusterRoleBinding", "rds-csi-controller"),
            "/roleRef/name",
            json!("admin"),
            "\"admin\"",
        ),
        (
            "node plugins get",
            NODES,
            "/spec/template/spec/volumes/7/projected/sources/1/secret/name",
            json!("rds-csi-controller-tls"),
            "of rds-csi-controller-tls",
        ),
        (
            "node plugins get",
            NODES,
            "/spec/template/spec/volumes/7/projected/sources/1/secret/items/0/key",
            json!("tls.key"),
            "tls.key",
        ),
        ("node plugins get", NODES, "/spec/template/spec/volumes/0/secret", json!({}), "a whole Secret"),
        (
            "node plugins get",
            NODES,
            "/spec/template/spec/automountServiceAccountToken",
            Value::Null,
            "has a token",
        ),
        (
            "node plugins get",
            ("ClusterRoleBinding", "rds-csi-controller"),
            "/subjects/0/name",
            json!("rds-csi-node"),
            "gives the node plugins permissions",
        ),
        ("webhooks", WEBHOOK, "/webhooks/0/failurePolicy", json!("Fail"), "does not fail open"),
        ("webhooks", WEBHOOK, "/webhooks/0/timeoutSeconds", json!(10), "long timeout"),
        ("webhooks", WEBHOOK, "/webhooks/0/objectSelector", Value::Null, "other pods"),
        ("webhooks", WEBHOOK, "/webhooks/0/namespaceSelector", Value::Null, "selects kube-system"),
        ("webhooks", WEBHOOK, "/webhooks/0/matchConditions", Value::Null, "others than KubeVirt"),
        ("webhooks", WEBHOOK, "/webhooks/0/rules/0/resources/0", json!("services"), "other resources"),
        ("webhooks", ("Service", "rds-csi-webhook"), "/metadata/name", json!("other"), "has no Service"),
    ]
}

fn containers() -> Vec<Violation> {
    vec![
        (
            "every container that",
            CONTROLLERS,
            "/spec/template/spec/containers/0/livenessProbe",
            Value::Null,
            "/controller",
        ),
        (
            "every container that",
            CONTROLLERS,
            "/spec/template/spec/containers/0/livenessProbe",
            Value::Null,
            "serves no container",
        ),
        (
            "every container that",
            CONTROLLERS,
            "/spec/template/spec/containers/0/readinessProbe",
            Value::Null,
            "no readiness probe",
        ),
        (
            "every container that",
            CONTROLLERS,
            "/spec/template/spec/containers/1/livenessProbe",
            Value::Null,
            "/provisioner",
        ),
        (
            "every container that",
            CONTROLLERS,
            "/spec/template/spec/containers/2/livenessProbe/httpGet/port",
            json!("typo"),
            "/attacher",
        ),
        (
            "every container that",
            NODES,
            "/spec/template/spec/containers/1/livenessProbe",
            Value::Null,
            "registrar",
        ),
        (
            "every container has",
            NODES,
            "/spec/template/spec/initContainers/0/resources",
            Value::Null,
            "udev-rule",
        ),
        (
            "every container has",
            CONTROLLERS,
            "/spec/template/spec/containers/0/resources/limits",
            Value::Null,
            "memory limit",
        ),
        (
            "every container has",
            ("CronJob", "rds-csi-certificates"),
            "/spec/jobTemplate/spec/template/spec/containers/0/resources/requests/cpu",
            Value::Null,
            "requests no CPU",
        ),
        (
            "every image",
            NODES,
            "/spec/template/spec/containers/0/image",
            json!("a.example:5000/rds-csi"),
            "/node",
        ),
        (
            "every image",
            NODES,
            "/spec/template/spec/containers/0/image",
            json!("a.example/rds-csi:latest"),
            "/node",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/securityContext/runAsNonRoot",
            Value::Null,
            "as root",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/securityContext/runAsUser",
            json!(0),
            "as root",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/securityContext/seccompProfile",
            Value::Null,
            "seccomp",
        ),
        ("containers that", CONTROLLERS, "/spec/template/spec/hostNetwork", json!(true), "hostNetwork"),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/volumes/0/hostPath",
            json!({"path": "/"}),
            "of the host",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/containers/0/securityContext/privileged",
            json!(true),
            "privileged",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/containers/1/securityContext/capabilities",
            Value::Null,
            "keeps",
        ),
        (
            "containers that",
            CONTROLLERS,
            "/spec/template/spec/containers/0/securityContext/runAsUser",
            json!(0),
            "as root",
        ),
        (
            "containers that",
            NODES,
            "/spec/template/spec/containers/1/securityContext/privileged",
            json!(true),
            "registrar",
        ),
        (
            "containers that",
            NODES,
            "/spec/template/spec/initContainers/0/securityContext/capabilities/add",
            json!(["SYS_ADMIN"]),
            "adds capabilities",
        ),
        (
            "containers that",
            NODES,
            "/spec/template/spec/containers/0/securityContext/readOnlyRootFilesystem",
            Value::Null,
            "write to its image",
        ),
    ]
}

fn availability() -> Vec<Violation> {
    const TERMS: &str =
        "/spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    const HEADLESS: (&str, &str) = ("Service", "rds-csi-controller");
    const BUDGET: (&str, &str) = ("PodDisruptionBudget", "rds-csi-controller");
    const CLASS: &str = "/spec/volumeClaimTemplates/0/spec/storageClassName";
    vec![
        ("replicas can", CONTROLLERS, "/spec/replicas", json!(2), "replicas"),
        (
            "replicas can",
            CONTROLLERS,
            "/spec/podManagementPolicy",
            json!("OrderedReady"),
            "one replica after the other",
        ),
        ("replicas can", CONTROLLERS, TERMS, Value::Null, "on one node"),
        (
            "replicas can",
            CONTROLLERS,
            "/spec/template/spec/priorityClassName",
            Value::Null,
            "cluster-critical",
        ),
        ("replicas can", HEADLESS, "/spec/publishNotReadyAddresses", Value::Null, "before they are ready"),
        ("replicas can", HEADLESS, "/spec/clusterIP", Value::Null, "not headless"),
        ("replicas can", HEADLESS, "/spec/selector", json!({"a": "b"}), "selects other pods"),
        ("a drain", BUDGET, "/spec/maxUnavailable", json!(2), "no disruption budget"),
        ("a drain", BUDGET, "/spec/selector/matchLabels/a", json!("b"), "no disruption budget"),
        (
            "a replica transfers",
            CONTROLLERS,
            "/spec/template/spec/containers/0/lifecycle",
            Value::Null,
            "no hook",
        ),
        (
            "a replica transfers",
            CONTROLLERS,
            "/spec/template/spec/containers/0/lifecycle/preStop/exec/command/3",
            json!("$(POD_NAME)"),
            "no hook",
        ),
        (
            "a replica transfers",
            CONTROLLERS,
            "/spec/template/spec/terminationGracePeriodSeconds",
            json!(10),
            "is killed",
        ),
        ("the ledger", CONTROLLERS, CLASS, json!("rds-xfs"), "of this driver"),
        ("the ledger", CONTROLLERS, CLASS, Value::Null, "default class"),
        ("the ledger", CONTROLLERS, "/spec/volumeClaimTemplates", Value::Null, "no volume"),
        (
            "the ledger",
            CONTROLLERS,
            "/spec/persistentVolumeClaimRetentionPolicy",
            Value::Null,
            "deleted with it",
        ),
        (
            "sidecars",
            CONTROLLERS,
            "/spec/template/spec/containers/2/args/6",
            json!("--leader-election-lease-duration=15s"),
            "attacher",
        ),
        ("sidecars", CONTROLLERS, "/spec/template/spec/containers/3", Value::Null, "the resizer"),
        (
            "sidecars",
            CONTROLLERS,
            "/spec/template/spec/containers/2/args",
            json!([]),
            "blocks all attachments",
        ),
        (
            "sidecars",
            CONTROLLERS,
            "/spec/template/spec/containers/1/args/10",
            json!("--v=5"),
            "names of their claims",
        ),
    ]
}

fn host() -> Vec<Violation> {
    const SPEC: &str = "/spec/template/spec";
    let rows: [(&str, Value, &str); 10] = [
        ("/hostNetwork", Value::Null, "the pod's network"),
        ("/dnsPolicy", json!("ClusterFirst"), "do not resolve"),
        ("/hostPID", Value::Null, "cannot be found"),
        ("/priorityClassName", Value::Null, "node-critical"),
        ("/containers/0/volumeMounts/1/mountPropagation", json!("HostToContainer"), "propagate"),
        ("/containers/0/volumeMounts/1/mountPath", json!("/kubelet"), "another path"),
        ("/containers/0/securityContext/privileged", Value::Null, "no permission to mount"),
        ("/containers/1/securityContext/seLinuxOptions", Value::Null, "SELinux"),
        ("/nodeSelector", json!({}), "other operating systems"),
        ("/tolerations", json!([]), "every node"),
    ];
    let pointer = |path: &str| -> &'static str { String::leak(format!("{SPEC}{path}")) };
    rows.into_iter()
        .map(|(path, value, words)| ("the node plugin", NODES, pointer(path), value, words))
        .collect()
}

/// Sets the value at `pointer`, or removes it if `value` is null.
fn set_value(objects: &mut Objects, (kind, name): (&str, &str), pointer: &str, value: Value) {
    let named = |object: &&mut Value| object["kind"] == kind && object["metadata"]["name"] == name;
    let object = objects.0.iter_mut().find(named).unwrap_or_else(|| panic!("no {kind} {name}"));
    let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
    match object.pointer_mut(parent) {
        Some(Value::Object(map)) if value.is_null() => {
            map.remove(key).unwrap_or_else(|| panic!("{kind} {name} has no {pointer}"));
        }
        Some(Value::Object(map)) => {
            map.insert(key.to_owned(), value);
        }
        Some(Value::Array(list)) => {
            let index: usize = key.parse().expect("an index");
            assert!(index < list.len(), "{kind} {name} has no {pointer}");
            if value.is_null() {
                list.remove(index);
            } else {
                list[index] = value;
            }
        }
        _ => panic!("{kind} {name} has no {parent}"),
    }
}

fn expect_detected(set: &str, violations: Vec<Violation>) {
    let rendered = render(set);
    for (rule, object, pointer, value, message) in violations {
        let (name, check) = RULES.iter().find(|(name, _)| name.starts_with(rule)).expect("a rule");
        let mut objects = rendered.clone();
        set_value(&mut objects, object, pointer, value.clone());
        let found = check(&objects);
        assert!(
            found.iter().any(|mistake| mistake.contains(message)),
            "{name}: {value} at {pointer} of {object:?} was not detected: {found:?}"
        );
    }
}

#[test]
fn each_rule_detects_its_violations() {
    let violations = violations();
    for (name, _) in RULES {
        assert!(
            violations.iter().any(|(rule, ..)| name.starts_with(rule)),
            "no violation of {name:?} is tested"
        );
    }
    expect_detected("everything", violations);
}

#[test]
fn violations_with_a_ledger_on_the_host_are_detected() {
    let spec = "/spec/template/spec";
    let pointer = |path: &str| -> &'static str { String::leak(format!("{spec}{path}")) };
    expect_detected(
        "host-path",
        vec![
            ("the ledger", CONTROLLERS, pointer("/nodeSelector"), Value::Null, "without its data"),
            (
                "the ledger",
                CONTROLLERS,
                pointer("/containers/0/volumeMounts/2/subPathExpr"),
                Value::Null,
                "with another replica",
            ),
            (
                "containers that",
                CONTROLLERS,
                pointer("/initContainers/0/securityContext/capabilities/add/0"),
                json!("SYS_ADMIN"),
                "adds capabilities",
            ),
        ],
    );
}
