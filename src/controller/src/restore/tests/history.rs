//! Random requests, and the objects that Kubernetes has after them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;

use proptest::prelude::Rng;
use proptest::test_runner::TestRng;
use serde_json::{Value, json};
use state_machine::*;

use super::cluster::{Cluster, NODES, nqn_prefix, parameters};
use super::machine::Machine;
use crate::restore::backup;

/// So few that names are used again after their deletion.
const NAMES: u32 = 3;
const SIZE_STEP_BYTES: u64 = 64 << 10;
const MODE: AttachmentMode = AttachmentMode {
    access_mode: AccessMode::MultiNodeMultiWriter,
    access_type: AccessType::Block,
    read_only: false,
};

#[derive(Default)]
pub(super) struct Kubernetes {
    volumes: BTreeMap<VolumeId, PersistentVolume>,
    pub(super) snapshots: BTreeSet<SnapshotId>,
}

struct PersistentVolume {
    size_bytes: u64,
    is_preallocated: bool,
    attachments: BTreeMap<NodeId, Generation>,
}

impl Kubernetes {
    /// Each request to this ledger has got its response.
    fn after(ledger: &State) -> Self {
        let object = |volume: &Volume| PersistentVolume {
            size_bytes: volume.size.bytes(),
            is_preallocated: volume.parameters.is_preallocated,
            attachments: volume
                .attachments
                .iter()
                .map(|(node, held)| (node.clone(), held.generation))
                .collect(),
        };
        Self {
            volumes: ledger.volumes().values().map(|volume| (volume.id.clone(), object(volume))).collect(),
            snapshots: ledger.snapshots().keys().cloned().collect(),
        }
    }

    pub(super) fn summary(&self) -> Vec<(VolumeId, u64, BTreeMap<NodeId, Generation>)> {
        self.volumes.iter().map(|(id, it)| (id.clone(), it.size_bytes, it.attachments.clone())).collect()
    }

    pub(super) fn objects(&self) -> String {
        let mut items: Vec<Value> = Vec::new();
        for (id, volume) in &self.volumes {
            let attributes = json!({
                "volumePath": "/csi", "nqn": Nqn::of_volume(&nqn_prefix(), id).unwrap(),
                "preallocated": volume.is_preallocated.to_string(),
            });
            items.push(json!({ "kind": "PersistentVolume", "metadata": { "name": id }, "spec": {
                "accessModes": ["ReadWriteMany"], "volumeMode": "Block", "capacity": { "storage": volume.size_bytes.to_string() },
                "csi": { "driver": csi::DRIVER_NAME, "volumeHandle": id, "volumeAttributes": attributes },
            }}));
            items.extend(volume.attachments.iter().map(|(node, generation)| {
                json!({
                    "kind": "VolumeAttachment",
                    "metadata": { "name": format!("{id}-{node}"), "creationTimestamp": format!("{:09}", generation.0) },
                    "spec": { "attacher": csi::DRIVER_NAME, "nodeName": node, "source": { "persistentVolumeName": id } },
                    "status": { "attached": true, "attachmentMetadata": { "generation": generation.to_string() } },
                })
            }));
        }
        items.extend(self.snapshots.iter().map(|id| {
            json!({
                "kind": "VolumeSnapshotContent", "metadata": { "name": id },
                "spec": { "driver": csi::DRIVER_NAME, "source": {} }, "status": { "snapshotHandle": id },
            })
        }));
        json!({ "items": items }).to_string()
    }
}

pub(super) struct History {
    /// One after each entry that has changed the ledger.
    pub(super) backups: Vec<String>,
    pub(super) kubernetes: Kubernetes,
}

impl History {
    pub(super) async fn random(machine: &Machine, random: &mut TestRng, requests: usize) -> Self {
        let (mut cluster, mut kubernetes) = (Cluster::first(machine).await, Kubernetes::default());
        cluster.states = vec![cluster.ledger.clone()];
        for number in 0..requests {
            cluster.apply(request(&cluster, random));
            cluster.finish().await;
            kubernetes = Kubernetes::after(&cluster.ledger);
            // Each pod writes, so that no volume that was made again has the content of the earlier one.
            for (id, _) in kubernetes.volumes.iter().filter(|(_, volume)| !volume.attachments.is_empty()) {
                let file = File::options().write(true).open(machine.path(&format!("csi/{id}.img"))).unwrap();
                file.write_all_at(format!("after request {number}").as_bytes(), 0).unwrap();
            }
        }
        Self { backups: cluster.states.iter().map(backup_of).collect(), kubernetes }
    }
}

pub(super) fn backup_of(ledger: &State) -> String {
    String::from_utf8(backup::encode(ledger, "lost".to_owned()).unwrap()).unwrap()
}

fn request(Cluster { ledger, states, .. }: &Cluster, random: &mut TestRng) -> Command {
    let mut below = |limit: u32| random.next_u32() % limit;
    let name = |number: u32| VolumeName::parse(&format!("pvc-00000000-0000-4000-8000-{number:012}")).unwrap();
    let (own, other) = (name(below(NAMES)), name(below(NAMES)));
    let (id, snapshot) = (VolumeId::for_name(&own), SnapshotId::for_name(&other));
    let Some(volume) = ledger.volume(&id) else {
        let parameters = VolumeParameters { is_preallocated: below(2) == 0, ..parameters() };
        // A name has its claim's UID, so Kubernetes never uses it again for a smaller volume. That case has its own test.
        let earlier = states.iter().rev().find_map(|state| state.volume(&id));
        let required = earlier.map_or(ByteSize::exactly(SIZE_STEP_BYTES).unwrap(), |volume| volume.size);
        let appliance = ApplianceName::default();
        let sources = [Source::Snapshot(snapshot), Source::Volume(VolumeId::for_name(&other))];
        let source = sources.into_iter().find(|source| ledger.appliance_of(source).is_some());
        return Command::CreateVolume {
            id,
            name: own,
            required,
            limit_bytes: None,
            parameters,
            source,
            appliance,
            tenant: None,
        };
    };
    let node = NodeId::parse(NODES[below(2) as usize]).unwrap();
    match below(8) {
        0 => {
            let required = ByteSize::exactly(volume.size.bytes() + SIZE_STEP_BYTES).unwrap();
            Command::ExpandVolume { volume: id, required, limit_bytes: None }
        }
        1 | 2 if ledger.snapshots().contains_key(&snapshot) => Command::DeleteSnapshot { id: snapshot },
        1 | 2 => Command::CreateSnapshot { id: snapshot, volumes: [id].into(), reserved_percent: None },
        3 | 4 if volume.attachments.is_empty() => Command::DeleteVolume { volume: id, claim: None },
        _ if volume.attachments.contains_key(&node) => Command::unpublish(id, Some(node), true),
        _ => Command::publish(id, node, MODE, Observed::default(), None),
    }
}
