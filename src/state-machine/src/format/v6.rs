//! What release 0.2.0 appends to the state of [`super::v2`], at cluster version 6. Nothing here changes: neither an order nor
//! a name.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use types::{BootId, ByteSize, Generation, NodeId, SnapshotId, VolumeId};

use super::frozen::{Frozen, frozen, live};
use super::v2::{Attachment, Problem};
use crate::LedgerTime;

/// A piece of a backup of version 1 has none of the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    machines: Machines,
    cuts: Cuts,
    copies: Copies,
}

#[derive(Default, Serialize, Deserialize)]
struct Cuts {
    enabled: bool,
    pending: BTreeMap<VolumeId, BTreeMap<NodeId, Detachment>>,
}

#[derive(Default, Serialize, Deserialize)]
struct Copies {
    snapshots: BTreeMap<SnapshotId, Snapshot>,
    sources: BTreeMap<VolumeId, Source>,
    failures: VecDeque<(Generation, Problem)>,
}

impl State {
    pub(super) fn freeze(state: &live::State) -> Option<Self> {
        let mut cuts =
            Cuts { enabled: state.appliance(&Default::default()).has_cuts, pending: BTreeMap::new() };
        let mut copies = Copies::default();
        for (id, volume) in &state.volumes {
            if let Some(source) = &volume.source {
                copies.sources.insert(id.clone(), Source::freeze(source)?);
            }
            for (node, attachment) in &volume.attachments {
                if let Some(cut) = &attachment.cut {
                    cuts.pending
                        .entry(id.clone())
                        .or_default()
                        .insert(node.clone(), Detachment::freeze(cut)?);
                }
            }
        }
        for (id, snapshot) in state.snapshots().iter() {
            copies.snapshots.insert(id.clone(), Snapshot::freeze(snapshot)?);
        }
        for (generation, problem) in &state.copies.failures {
            copies.failures.push_back((*generation, Problem::freeze(problem)?));
        }
        Some(Self { machines: Machines::freeze(&state.machines)?, cuts, copies })
    }

    pub(super) fn thaw_into(self, state: &mut live::State) {
        let Self { machines, cuts, copies } = self;
        state.machines = machines.thaw();
        state.appliances.update(&Default::default(), |appliance| appliance.has_cuts = cuts.enabled);
        for (id, nodes) in cuts.pending {
            for (node, cut) in nodes {
                if let Some(attachment) = state.volumes.attachment_mut(&id, &node) {
                    attachment.cut = Some(Box::new(cut.thaw()));
                }
            }
        }
        for (id, source) in copies.sources {
            if let Some(volume) = state.volumes.get_mut(&id) {
                volume.source = Some(source.thaw());
            }
        }
        for snapshot in copies.snapshots.into_values() {
            state.copies.snapshots.insert(snapshot.thaw());
        }
        let failures = copies.failures.into_iter().map(|(generation, problem)| (generation, problem.thaw()));
        state.copies.failures = failures.collect();
    }
}

frozen! {
    #[derive(Default)]
    struct Machines {
        replaced: BTreeMap<NodeId, VecDeque<ReplacedBoot>>,
        conflicts: BTreeMap<NodeId, BTreeMap<BootId, LedgerTime>>,
        beside: BTreeMap<NodeId, Beside>,
    };

    struct ReplacedBoot { boot: BootId, attachments: BTreeMap<VolumeId, Attachment> };

    struct Beside { boots: VecDeque<BootId>, seen: LedgerTime };

    struct Detachment { by: String, evidence: String } derived { cause };

    struct Snapshot {
        id: SnapshotId,
        content: SnapshotContent,
        phase: SnapshotPhase,
        generation: Generation,
        problem: Option<Problem>,
    } added { appliance, reserved_percent, trash_seconds };

    struct SnapshotContent { sizes: BTreeMap<VolumeId, ByteSize>, taken_at_ms: u64 };

    enum SnapshotPhase { Creating, Ready, Deleting };

    enum Source { Volume(id: VolumeId), Snapshot(id: SnapshotId) };
}
