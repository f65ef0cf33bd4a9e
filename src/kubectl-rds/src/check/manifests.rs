//! The chart's objects, installed or rendered, and the documents in them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::json::partial;
use crate::objects::{self, Header, Labels, Metadata, PersistentVolume, Pod, Workload};

#[derive(Debug, Default)]
pub(super) struct Manifests {
    pub(super) config_maps: Vec<ConfigMap>,
    pub(super) stateful_sets: Vec<Workload>,
    pub(super) daemon_sets: Vec<Workload>,
    pub(super) pods: Vec<Pod>,
    pub(super) persistent_volumes: Vec<PersistentVolume>,
    /// The names of the StorageClasses.
    pub(super) classes: BTreeSet<String>,
    /// The values that Helm has rendered the objects with; `None` for installed objects.
    pub(super) values: Option<Values>,
}

impl Manifests {
    pub(super) fn read(all: Vec<Value>) -> Self {
        let mut found = Self::default();
        for object in all {
            match Header::of(&object).kind.as_str() {
                "ConfigMap" => found.config_maps.push(objects::read(object)),
                "StatefulSet" => found.stateful_sets.push(objects::read(object)),
                "DaemonSet" => found.daemon_sets.push(objects::read(object)),
                "Pod" => found.pods.push(objects::read(object)),
                "PersistentVolume" => found.persistent_volumes.push(objects::read(object)),
                "StorageClass" => drop(found.classes.insert(Header::of(&object).metadata.name)),
                "Values" => found.values = objects::read::<ValuesObject>(object).values,
                _ => {}
            }
        }
        found
    }
}

partial! {
    "camelCase";

    struct ConfigMap { metadata: Metadata, data: ConfigFiles }
    struct ConfigFiles {
        #[serde(rename = "controller.toml")]
        controller: Option<String>,
    }

    /// What the template that `helm.rs` adds to the chart renders.
    struct ValuesObject { values: Option<Values> }
    struct Values {
        appliance: ApplianceValues,
        /// Aliases of the values in `appliance`, by their names.
        rds: BTreeMap<String, Value>,
        /// With those of `pools`.
        appliances: BTreeMap<String, ApplianceValues>,
        pools: BTreeMap<String, Value>,
        raft_data: LedgerValues,
        node: NodeValues,
        snapshots: SnapshotValues,
    }
    struct ApplianceValues {
        address: String,
        #[serde(rename = "managementIP")]
        management_ip: String,
        #[serde(rename = "storageIP")]
        storage_ip: String,
    }
    struct LedgerValues { nodes: Vec<String>, storage_class_name: String, host_path: String }
    struct NodeValues { modules: Option<Vec<String>> }
    struct SnapshotValues {
        /// A boolean, or `auto`.
        enabled: Value,
    }
}

partial! {
    "snake_case";

    /// `controller.toml`.
    struct Config {
        /// This and the next two are the short form of the default appliance.
        appliance: Option<Login>,
        volumes: Volumes,
        topology: Labels,
        appliances: BTreeMap<String, ApplianceConfig>,
        require_detach_proof: Option<bool>,
        timing: Timing,
        hotplug: Hotplug,
    }
    struct ApplianceConfig { login: Login, volumes: Volumes, labels: Labels, topology: Labels }
    struct Login { kind: String, address: String, port: u64, user: String, pair: PairConfig }
    struct PairConfig { servers: Vec<String> }
    struct Volumes { nvme_address: String, nvme_port: u64 }
    struct Timing { heartbeat_ms: u64, election_min_ms: u64, election_max_ms: u64 }
    struct Hotplug { kubevirt_namespace: Option<String> }
}
