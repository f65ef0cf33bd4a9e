//! Random command sequences: every invariant after every command, and what only a history can show.

#![allow(clippy::unwrap_used, reason = "a test may stop where it stands")]

use std::collections::BTreeMap;

use proptest::prelude::*;
use state_machine::{
    AccessMode, AccessType, AppliancePath, AttachmentMode, AttachmentPhase, BootId, ByteSize,
    CLUSTER_VERSION, Command, Connection, CutReason, Entry, Fact, FsType, Generation, HostAddress, InLayout,
    Layout, LedgerTime, MigrationId, MigrationPhase, NewData, NodeId, NodeMoment, Nqn, Observed, OffProof,
    Problem, ProblemKind, REPLACEMENT_VERSION, ReapDecision, Refusal, ReplacementAction, ReplacementResult,
    Response, Snapshot, SnapshotId, SnapshotPhase, SnapshotStep, SnapshotStepKind, Source, State, Step,
    Subject, VM_RESULT_VERSION, VmResult, VmiObservation, VolumeId, VolumeName, VolumeParameters, WantedData,
    plan,
};

const VOLUMES: [&str; 2] =
    ["pvc-00000000-0000-4000-8000-000000000001", "pvc-00000000-0000-4000-8000-000000000002"];
const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// A command in which generations, migrations and times are relative to what the ledger has.
#[derive(Debug, Clone)]
enum Draft {
    Judge {
        pick: usize,
        result: VmResult,
    },
    Create {
        volume: usize,
        gibibytes: u64,
    },
    Expand {
        volume: usize,
        gibibytes: u64,
    },
    Delete {
        volume: usize,
    },
    /// Creates, deletes or restores a snapshot, or clones a volume.
    Copy {
        volume: usize,
        what: usize,
    },
    /// Begins a replacement of one volume or of both, or gives one up.
    Replace {
        volume: usize,
        what: usize,
    },
    /// Carries out one of the planned steps, well or badly.
    Settle {
        pick: usize,
        how: usize,
    },
    /// An outcome of a generation that may have passed.
    Late {
        volume: usize,
        node: usize,
        back: u64,
        what: usize,
    },
    Publish {
        volume: usize,
        node: usize,
        mode: usize,
        seen: usize,
    },
    Unpublish {
        volume: usize,
        node: Option<usize>,
        require_proof: bool,
    },
    Register {
        node: usize,
        boot: usize,
        max_volumes: u32,
    },
    Permit {
        volume: usize,
        node: usize,
        boot: usize,
        age: u64,
    },
    Off {
        volume: usize,
        node: usize,
        boot: usize,
        age: u64,
    },
    Reap {
        volume: usize,
        node: usize,
        back: u64,
    },
    NodeOff {
        node: usize,
        volume: Option<usize>,
        back: u64,
    },
    Cut {
        volume: usize,
        node: usize,
        by_operator: bool,
    },
    Tick,
    Version {
        version: u32,
    },
}

