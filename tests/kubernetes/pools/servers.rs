//! The pools beside `default`, their classes, and the zones of the nodes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::tools;

use crate::cluster::network::GATEWAY;
use crate::cluster::{Cluster, NODES, ZONE};
use crate::driver::{self, RELEASE};
use crate::volumes::linux::{self, Server};

/// The other nodes are in zone a.
pub(super) const NODE_IN_ZONE_B: &str = NODES[2];

/// Name, size in MiB, and zone.
const POOLS: [(&str, u64, Option<&str>); 5] = [
    ("fast", 65_536, None),
    ("old", 1_024, None),
    ("small", 64, Some("b")),
    ("zone-a", 3_072, Some("a")),
    ("zone-b", 6_144, Some("b")),
];

pub(super) fn directory(cluster: &Cluster, pool: &str) -> PathBuf {
    cluster.directory.join(format!("volumes/{pool}.pool"))
}

/// The chart's values for the pools and their classes.
pub(super) struct Values(Value);

/// Starts the servers, and adds them to the running installation.
pub(super) fn add(cluster: &mut Cluster) -> Result<Values> {
    cluster.kubectl(&["label", "node", NODE_IN_ZONE_B, "--overwrite", &format!("{}=b", ZONE.0)])?;
    let host_key = fs::read_to_string(cluster.directory.join("appliance-host.pub"))?;
    let mut values = Values(json!({"storageClasses": driver::chart_values("appliance")["storageClasses"]}));
    for ((name, size_mib, zone), number) in POOLS.into_iter().zip(1..) {
        let server = Server {
            prefix: format!("{name}-"),
            directory: directory(cluster, name),
            capacity_bytes: size_mib << 20,
            ssh_port: linux::SSH_PORT + number,
            nvme_port: linux::NVME_PORT + number,
        };
        fs::create_dir(&server.directory)?;
        // The nodes look for the files of all pools in one directory.
        symlink(format!("{name}.pool/{name}"), server.directory.with_file_name(name))?;
        server.start(cluster, &tools::rds_csi()?)?;
        let entry = &mut values.0["appliances"][name];
        *entry = json!({"address": GATEWAY, "sshUser": "root", "sshPort": server.ssh_port, "nvmePort": server.nvme_port,
                        "hostKeys": host_key.trim(), "basePath": format!("/{name}/csi")});
        if let Some(zone) = zone {
            entry["topology"] = json!({ZONE.0: zone});
        }
    }
    for (name, mode, parameters) in [
        ("rds-fast", "Immediate", json!({"pools": "fast"})),
        ("rds-written", "Immediate", json!({"pools": "fast", "preallocated": "true"})),
        ("rds-old", "Immediate", json!({"pools": "old"})),
        ("rds-changed", "Immediate", json!({"pools": "default", "fsType": "ext4"})),
        ("rds-gone", "Immediate", json!({"pools": "fast"})),
        ("rds-zone-b", "Immediate", json!({"pools": "zone-b"})),
        ("rds-small", "WaitForFirstConsumer", json!({"pools": "small"})),
        ("rds-zones", "WaitForFirstConsumer", json!({"pools": "zone-a,zone-b"})),
    ] {
        values.classes()?.push(json!({"name": name, "volumeBindingMode": mode, "parameters": parameters}));
    }
    values.apply(cluster)?;
    cluster.print(&format!("the installation has {} more pools", POOLS.len()));
    Ok(values)
}

impl Values {
    fn classes(&mut self) -> Result<&mut Vec<Value>> {
        self.0["storageClasses"].as_array_mut().context("no classes")
    }

    /// Deletes the class, which [`Self::apply`] creates again with these parameters.
    pub(super) fn replace_class(&mut self, cluster: &Cluster, name: &str, parameters: Value) -> Result<()> {
        let class =
            self.classes()?.iter_mut().find(|class| class["name"] == name).context("no such class")?;
        class["parameters"] = parameters;
        cluster.kubectl(&["delete", "storageclass", name]).map(drop)
    }

    pub(super) fn close(&mut self, pool: &str) {
        self.0["appliances"][pool]["closed"] = json!(true);
    }

    pub(super) fn apply(&self, cluster: &Cluster) -> Result<()> {
        fs::write(cluster.directory.join("pools.yaml"), self.0.to_string())?;
        cluster.shell(&format!(
            "helm upgrade {RELEASE} target/install/rds-csi.tgz --namespace {RELEASE} --reset-then-reuse-values --values pools.yaml"
        ))?;
        cluster.all_ready()
    }
}

/// The claim's PersistentVolume names this pool, which has its file.
pub(super) fn expect_in(cluster: &Cluster, claim: &str, pool: &str) -> Result<()> {
    let volume = cluster.in_namespace(&["get", "pvc", claim, "--output=jsonpath={.spec.volumeName}"])?;
    let found =
        cluster.kubectl(&["get", "pv", &volume, "--output=jsonpath={.spec.csi.volumeAttributes.pool}"])?;
    ensure!(found == pool, "{claim} is in the pool {found:?}, not in {pool}");
    ensure!(
        directory(cluster, pool).join(format!("{pool}/csi/{volume}.img")).exists(),
        "{pool} lacks {volume}"
    );
    Ok(())
}
