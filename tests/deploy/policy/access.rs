//! Permissions and secrets.

use serde_json::Value;

use crate::objects::{Objects, Workload, list, name, text};

/// Verbs that allow a role to extend its own permissions.
const ESCALATING_VERBS: [&str; 3] = ["bind", "escalate", "impersonate"];
/// Suffixes of Secrets that are not in the chart: the Job or cert-manager creates them, and the user the
/// appliance's.
const EXTERNAL_SECRETS: [&str; 4] = ["-controller-tls", "-operator-tls", "-node-ca", "-appliance"];
/// The plugin creates them, so a pod has to start without them.
const OF_PLUGIN: [&str; 2] = ["rds-csi-recovery", "rds-csi-rotated-keys"];
/// Part of the first line of a PEM private key. Split, so that scanners for secrets do not report this file.
const PRIVATE_KEY: &str = concat!("PRIVATE ", "KEY-----");

fn rules(objects: &Objects) -> impl Iterator<Item = (&Value, &Value)> {
    let roles = objects.of_kind("ClusterRole").chain(objects.of_kind("Role"));
    roles.flat_map(|role| list(role, "rules").iter().map(move |rule| (role, rule)))
}

fn has(rule: &Value, field: &str, word: &str) -> bool {
    list(rule, field).iter().any(|value| value == word)
}

pub(super) fn no_wildcards(objects: &Objects) -> Vec<String> {
    let mut found = Vec::new();
    for (role, rule) in rules(objects) {
        for field in ["apiGroups", "resources", "verbs", "nonResourceURLs", "resourceNames"] {
            if list(rule, field).iter().any(|value| value.as_str().is_some_and(|word| word.contains('*'))) {
                found.push(format!("{}: a wildcard in {field}", name(role)));
            }
        }
        let verbs = ESCALATING_VERBS.iter().filter(|verb| has(rule, "verbs", verb));
        found.extend(verbs.map(|verb| format!("{}: {verb}", name(role))));
    }
    found
}

/// A role that may write pods can replace their images, also those of privileged pods.
pub(super) fn no_pods_written(objects: &Objects) -> Vec<String> {
    let writes = |(_, rule): &(&Value, &Value)| {
        has(rule, "resources", "pods")
            && ["create", "update", "patch"].iter().any(|verb| has(rule, "verbs", verb))
    };
    rules(objects).filter(writes).map(|(role, _)| format!("{}: writes pods", name(role))).collect()
}

/// The Job for certificates has the authority's key, so it runs only on the controllers' nodes.
pub(super) fn keys_stay_on_trusted_nodes(objects: &Objects) -> Vec<String> {
    let selector = |workload: &Workload<'_>| workload.spec()["nodeSelector"].clone();
    let workloads = objects.workloads();
    let controllers = workloads.iter().find(|workload| text(workload.object, "kind") == "StatefulSet");
    let trusted = controllers.map(selector).unwrap_or_default();
    let others = workloads.iter().filter(|workload| !workload.is_node() && selector(workload) != trusted);
    others
        .map(|workload| format!("{}: runs on other nodes than the controllers", name(workload.object)))
        .collect()
}

/// RBAC cannot restrict `create` to a name, but it can restrict reads and updates.
pub(super) fn secrets_by_name(objects: &Objects) -> Vec<String> {
    let is_open = |(role, rule): &(&Value, &Value)| {
        has(rule, "resources", "secrets")
            && (text(role, "kind") == "ClusterRole"
                || list(rule, "resourceNames").is_empty() && list(rule, "verbs") != ["create"])
    };
    rules(objects).filter(is_open).map(|(role, _)| format!("{}: any Secret", name(role))).collect()
}

pub(super) fn no_secret_values(objects: &Objects) -> Vec<String> {
    let secrets = objects.of_kind("Secret").map(name);
    let keys = objects.0.iter().filter(|object| object.to_string().contains(PRIVATE_KEY)).map(name);
    let variables = objects.workloads().into_iter().flat_map(|workload| {
        let of = |container: &Value| {
            let names = list(container, "env").iter().filter(|variable| !text(variable, "value").is_empty());
            let is_secret =
                |name: &str| ["KEY", "TOKEN", "PASS", "SECRET"].iter().any(|word| name.contains(word));
            let secret =
                names.map(|variable| text(variable, "name").to_uppercase()).filter(|name| is_secret(name));
            secret.map(|variable| format!("{}: {variable}", workload.place(container))).collect::<Vec<_>>()
        };
        workload.containers().flat_map(of).collect::<Vec<_>>()
    });
    secrets.chain(keys).chain(variables).collect()
}

fn is_required(source: &&Value) -> bool {
    !(OF_PLUGIN.contains(&text(source, "name")) && source["optional"] == true)
}