fn drafts() -> impl Strategy<Value = Draft> {
    let (volume, node, boot) = (0..VOLUMES.len(), 0..NODES.len(), 0..3_usize);
    prop_oneof![
        3 => (volume.clone(), 1..3_u64).prop_map(|(volume, gibibytes)| Draft::Create { volume, gibibytes }),
        1 => (volume.clone(), 1..4_u64).prop_map(|(volume, gibibytes)| Draft::Expand { volume, gibibytes }),
        1 => volume.clone().prop_map(|volume| Draft::Delete { volume }),
        8 => (0..8_usize, 0..8_usize).prop_map(|(pick, how)| Draft::Settle { pick, how }),
        1 => (volume.clone(), node.clone(), 0..4_u64, 0..6_usize)
            .prop_map(|(volume, node, back, what)| Draft::Late { volume, node, back, what }),
        8 => (volume.clone(), node.clone(), 0..8_usize, 0..9_usize)
            .prop_map(|(volume, node, mode, seen)| Draft::Publish { volume, node, mode, seen }),
        4 => (volume.clone(), prop::option::weighted(0.9, node.clone()), prop::bool::weighted(0.9))
            .prop_map(|(volume, node, require_proof)| Draft::Unpublish { volume, node, require_proof }),
        3 => (node.clone(), boot.clone(), 0..3_u32)
            .prop_map(|(node, boot, max_volumes)| Draft::Register { node, boot, max_volumes }),
        5 => (volume.clone(), node.clone(), boot.clone(), 0..3_u64)
            .prop_map(|(volume, node, boot, age)| Draft::Permit { volume, node, boot, age }),
        4 => (volume.clone(), node.clone(), boot, 0..3_u64)
            .prop_map(|(volume, node, boot, age)| Draft::Off { volume, node, boot, age }),
        2 => (volume.clone(), node.clone(), 0..2_u64)
            .prop_map(|(volume, node, back)| Draft::Reap { volume, node, back }),
        2 => (volume.clone(), node.clone(), any::<bool>())
            .prop_map(|(volume, node, by_operator)| Draft::Cut { volume, node, by_operator }),
        1 => (node, prop::option::of(volume), 0..4_u64)
            .prop_map(|(node, volume, back)| Draft::NodeOff { node, volume, back }),
        7 => (0..VOLUMES.len(), 0..9_usize).prop_map(|(volume, what)| Draft::Copy { volume, what }),
        1 => (0..4_usize, prop::sample::select(vec![VmResult::Migrated, VmResult::Failed, VmResult::Unknown]))
            .prop_map(|(pick, result)| Draft::Judge { pick, result }),
        4 => (0..VOLUMES.len(), 0..7_usize).prop_map(|(volume, what)| Draft::Replace { volume, what }),
        2 => Just(Draft::Tick),
        1 => prop::sample::select(vec![1, 2, 6, 6, CLUSTER_VERSION]).prop_map(|version| Draft::Version { version }),
    ]
}

fn volume(index: usize) -> VolumeId {
    VolumeId::parse(VOLUMES[index]).unwrap()
}

fn node(index: usize) -> NodeId {
    NodeId::parse(NODES[index]).unwrap()
}

fn boot(index: usize) -> BootId {
    BootId::parse(&format!("boot-{index}")).unwrap()
}

fn size(gibibytes: u64) -> ByteSize {
    ByteSize::at_least(gibibytes << 30).unwrap()
}

/// Mostly RWX block, so that migrations happen.
fn mode(index: usize) -> AttachmentMode {
    let block =
        |access_mode| AttachmentMode { access_mode, access_type: AccessType::Block, read_only: false };
    let mount = AccessType::Mount { fs_type: FsType::Ext4 };
    match index {
        0 => block(AccessMode::SingleNodeWriter),
        1 => AttachmentMode { access_type: mount, ..block(AccessMode::SingleNodeMultiWriter) },
        2 => AttachmentMode { access_type: mount, ..block(AccessMode::MultiNodeMultiWriter) },
        3 => AttachmentMode { read_only: true, ..block(AccessMode::MultiNodeMultiWriter) },
        _ => block(AccessMode::MultiNodeMultiWriter),
    }
}

fn parameters() -> VolumeParameters {
    VolumeParameters {
        migration_timeout_seconds: 30,
        ..VolumeParameters::with_defaults(
            AppliancePath::parse("/pool/csi").unwrap(),
            HostAddress::parse("127.0.0.1").unwrap(),
            4420,
        )
    }
}

