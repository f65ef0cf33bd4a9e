//! Checks objects of other projects' CRDs against a list of known fields. The list was written by hand from
//! their documentation, as their schemas are not available here: it finds only misspelled fields.

use serde_json::Value;

use crate::objects::text;

/// The allowed fields by kind. `*` is any key of a map or any element of a list.
const KINDS: &[(&str, &str, &[&str])] = &[
    (
        "monitoring.coreos.com/v1",
        "ServiceMonitor",
        &[
            "spec/selector/matchLabels/*",
            "spec/endpoints/*/port",
            "spec/endpoints/*/path",
            "spec/endpoints/*/interval",
            "spec/endpoints/*/relabelings/*/sourceLabels/*",
            "spec/endpoints/*/relabelings/*/targetLabel",
        ],
    ),
    (
        "monitoring.coreos.com/v1",
        "PrometheusRule",
        &[
            "spec/groups/*/name",
            "spec/groups/*/rules/*/alert",
            "spec/groups/*/rules/*/expr",
            "spec/groups/*/rules/*/for",
            "spec/groups/*/rules/*/labels/*",
            "spec/groups/*/rules/*/annotations/*",
        ],
    ),
    (
        "kubevirt.io/v1",
        "VirtualMachine",
        &[
            "spec/runStrategy",
            "spec/dataVolumeTemplates/*/metadata/name",
            "spec/dataVolumeTemplates/*/spec/source/registry/url",
            "spec/dataVolumeTemplates/*/spec/storage/storageClassName",
            "spec/dataVolumeTemplates/*/spec/storage/accessModes/*",
            "spec/dataVolumeTemplates/*/spec/storage/volumeMode",
            "spec/dataVolumeTemplates/*/spec/storage/resources/requests/storage",
            "spec/template/spec/evictionStrategy",
            "spec/template/spec/domain/memory/guest",
            "spec/template/spec/domain/devices/disks/*/name",
            "spec/template/spec/domain/devices/disks/*/disk/bus",
            "spec/template/spec/domain/devices/interfaces/*/name",
            "spec/template/spec/domain/devices/interfaces/*/masquerade",
            "spec/template/spec/networks/*/name",
            "spec/template/spec/networks/*/pod",
            "spec/template/spec/volumes/*/name",
            "spec/template/spec/volumes/*/cloudInitNoCloud/userData",
            "spec/template/spec/volumes/*/containerDisk/image",
            "spec/template/spec/volumes/*/dataVolume/name",
            "spec/template/spec/volumes/*/persistentVolumeClaim/claimName",
        ],
    ),
    ("snapshot.storage.k8s.io/v1", "VolumeSnapshotClass", &["driver", "deletionPolicy"]),
    ("projectcalico.org/v3", "Tier", &["spec/order", "spec/defaultAction"]),
    (
        "projectcalico.org/v3",
        "GlobalNetworkPolicy",
        &[
            "spec/tier",
            "spec/types/*",
            "spec/egress/*/action",
            "spec/egress/*/destination/nets/*",
            "spec/egress/*/destination/ports/*",
            "spec/egress/*/protocol",
        ],
    ),
    (
        "cilium.io/v2",
        "CiliumClusterwideNetworkPolicy",
        &[
            "spec/endpointSelector",
            "spec/egressDeny/*/toCIDR/*",
            "spec/egressDeny/*/toPorts/*/ports/*/port",
            "spec/egressDeny/*/toPorts/*/ports/*/protocol",
            "spec/enableDefaultDeny/egress",
        ],
    ),
    (
        "policy.networking.k8s.io/v1alpha1",
        "AdminNetworkPolicy",
        &[
            "spec/priority",
            "spec/subject/namespaces",
            "spec/egress/*/name",
            "spec/egress/*/action",
            "spec/egress/*/to/*/networks/*",
            "spec/egress/*/ports/*/portNumber/port",
            "spec/egress/*/ports/*/portNumber/protocol",
        ],
    ),
    ("cert-manager.io/v1", "Issuer", &["spec/selfSigned", "spec/ca/secretName"]),
    (
        "cert-manager.io/v1",
        "Certificate",
        &[
            "spec/secretName",
            "spec/commonName",
            "spec/isCA",
            "spec/duration",
            "spec/renewBefore",
            "spec/dnsNames/*",
            "spec/uris/*",
            "spec/usages/*",
            "spec/privateKey/algorithm",
            "spec/privateKey/size",
            "spec/privateKey/encoding",
            "spec/privateKey/rotationPolicy",
            "spec/issuerRef/kind",
            "spec/issuerRef/name",
        ],
    ),
];

/// Fields that every kind has.
const EVERY_KIND: &[&str] = &[
    "apiVersion",
    "kind",
    "metadata/name",
    "metadata/namespace",
    "metadata/labels/*",
    "metadata/annotations/*",
];

/// The longest common name that cert-manager accepts.
const MAX_COMMON_NAME_BYTES: usize = 64;

/// The mistakes in an object of a CRD.
pub(crate) fn mistakes(object: &Value) -> Vec<String> {
    let (version, kind) = (text(object, "apiVersion"), text(object, "kind"));
    let Some((_, _, fields)) = KINDS.iter().find(|(v, k, _)| (*v, *k) == (version, kind)) else {
        return vec![format!("{version} {kind} is not in the list of known kinds")];
    };
    let mut paths = Vec::new();
    leaves(String::new(), object, &mut paths);
    let known = |path: &&String| EVERY_KIND.iter().chain(*fields).any(|field| matches(path, field));
    let mut found: Vec<_> = paths
        .iter()
        .filter(|path| !known(path))
        .map(|path| format!("{} is not a known field", path.replace('\u{0}', "/")))
        .collect();
    if text(object, "spec/commonName").len() > MAX_COMMON_NAME_BYTES {
        found.push(format!("spec/commonName is longer than {MAX_COMMON_NAME_BYTES} bytes"));
    }
    found
}

/// Collects the paths of all values in `value`, except those of maps and lists that are not empty. Keys are
/// separated by NUL, as they may contain slashes.
fn leaves(path: String, value: &Value, found: &mut Vec<String>) {
    let below = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}\u{0}{key}") };
    match value {
        Value::Object(map) if !map.is_empty() => {
            map.iter().for_each(|(key, value)| leaves(below(key), value, found));
        }
        Value::Array(list) if !list.is_empty() => {
            list.iter()
                .enumerate()
                .for_each(|(index, value)| leaves(below(&index.to_string()), value, found));
        }
        Value::Null
        | Value::Bool(_)
        | Value::Number(_)
        | Value::String(_)
        | Value::Array(_)
        | Value::Object(_) => found.push(path),
    }
}

/// Whether a path from `leaves` matches a field of `KINDS`.
fn matches(path: &str, field: &str) -> bool {
    let (path, field): (Vec<_>, Vec<_>) = (path.split('\u{0}').collect(), field.split('/').collect());
    path.len() == field.len() && path.iter().zip(&field).all(|(key, wanted)| *wanted == "*" || key == wanted)
}
