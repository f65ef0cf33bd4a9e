//! What is backed up: five volumes, and a pod that keeps writing to them.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::kubevirt;
use crate::cluster::{Cluster, NAMESPACE, NODES};
use crate::driver::objects;

const POD: &str = "writer";
/// The VM, and its claim.
pub(super) const VM: &str = "web";

struct Volume {
    name: &'static str,
    class: &'static str,
    /// Where the pod has it.
    path: &'static str,
    size_mib: u64,
    /// It begins with this much random data. A counter follows, and then what the pod overwrites again and again.
    data_mib: u64,
    is_in_group: bool,
}

const VOLUMES: [Volume; 5] = [
    Volume { name: VM, class: "rds-vm", path: "/dev/web", size_mib: 192, data_mib: 190, is_in_group: false },
    Volume {
        name: "files",
        class: "rds-ext4",
        path: "/files",
        size_mib: 64,
        data_mib: 24,
        is_in_group: false,
    },
    Volume { name: "data", class: "rds-ext4", path: "/data", size_mib: 64, data_mib: 24, is_in_group: true },
    Volume {
        name: "journal",
        class: "rds-xfs",
        path: "/journal",
        size_mib: 320,
        data_mib: 24,
        is_in_group: true,
    },
    Volume { name: "log", class: "rds-vm", path: "/dev/log", size_mib: 32, data_mib: 30, is_in_group: true },
];

pub(super) const COUNT: usize = VOLUMES.len();

impl Volume {
    fn is_block(&self) -> bool {
        self.path.starts_with("/dev/")
    }

    fn file(&self) -> String {
        if self.is_block() { self.path.to_owned() } else { format!("{}/file", self.path) }
    }

    /// A command that writes its input from this MiB on.
    fn write_at(&self, mebibyte: u64) -> String {
        format!("dd of={} bs=1M seek={mebibyte} iflag=fullblock conv=notrunc,fsync 2>/dev/null", self.file())
    }

    fn claim(&self) -> Value {
        let (access, mode) =
            if self.is_block() { ("ReadWriteMany", "Block") } else { ("ReadWriteOnce", "Filesystem") };
        let mut claim = objects::claim(self.name, self.class, access, mode);
        claim["spec"]["resources"]["requests"]["storage"] = json!(format!("{}Mi", self.size_mib));
        claim["metadata"]["labels"] = json!({"app": self.name});
        if self.is_in_group {
            claim["metadata"]["labels"]["velero.io/volume-group"] = json!("database");
        }
        claim
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Content {
    checksum: String,
    counter: u64,
}

/// By the names of the claims.
pub(super) type Contents = BTreeMap<&'static str, Content>;

pub(super) async fn create(cluster: &Cluster) -> Result<()> {
    let vm = json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine",
                    "metadata": {"name": VM, "namespace": NAMESPACE, "labels": {"app": VM}},
                    "spec": {"runStrategy": "Halted", "template": {"spec": kubevirt::vmi_spec(VM)}}});
    cluster.apply(&Vec::from_iter(VOLUMES.iter().map(Volume::claim).chain([vm])))?;
    start(cluster)?;
    for volume in &VOLUMES {
        let (bytes, data, counter) =
            (volume.data_mib << 20, volume.write_at(0), volume.write_at(volume.data_mib));
        cluster
            .execute(POD, &format!("head -c {bytes} /dev/urandom | {data} && printf %08d 0 | {counter}"))?;
    }
    Ok(())
}

pub(super) fn start(cluster: &Cluster) -> Result<()> {
    cluster.all_bound()?;
    cluster.start_pod(&objects::pod(POD, NODES[1], &VOLUMES.map(|volume| (volume.name, volume.path))))
}

pub(super) async fn stop(cluster: &Cluster) -> Result<()> {
    cluster.stop_pod(POD).await
}

/// Lets the pod write until it ends, and waits until it has counted on each volume.
pub(super) async fn keep_writing(cluster: &Cluster) -> Result<()> {
    let write = |volume: &Volume| {
        let (counter, rest) = (volume.write_at(volume.data_mib), volume.write_at(volume.data_mib + 1));
        format!("head -c 65536 /dev/urandom | {rest}; printf %08d $n | {counter};")
    };
    let writes: String = VOLUMES.iter().map(write).collect();
    cluster.execute(POD, &format!("while n=$((n + 1)); do {writes} sleep 0.1; done >/dev/null 2>&1 &"))?;
    let has_counted = async || {
        ensure!(read(cluster)?.values().all(|content| content.counter > 0));
        Ok(())
    };
    cluster.eventually("the pod writes", has_counted).await
}

/// Gives each volume another checksum, and returns the new contents.
pub(super) fn change(cluster: &Cluster) -> Result<Contents> {
    for volume in &VOLUMES {
        cluster.execute(POD, &format!("head -c 4096 /dev/urandom | {}", volume.write_at(0)))?;
    }
    read(cluster)
}

pub(super) fn read(cluster: &Cluster) -> Result<Contents> {
    let content = |volume: &Volume| {
        let (dd, mib) = (format!("dd if={} bs=1M 2>/dev/null", volume.file()), volume.data_mib);
        let printed = cluster
            .execute(POD, &format!("{dd} count={mib} | md5sum; {dd} skip={mib} count=1 | head -c 8"))?;
        let (checksum, counter) = printed.split_once('\n').context("no checksum")?;
        let counter =
            counter.parse().with_context(|| format!("{} has the counter {counter:?}", volume.name))?;
        Ok((volume.name, Content { checksum: checksum.to_owned(), counter }))
    };
    VOLUMES.iter().map(content).collect()
}

/// Starts the pod. It has to find these checksums, and at least these counters.
pub(super) fn start_and_expect(cluster: &Cluster, expected: &Contents) -> Result<()> {
    start(cluster)?;
    cluster.in_namespace(&["get", "virtualmachine", VM])?;
    for ((name, found), expected) in read(cluster)?.iter().zip(expected.values()) {
        let is_whole = found.checksum == expected.checksum && found.counter >= expected.counter;
        ensure!(is_whole, "{name} has {found:?}, not {expected:?}");
    }
    cluster.print("all volumes have the expected checksums");
    Ok(())
}