/// Turns a draft into a command for the ledger as it stands.
fn resolve(draft: Draft, state: &State, moment_ns: u64) -> Command {
    let newest = state
        .volumes()
        .values()
        .flat_map(|v| v.attachments.values().map(|a| a.generation).chain([v.generation]))
        .max()
        .unwrap_or_default();
    let moment =
        |index, age: u64| NodeMoment { boot: boot(index), since_boot_ns: moment_ns.saturating_sub(age * 7) };
    let generation_of = |v: usize, n: usize| {
        let attachment = state.volume(&volume(v)).and_then(|v| v.attachments.get(&node(n)));
        attachment.map_or(newest, |a| a.generation)
    };
    match draft {
        Draft::Create { volume: v, gibibytes } => Command::CreateVolume {
            id: volume(v),
            name: VolumeName::parse(VOLUMES[v]).unwrap(),
            required: size(gibibytes),
            limit_bytes: None,
            parameters: parameters(),
            source: None,
            appliance: Default::default(),
            tenant: None,
        },
        Draft::Expand { volume: v, gibibytes } => {
            Command::ExpandVolume { volume: volume(v), required: size(gibibytes), limit_bytes: None }
        }
        Draft::Delete { volume: v } => Command::DeleteVolume { volume: volume(v), claim: None },
        Draft::Settle { pick, how } => settle(state, pick, how),
        Draft::Late { volume: v, node: n, back, what } => {
            let generation = Generation(newest.0.saturating_sub(back));
            late(volume(v), node(n), generation, what)
        }
        Draft::Publish { volume: v, node: n, mode: m, seen }
            if m % 2 == 0 && state.may_return_to(&volume(v), &node(n)) =>
        {
            Command::Publish {
                volume: volume(v),
                node: node(n),
                mode: mode(m),
                observed: observed(seen),
                exported: None,
                is_returning: true,
            }
        }
        Draft::Publish { volume: v, node: n, mode: m, seen } => {
            let exported = state.grantable_at_once(&volume(v)).map(|volume| volume.generation);
            let exported = [None, exported, exported.and(Some(newest))][(m + seen) % 3];
            let migrating =
                (seen % 2 == 1 && state.cluster_version() >= VM_RESULT_VERSION).then(Box::default);
            Command::publish(volume(v), node(n), mode(m), Observed { migrating, ..observed(seen) }, exported)
        }
        Draft::Judge { .. } if state.cluster_version() < VM_RESULT_VERSION => Command::Tick,
        Draft::Judge { pick, result } => {
            let migration = MigrationId((state.ended_migrations().len() + pick / 2) as u64);
            Command::JudgeMigration { volume: volume(pick % 2), migration, result }
        }
        Draft::Unpublish { volume: v, node: Some(0), require_proof: true }
            if state.cluster_version() >= 6 =>
        {
            Command::Unpublish {
                volume: volume(v),
                node: Some(node(0)),
                require_proof: true,
                only_if_disconnected: true,
            }
        }
        Draft::Unpublish { volume: v, node: n, require_proof } => {
            Command::unpublish(volume(v), n.map(node), require_proof)
        }
        Draft::Register { node: n, boot: b, max_volumes } => Command::RegisterNode {
            node: node(n),
            boot: boot(b),
            replaces: state.nodes().get(&node(n)).map(|node| node.boot.clone()),
            host_nqn: Nqn::parse("nqn.2014-08.org.nvmexpress:uuid:x").unwrap(),
            max_volumes,
        },
        Draft::Permit { volume: v, node: n, boot: b, age } => {
            let generation = generation_of(v, n);
            Command::PermitConnect { volume: volume(v), node: node(n), generation, moment: moment(b, age) }
        }
        Draft::Off { volume: v, node: n, boot: b, age } => {
            Command::ReportDisconnected { volume: volume(v), node: node(n), moment: moment(b, age) }
        }
        Draft::Reap { volume: v, node: n, back } => {
            let running = state.volume(&volume(v)).and_then(|v| v.migration.as_deref()).map_or(0, |m| m.id.0);
            let decision = ReapDecision {
                stale: node(n),
                decided_by: "proptest".to_owned(),
                evidence: "drawn".to_owned(),
            };
            let migration = MigrationId(running.saturating_sub(back));
            Command::Reap { volume: volume(v), migration, decision }
        }
        Draft::NodeOff { node: n, volume: v, back } => {
            let up_to = Generation(newest.0.saturating_sub(back));
            let proof = [OffProof::OutOfService, OffProof::NodeDeleted][n % 2].clone();
            let message_count =
                state.nodes().get(&node(n)).map_or(0, |node| node.message_count).saturating_sub(back);
            Command::NodeIsOff { node: node(n), volume: v.map(volume), up_to, message_count, proof }
        }
        Draft::Cut { volume: v, node: n, by_operator } => {
            let reason = if by_operator {
                CutReason::Operator { name: "ann".to_owned() }
            } else {
                CutReason::NoAnswer
            };
            Command::Cut { volume: volume(v), node: node(n), generation: generation_of(v, n), reason }
        }
        Draft::Copy { volume, what } => copy(volume, what),
        Draft::Replace { .. } if state.cluster_version() < REPLACEMENT_VERSION => Command::Tick,
        Draft::Replace { volume, what } => replace(state, volume, what),
        Draft::Tick => Command::Tick,
        Draft::Version { version } => Command::SetClusterVersion { version },
    }
}