/// References to service accounts, ConfigMaps, roles and Secrets.
pub(super) fn references(objects: &Objects) -> Vec<String> {
    let mut found = Vec::new();
    let mut expect = |from: &Value, kind: &str, wanted: &str| {
        if objects.find(kind, wanted).is_none() {
            found.push(format!("{} refers to {kind} {wanted:?}, which does not exist", name(from)));
        }
    };
    for workload in objects.workloads() {
        expect(workload.object, "ServiceAccount", text(workload.spec(), "serviceAccountName"));
        for volume in list(workload.spec(), "volumes") {
            for source in list(volume, "projected/sources") {
                if let Some(config_map) = source.get("configMap").filter(is_required) {
                    expect(workload.object, "ConfigMap", text(config_map, "name"));
                }
            }
        }
    }
    for binding in objects.of_kind("ClusterRoleBinding").chain(objects.of_kind("RoleBinding")) {
        expect(binding, text(binding, "roleRef/kind"), text(binding, "roleRef/name"));
        for subject in list(binding, "subjects") {
            expect(binding, text(subject, "kind"), text(subject, "name"));
        }
    }
    for workload in objects.workloads() {
        let sources =
            list(workload.spec(), "volumes").iter().flat_map(|volume| list(volume, "projected/sources"));
        for secret in sources
            .filter_map(|source| source.get("secret").filter(is_required))
            .map(|secret| text(secret, "name"))
        {
            if !EXTERNAL_SECRETS.iter().any(|end| secret.ends_with(end)) {
                found.push(format!(
                    "{} mounts the Secret {secret:?}, which does not exist",
                    name(workload.object)
                ));
            }
        }
    }
    found
}

/// A node's kubelet may read all of every Secret that its pods mount, so node plugins mount no key. They
/// never call the API server, so they have no permissions.
pub(super) fn nodes_are_unprivileged(objects: &Objects) -> Vec<String> {
    let mut found = Vec::new();
    for workload in objects.workloads().into_iter().filter(|workload| workload.is_node()) {
        let account = text(workload.spec(), "serviceAccountName");
        if workload.spec()["automountServiceAccountToken"] != false {
            found.push(format!("{}: has a token for the API server", name(workload.object)));
        }
        let bindings = objects.of_kind("ClusterRoleBinding").chain(objects.of_kind("RoleBinding"));
        let bound = bindings.filter(|binding| {
            list(binding, "subjects").iter().any(|subject| text(subject, "name") == account)
        });
        found.extend(bound.map(|binding| format!("{}: gives the node plugins permissions", name(binding))));
        for volume in list(workload.spec(), "volumes") {
            if volume.get("secret").is_some() {
                found.push(format!("{}: mounts a whole Secret", name(workload.object)));
            }
            for secret in list(volume, "projected/sources").iter().filter_map(|source| source.get("secret")) {
                let items: Vec<_> = list(secret, "items").iter().map(|item| text(item, "key")).collect();
                if items != ["ca.crt"] || !text(secret, "name").ends_with("-node-ca") {
                    found.push(format!(
                        "{}: mounts {items:?} of {}",
                        name(workload.object),
                        text(secret, "name")
                    ));
                }
            }
        }
    }
    found
}

pub(super) fn webhooks_are_narrow(objects: &Objects) -> Vec<String> {
    let kinds = ["ValidatingWebhookConfiguration", "MutatingWebhookConfiguration"];
    let configurations = kinds.iter().flat_map(|kind| objects.of_kind(kind));
    let mut found = Vec::new();
    for configuration in configurations {
        for webhook in list(configuration, "webhooks") {
            let mut expect = |holds: bool, what: &str| {
                if !holds {
                    found.push(format!("{}: {what}", text(webhook, "name")));
                }
            };
            expect(text(webhook, "failurePolicy") == "Ignore", "does not fail open");
            expect(webhook["timeoutSeconds"].as_u64().is_some_and(|limit| limit <= 2), "has a long timeout");
            let rule = &webhook["rules"][0];
            let is_for_new_vms =
                list(rule, "resources") == ["virtualmachines"] && list(rule, "operations") == ["CREATE"];
            expect(
                is_for_new_vms || webhook["objectSelector"]["matchLabels"]["kubevirt.io"] == "hotplug-disk",
                "selects other pods",
            );
            let excluded = &webhook["namespaceSelector"]["matchExpressions"][0];
            expect(
                text(excluded, "operator") == "NotIn" && has(excluded, "values", "kube-system"),
                "selects kube-system",
            );
            let is_deletion = has(rule, "operations", "DELETE");
            expect(is_for_new_vms || list(rule, "resources") == ["pods"], "matches other resources");
            expect(
                !is_deletion
                    || text(&webhook["matchConditions"][0], "expression").contains("kubevirt-controller"),
                "denies deletions by others than KubeVirt",
            );
            let service = text(webhook, "clientConfig/service/name");
            expect(objects.find("Service", service).is_some(), "has no Service");
        }
    }
    found
}