fn copy(v: usize, what: usize) -> Command {
    let id = SnapshotId::parse("snapshot-1").unwrap();
    let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
    let source = match what {
        0 => return Command::CreateSnapshot { id, volumes: [volume(v)].into(), reserved_percent: None },
        1 => return Command::DeleteSnapshot { id },
        2 => Source::Snapshot(id),
        3 | 4 => {
            return Command::CreateSnapshot {
                id: group,
                volumes: [volume(0), volume(1)].into(),
                reserved_percent: None,
            };
        }
        5 => return Command::DeleteSnapshot { id: group.member(v) },
        6 => return Command::DeleteSnapshot { id: if v == 0 { group } else { group.member(0) } },
        7 => Source::Snapshot(group.member(1 - v)),
        _ => Source::Volume(volume(1 - v)),
    };
    let name = VolumeName::parse(VOLUMES[v]).unwrap();
    Command::CreateVolume {
        id: volume(v),
        name,
        required: size(1),
        limit_bytes: None,
        parameters: parameters(),
        source: Some(source),
        appliance: Default::default(),
        tenant: None,
    }
}

fn replace(state: &State, v: usize, what: usize) -> Command {
    let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
    let member = |v: usize| (v, NewData::Snapshot(group.member(v)));
    let entry = |v: usize| (v, NewData::Entry(VolumeId::parse(&format!("entry-{v}")).unwrap()));
    let sources = match what {
        0 => {
            let generation = state.volume(&volume(v)).map(|found| found.generation).unwrap_or_default();
            return Command::GiveUpReplacement { volume: volume(v), generation, by: "ann".to_owned() };
        }
        1 => vec![(v, NewData::Snapshot(SnapshotId::parse("snapshot-1").unwrap()))],
        2 => vec![member(0), member(1)],
        3 => vec![entry(v)],
        _ => vec![entry(0), entry(1)],
    };
    let wanted = |(v, source): (usize, NewData)| (volume(v), WantedData::from(source));
    Command::BeginReplacement { volumes: sources.into_iter().map(wanted).collect(), seed: 1 }
}

fn observed(index: usize) -> Observed {
    let seen = |vmi| Observed { vmi, ..Observed::default() };
    match index {
        0 => seen(VmiObservation::NotMigrating),
        1 => seen(VmiObservation::Migrating),
        2 => Observed { least_timeout_seconds: Some(45), ..seen(VmiObservation::Migrating) },
        3 => Observed { other_users: Some("pods p and q".to_owned()), ..Observed::default() },
        4 | 5 => Observed { vm: Some("vm".to_owned()), one_publish_per_vm: true, ..Observed::default() },
        _ => Observed::default(),
    }
}

fn settle(state: &State, pick: usize, how: usize) -> Command {
    use state_machine::StepKind;
    let steps = plan(state);
    if steps.is_empty() {
        return Command::Tick;
    }
    let problem = Problem { kind: ProblemKind::Unavailable, message: "drawn".to_owned() };
    let step = match steps[pick % steps.len()].clone() {
        Step::Volume(step) => *step,
        Step::Snapshot(SnapshotStep { id, generation, kind, .. }) => {
            return match (kind, how) {
                (_, 0) => Command::SnapshotFailed { id, generation, problem },
                (_, 1) => Command::SnapshotAbandoned { id, generation, problem },
                (SnapshotStepKind::Take | SnapshotStepKind::Adopt, _) => {
                    Command::SnapshotTaken { content: state.snapshots()[&id].content.clone(), id, generation }
                }
                (SnapshotStepKind::Delete, _) => Command::SnapshotDeleted { id, generation },
            };
        }
    };
    let (volume, generation) = (step.volume, step.generation);
    match (step.kind, how) {
        (StepKind::ConfirmExport { node, .. } | StepKind::Attach { node, .. }, 0) => {
            Command::GrantFailed { volume, node, generation, problem }
        }
        (StepKind::ConfirmExport { node, .. } | StepKind::Attach { node, .. }, _) => {
            Command::ExportConfirmed { volume, node, generation }
        }
        (StepKind::Cut { node }, 0) => Command::CutFailed { volume, node, generation, problem },
        (StepKind::Cut { node }, _) => Command::CutConfirmed { volume, node, generation },
        (_, 0) => Command::OperationFailed { volume, generation, problem },
        (StepKind::Replace { action, .. }, _) => {
            let result = match (action, how) {
                (_, 1) => ReplacementResult::Refused(problem),
                (ReplacementAction::Prepare, _) => ReplacementResult::Prepared,
                (ReplacementAction::Finish, _) => ReplacementResult::Finished,
                (ReplacementAction::Abandon, _) => ReplacementResult::Abandoned,
            };
            Command::ReplacementStepped { volume, generation, result }
        }
        (StepKind::InspectSlot | StepKind::Create | StepKind::Clone { .. } | StepKind::Expand { .. }, 1) => {
            Command::OperationAbandoned { volume, generation, problem }
        }
        (StepKind::InspectSlot, _) => Command::SlotWasFree { volume, generation },
        (StepKind::Create | StepKind::Clone { .. }, _) => Command::VolumeCreated { volume, generation },
        (StepKind::Expand { .. }, _) => Command::VolumeExpanded { volume, generation },
        (StepKind::Delete, _) => Command::VolumeDeleted { volume, generation },
        (StepKind::Adopt { .. }, _) => Command::OperationAbandoned { volume, generation, problem },
    }
}

fn late(volume: VolumeId, node: NodeId, generation: Generation, what: usize) -> Command {
    match what {
        0 => Command::SlotWasFree { volume, generation },
        1 => Command::VolumeCreated { volume, generation },
        2 => Command::VolumeExpanded { volume, generation },
        3 => Command::VolumeDeleted { volume, generation },
        4 => Command::CutConfirmed { volume, node, generation },
        _ => Command::ExportConfirmed { volume, node, generation },
    }
}

type Generations = BTreeMap<(VolumeId, NodeId), Generation>;

fn generations(state: &State) -> Generations {
    let all = state.volumes().iter().flat_map(|(id, volume)| {
        volume.attachments.iter().map(move |(node, a)| ((id.clone(), node.clone()), a.generation))
    });
    all.collect()
}

fn published_by(command: &Command) -> Option<(&VolumeId, &NodeId)> {
    let Command::Publish { volume, node, .. } = command else { return None };
    Some((volume, node))
}

/// What one command may do to attachments, by its kind.
fn check_step(
    before: &State,
    after: &State,
    command: &Command,
    response: &Response,
    newest: &mut Generation,
) {
    let (old, new) = (generations(before), generations(after));
    // A boot that was taken for ended has what it held again.
    let returned = matches!(response, Response::Refused(Refusal::TwoMachines { .. }));
    for (key, generation) in &new {
        match old.get(key) {
            Some(kept) => assert_eq!(kept, generation, "an attachment changed its generation"),
            None => {
                assert!(*generation > *newest, "a generation came back: {generation} after {newest}");
                let published = published_by(command) == Some((&key.0, &key.1));
                assert!(published || returned, "{command:?} attached {key:?}");
            }
        }
    }
    let all = after
        .volumes()
        .values()
        .flat_map(|v| v.attachments.values().map(|a| a.generation).chain([v.generation]));
    *newest = all.max().unwrap_or_default().max(*newest);
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        let allowed = matches!(
            command,
            Command::Unpublish { .. }
                | Command::ReportDisconnected { .. }
                | Command::RegisterNode { .. }
                | Command::Reap { .. }
                | Command::NodeIsOff { .. }
        );
        let held = &before.volumes()[&key.0].attachments[&key.1];
        let moved = published_by(command).is_some_and(|(volume, _)| *volume == key.0)
            && held.connection == Connection::Disconnected
            && before.cluster_version() >= 6;
        let was_cut = matches!(command, Command::CutConfirmed { generation, .. } if *generation == old[key])
            && before.is_being_cut(&key.0, &key.1);
        let allowed = if before.appliance(&Default::default()).has_cuts { was_cut } else { allowed || moved };
        assert!(allowed, "{command:?} detached {key:?}");
        if let Command::NodeIsOff { node, up_to, message_count, .. } = command {
            let counted = before.nodes()[node].message_count;
            assert!(
                key.1 == *node && old[key] <= *up_to && counted <= *message_count,
                "{command:?} detached {key:?}"
            );
        }
    }
    check_records(before, after, &old, &new);
    check_snapshots(before, after, command);
    check_replacements(before, after, command);
    if matches!(response, Response::Refused(_)) {
        assert_eq!(before.volumes().keys().collect::<Vec<_>>(), after.volumes().keys().collect::<Vec<_>>());
        assert!(old == new || returned, "a refusal attached or detached");
    }
    for volume in after.volumes().values().filter(|volume| volume.attachments.len() == 2) {
        refuses_a_third(after, volume);
    }
    for (key, _) in old.iter().filter(|(key, _)| new.contains_key(*key)) {
        let phase = |state: &State| state.volumes()[&key.0].attachments[&key.1].phase;
        let back = phase(before) == AttachmentPhase::Revoking && phase(after) != AttachmentPhase::Revoking;
        let spared = before.volumes()[&key.0].force_detached.contains_key(&key.1) && {
            let volume = &after.volumes()[&key.0];
            let is_last = volume.attachments.len() == 1 && volume.migration.is_none();
            is_last && !volume.force_detached.contains_key(&key.1) && !before.is_being_cut(&key.0, &key.1)
        };
        assert!(!back || spared, "{command:?} took a revocation back");
    }
}

/// Only its own deletion, or that of its group, changes what is ready; and nothing that is being deleted comes back.
fn check_snapshots(before: &State, after: &State, command: &Command) {
    for old in before.snapshots().values().flat_map(Snapshot::members) {
        let (id, new) = (&old.id, after.snapshot_member(&old.id));
        let is_deleted =
            matches!(command, Command::DeleteSnapshot { id: named } if named == id || *named == id.whole());
        if old.phase == SnapshotPhase::Ready && !is_deleted {
            let kept = new.map(|new| (new.phase, new.volume, &new.snapshot.content, new.snapshot.generation));
            let same = (old.phase, old.volume, &old.snapshot.content, old.snapshot.generation);
            assert_eq!(kept, Some(same), "{command:?} changed {id}");
        } else if old.phase == SnapshotPhase::Deleting {
            assert!(new.is_none_or(|new| new.phase == old.phase), "{command:?} brought {id} back");
        }
    }
    let steps = plan(after);
    for snapshot in after.snapshots().values() {
        let is_settled = snapshot.members().all(|member| member.phase == SnapshotPhase::Ready);
        let has_step = steps.iter().any(|step| step.subject() == Subject::Snapshot(snapshot.id.clone()));
        assert!(snapshot.members().count() > 0 && is_settled != has_step, "after {command:?}: {snapshot:?}");
    }
}

/// Unless an operator gives up, the volumes of a replacement get their new data in one entry, and each held one has a way on.
fn check_replacements(before: &State, after: &State, command: &Command) {
    let has_new_data = |old: &state_machine::Volume| {
        after
            .volume(&old.id)
            .unwrap()
            .last_replacement
            .as_ref()
            .is_some_and(|last| last.generation == old.generation)
    };
    for old in before.volumes().values().filter(|volume| volume.replacement.is_some()) {
        let is_alike =
            before.replaced_together(old.generation).all(|other| has_new_data(other) == has_new_data(old));
        assert!(
            is_alike || matches!(command, Command::GiveUpReplacement { .. }),
            "{command:?} replaced a part"
        );
    }
    let steps = plan(after);
    for held in after.volumes().values().filter(|volume| volume.replacement.is_some()) {
        assert!(steps.iter().any(|step| step.generation() == held.generation), "after {command:?}: {held:?}");
    }
}

/// What a command did to attachments and migrations is in the history, once.
fn check_records(before: &State, after: &State, old: &Generations, new: &Generations) {
    let records: Vec<_> = after.records_after(before.last_record()).collect();
    let count =
        |is: &dyn Fn(&VolumeId, &Fact) -> bool| records.iter().filter(|(id, r)| is(id, &r.fact)).count();
    for (id, volume) in before.volumes() {
        let kept = after.volume(id).map_or(0, |volume| volume.history.len());
        assert!(after.volume(id).is_none() || kept >= volume.history.len(), "history of {id} got shorter");
    }
    for (volume, node) in old.keys().filter(|key| !new.contains_key(*key)) {
        let is = |id: &VolumeId, fact: &Fact| matches!(fact, Fact::Detached { node: n, .. } if n == node && id == volume);
        assert_eq!(count(&is), 1, "{node} left {volume}");
    }
    let began = after.volumes().values().filter(|v| {
        let then = before.volume(&v.id).and_then(|v| v.migration.as_deref()).map(|m| m.id);
        v.migration.as_deref().is_some_and(|migration| Some(migration.id) != then)
    });
    assert_eq!(count(&|_, fact| matches!(fact, Fact::MigrationStarted { .. })), began.count());
    let ended = before.volumes().values().filter(|v| {
        let now = after.volume(&v.id).and_then(|v| v.migration.as_deref()).map(|m| m.id);
        v.migration.as_deref().is_some_and(|migration| Some(migration.id) != now)
    });
    assert_eq!(count(&|_, fact| matches!(fact, Fact::MigrationEnded { .. })), ended.count());
    let is_overdue = |state: &State, id: &VolumeId| {
        let migration = state.volume(id).and_then(|volume| volume.migration.as_deref());
        migration.is_some_and(|migration| migration.phase == MigrationPhase::Overdue)
    };
    let overdue = after.volumes().keys().filter(|id| is_overdue(after, id) && !is_overdue(before, id));
    let named = count(&|_, fact| matches!(fact, Fact::MigrationOverdue { .. }));
    assert!(named >= overdue.count(), "a migration became overdue in silence");
}

/// Whatever the two attachments' phases, a third node stays out.
fn refuses_a_third(state: &State, volume: &state_machine::Volume) {
    for name in NODES {
        let node = NodeId::parse(name).unwrap();
        if volume.attachments.contains_key(&node) {
            continue;
        }
        let command = Command::publish(volume.id.clone(), node, mode(7), observed(1), None);
        let response = state.clone().apply(Entry { at: state.clock(), command });
        assert!(matches!(response, Response::Refused(_)), "third node {name}: {response:?}");
    }
}

fn encoded(state: &State) -> Vec<u8> {
    bincode::serialize(state).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 800, ..ProptestConfig::default() })]

    #[test]
    fn every_invariant_after_every_command(
        drafts in prop::collection::vec((drafts(), 0..20_000_u64), 1..120),
        appliance_cuts in any::<bool>(),
        version_of_cuts in prop_oneof![6..=CLUSTER_VERSION, Just(CLUSTER_VERSION)],
    ) {
        let mut state = State::default();
        let (mut log, mut now, mut newest) = (Vec::new(), 0, Generation::default());
        for name in 0..NODES.len() {
            let draft = Draft::Register { node: name, boot: 0, max_volumes: 0 };
            log.push(Entry { at: LedgerTime(0), command: resolve(draft, &state, 0) });
            state.apply(log[name].clone());
        }
        if appliance_cuts {
            for command in [Command::SetClusterVersion { version: version_of_cuts }, Command::SetApplianceCuts { enabled: true, appliance: Default::default(),}] {
                let entry = Entry { at: LedgerTime(0), command };
                prop_assert_eq!(state.apply(entry.clone()), Response::Done);
                log.push(entry);
            }
        }
        for (step, (draft, passed_ms)) in drafts.into_iter().enumerate() {
            now += passed_ms;
            let command = resolve(draft, &state, 10 * (step as u64 + 10));
            let entry = Entry { at: LedgerTime(now), command };
            let before = state.clone();
            let response = state.apply(entry.clone());
            prop_assert_eq!(state.violations(), Vec::<String>::new(), "after {:?}", &entry);
            check_step(&before, &state, &entry.command, &response, &mut newest);
            log.push(entry);
        }
        // The same log gives the same bytes, also through a snapshot taken on the way.
        let mut again = State::default();
        for (index, entry) in log.into_iter().enumerate() {
            for layout in [Layout::Oldest, Layout::Named] {
                let written = bincode::serialize(&InLayout(entry.clone(), layout)).unwrap();
                let read: InLayout<Entry> = bincode::deserialize(&written).unwrap();
                prop_assert_eq!(&read.0, &entry);
                prop_assert_eq!(bincode::serialize(&read).unwrap(), written);
            }
            again.apply(entry);
            if index % 17 == 0 {
                let read: State = bincode::deserialize(&encoded(&again)).unwrap();
                prop_assert_eq!(&read, &again, "a snapshot lost a field");
                again = read;
            }
        }
        prop_assert_eq!(encoded(&again), encoded(&state));
    }
}
