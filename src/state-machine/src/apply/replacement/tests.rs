use crate::ReplacementResult::{Abandoned, Finished, Prepared, Refused};
use crate::testing::*;
use crate::*;

const W: &str = "pvc-00000000-0000-4000-8000-000000000002";

fn snapshot(of: &str) -> SnapshotId {
    SnapshotId::parse(&format!("of-{of}")).unwrap()
}

fn own(id: &str) -> (VolumeId, WantedData) {
    (volume(id), NewData::Snapshot(snapshot(id)).into())
}

fn entry(into: &str) -> (VolumeId, WantedData) {
    (volume(into), NewData::Entry(volume("pvc-entry")).into())
}

fn begin<const N: usize>(volumes: [(VolumeId, WantedData); N]) -> Command {
    Command::BeginReplacement { volumes: volumes.into(), seed: 7 }
}

/// The volumes `V` and `W` of 1 GiB on a Linux server, each with a snapshot.
fn two_disks() -> Ledger {
    let mut ledger = Ledger::of_new_version();
    ledger.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
    let mut ledger = ledger.and_volume();
    let generation = ledger.create(W, 1).generation();
    ledger.created(W, generation);
    [V, W].into_iter().for_each(|id| ledger.adopt_snapshot_of(id, 1));
    ledger
}

impl Ledger {
    fn adopt_snapshot_of(&mut self, id: &str, gibibytes: u64) {
        let content = SnapshotContent { sizes: [(volume(id), size(gibibytes))].into(), taken_at_ms: 1 };
        self.apply(Command::AdoptSnapshot { id: snapshot(id), content, appliance: Default::default() });
    }

    fn report(&mut self, id: &str, generation: Generation, result: ReplacementResult) -> Response {
        self.apply(Command::ReplacementStepped { volume: volume(id), generation, result })
    }

    fn replace(&mut self, one: (VolumeId, WantedData)) -> Generation {
        let id = one.0.to_string();
        let generation = self.apply(begin([one])).generation();
        for result in [Prepared, Finished] {
            assert_eq!(self.report(&id, generation, result), Response::Done);
        }
        generation
    }

    fn actions(&self) -> Vec<ReplacementAction> {
        let action = |step: VolumeStep| {
            let StepKind::Replace { action, .. } = step.kind else { panic!("{step:?}") };
            action
        };
        self.steps().into_iter().map(action).collect()
    }

    /// The text of the refusal, which must have changed nothing.
    fn refuses(&mut self, command: Command) -> String {
        let before = self.state.clone();
        let refusal = self.apply(command).refusal();
        assert_eq!(self.state, before, "{refusal}");
        refusal.to_string()
    }

    fn assert_held(&mut self) {
        for id in [V, W] {
            let id = volume(id);
            for command in [
                Command::publish(id.clone(), node("a"), BLOCK_RWX, Observed::default(), None),
                Command::ExpandVolume { volume: id.clone(), required: size(2), limit_bytes: None },
                Command::DeleteVolume { volume: id.clone(), claim: None },
                Command::CreateSnapshot {
                    id: snapshot("new"),
                    volumes: [id.clone()].into(),
                    reserved_percent: None,
                },
            ] {
                assert!(self.refuses(command).contains("is being rolled back"));
            }
            assert!(
                self.refuses(Command::DeleteSnapshot { id: snapshot(id.as_str()) }).contains("being copied")
            );
        }
    }
}

#[test]
fn no_disk_is_swapped_before_all_are_prepared_and_none_is_free_before_all_are_swapped() {
    use ReplacementAction::{Finish, Prepare};
    let mut ledger = two_disks();
    let generation = ledger.apply(begin([own(V), own(W)])).generation();
    for (actions, id, result) in [
        (vec![Prepare, Prepare], V, Prepared),
        (vec![Prepare], W, Prepared),
        (vec![Finish, Finish], W, Finished),
        (vec![Finish], V, Finished),
    ] {
        ledger.assert_held();
        assert_eq!(ledger.actions(), actions);
        assert_eq!(ledger.apply(begin([own(V), own(W)])).generation(), generation, "a repetition joins");
        assert_eq!(ledger.report(id, generation, result), Response::Done);
    }
    assert_eq!(ledger.actions(), []);
    assert_eq!(ledger.state.replacement_status(&volume(W), generation), OperationStatus::Succeeded);
    let kept = |id| ledger.state.volumes()[&volume(id)].last_replacement.clone().unwrap().kept;
    assert_ne!(kept(V), kept(W));
    let fact = Fact::Replaced { source: own(V).1.source, kept: kept(V) };
    assert_eq!(ledger.volume().history.back().unwrap().fact, fact);
    assert!(ledger.volume().was_replaced && !ledger.volume().is_pristine);
    ledger.grant("a", BLOCK_RWX);
}

#[test]
fn one_refused_disk_abandons_all_and_the_last_undo_stays() {
    let mut ledger = two_disks();
    ledger.replace(entry(V));
    let last = ledger.volume().last_replacement.clone();
    let generation = ledger.apply(begin([own(V), own(W)])).generation();
    ledger.report(V, generation, Prepared);
    ledger.report(W, generation, Refused(problem(ProblemKind::Full)));
    assert_eq!(ledger.actions(), [ReplacementAction::Abandon; 2]);
    std::assert_matches!(ledger.report(W, generation, Prepared).refusal(), Refusal::StaleOperation { .. });
    for id in [V, W] {
        ledger.report(id, generation, Abandoned);
        let status = ledger.state.replacement_status(&volume(id), generation);
        std::assert_matches!(status, OperationStatus::Abandoned(why) if why.message.contains(W));
    }
    assert_eq!((ledger.volume().phase, &ledger.volume().last_replacement), (VolumePhase::Ready, &last));
    ledger.state.failures.clear();
    assert_eq!(ledger.state.replacement_status(&volume(V), generation), OperationStatus::Overtaken);
}

#[test]
fn each_attachment_of_any_disk_refuses_the_whole_request() {
    let mut ledger = two_disks();
    let refused =
        |ledger: &mut Ledger| assert!(ledger.refuses(begin([own(V), own(W)])).contains("attached to a"));
    ledger.publish("a", BLOCK_RWX);
    refused(&mut ledger);
    ledger.connect("a", BLOCK_RWX);
    refused(&mut ledger);
    ledger.unpublish("a");
    assert_eq!(ledger.volume().attachments[&node("a")].phase, AttachmentPhase::Revoking);
    refused(&mut ledger);
}

#[test]
fn a_repetition_changes_nothing_until_the_volume_was_attached() {
    let mut ledger = two_disks();
    ledger.replace(own(V));
    let before = ledger.state.clone();
    assert_eq!((ledger.apply(begin([own(V)])), &ledger.state), (Response::Done, &before));
    ledger.apply(begin([own(V), own(W)]));
    assert_eq!(Vec::from_iter(ledger.steps().iter().map(|step| step.volume.as_str())), [W]);
    ledger.grant("a", BLOCK_RWX);
    assert_eq!(ledger.state.replacement_need(&volume(V), &own(V).1), Ok(ReplacementNeed::New));
}

#[test]
fn a_replacement_that_the_pool_does_not_show_is_repeated_once() {
    let mut ledger = two_disks();
    let doubted = WantedData { doubted: Some(ledger.replace(own(V))), ..own(V).1 };
    ledger.replace((volume(V), doubted.clone()));
    assert_eq!(ledger.apply(begin([(volume(V), doubted)])), Response::Done);
}

#[test]
fn bad_requests_are_refused_with_their_reason() {
    let mut ledger = two_disks();
    let to = |id: SnapshotId| begin([(volume(V), NewData::Snapshot(id).into())]);
    let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
    let many = (0..=MAX_REPLACED_VOLUMES).map(|number| own(&format!("pvc-{number}")));
    for (command, reason) in [
        (to(snapshot(W)), "of another volume"),
        (to(snapshot("none")), "does not exist"),
        (to(group), "is a group"),
        (begin([own(V), own("pvc-none")]), "does not exist"),
        (begin([entry(V), entry(W)]), "one volume only"),
        (Command::BeginReplacement { volumes: many.collect(), seed: 1 }, "at most 32"),
    ] {
        let refusal = ledger.refuses(command);
        assert!(refusal.contains(reason), "{refusal}");
    }
    ledger.apply(begin([entry(W)]));
    assert!(ledger.refuses(begin([own(W)])).contains("still running"));
    assert!(ledger.refuses(begin([entry(V)])).contains("uses entry"));
    assert!(ledger.refuses(begin([own(V), entry(W)])).contains("other volumes"));
    ledger.apply(Command::CreateSnapshot {
        id: snapshot("new"),
        volumes: [volume(V)].into(),
        reserved_percent: None,
    });
    assert!(ledger.refuses(begin([own(V)])).contains("being copied"));

    let mut ledger = two_disks();
    ledger.state.volumes.get_mut(&volume(V)).unwrap().parameters.is_read_only = true;
    assert!(ledger.refuses(begin([own(V)])).contains("ReadOnlyMany"));
    ledger.state.cluster_version = REPLACEMENT_VERSION - 1;
    assert!(ledger.refuses(begin([own(W)])).contains("cluster version 9"));
    assert!(Ledger::with_volume().refuses(begin([entry(V)])).contains("RouterOS"));
}

#[test]
fn a_successor_gets_the_snapshots_of_the_volume_whose_data_it_has() {
    let mut ledger = two_disks();
    ledger.adopt_snapshot_of("pvc-old", 1);
    ledger.adopt_snapshot_of("pvc-large", 2);
    let to = |of| (volume(V), own(of).1);
    assert!(ledger.refuses(begin([to("pvc-old")])).contains("of another volume"));
    let former_ids = ["pvc-1", "pvc-2", "pvc-3", "pvc-large", "pvc-old"].map(volume).to_vec();
    ledger.replace((volume(V), WantedData { former_ids: former_ids.clone(), ..entry(V).1 }));
    assert_eq!(ledger.volume().former_ids, former_ids[1..]);
    assert!(ledger.refuses(begin([to("pvc-large")])).contains("expand the claim"));
    ledger.replace(to("pvc-old"));
    ledger.replace((volume(V), WantedData { of_any_volume: true, ..own(W).1 }));
}

#[test]
fn giving_up_frees_each_disk_with_the_data_that_it_has() {
    for last in [Abandoned, Finished] {
        let mut ledger = two_disks();
        let generation = ledger.apply(begin([own(V), own(W)])).generation();
        for (id, result) in [(V, Prepared), (W, Prepared), (W, Finished)] {
            ledger.report(id, generation, result);
        }
        let refused = ledger.report(V, generation, Refused(problem(ProblemKind::Rejected))).refusal();
        assert!(matches!(refused, Refusal::StaleOperation { .. }), "only an operator ends it now");
        ledger.apply(Command::GiveUpReplacement { volume: volume(V), generation, by: "ann".to_owned() });
        assert_eq!(ledger.actions(), [ReplacementAction::Abandon]);
        let deletion = ledger.apply(Command::DeleteSnapshot { id: snapshot(V) });
        assert!(matches!(deletion, Response::Pending { .. }), "a lost pool must not hold the source");
        ledger.report(V, generation, last.clone());
        let has_new_data =
            |id| ledger.state.replacement_status(&volume(id), generation) == OperationStatus::Succeeded;
        assert_eq!((has_new_data(V), has_new_data(W)), (last == Finished, true));
        assert_eq!(ledger.state.volumes().unsettled().count(), 0);
    }
}

#[test]
fn a_restored_ledger_neither_carries_out_a_replacement_nor_trusts_the_last_one() {
    let mut ledger = two_disks();
    ledger.replace(own(V));
    ledger.apply(begin([own(W)]));
    let from_backup = Vec::from_iter(ledger.state.pieces(|_| true));
    for pieces in [from_backup, vec![ledger.state.clone()]] {
        let mut restored = Ledger::of_new_version();
        let count = pieces.len();
        for (index, piece) in pieces.into_iter().enumerate() {
            let volumes = (index + 1 == count).then_some(2);
            let command = Command::Restore { backup: "b".to_owned(), piece: Box::new(piece), volumes };
            assert_eq!(restored.apply(command), Response::Done);
        }
        assert_eq!(plan(&restored.state), []);
        for volume in restored.state.volumes().values() {
            assert!(volume.was_replaced && volume.last_replacement.is_none(), "{volume:?}");
        }
    }
}

#[test]
fn a_snapshot_keeps_its_volumes_time_for_the_trash_from_version_9_on() {
    for (version, seconds, expected) in [
        (9, [Some(0), Some(0)], Some(0)),
        (9, [Some(0), Some(60)], Some(60)),
        (9, [Some(0), None], None),
        (8, [Some(60), Some(60)], None),
    ] {
        let mut ledger = two_disks();
        ledger.state.cluster_version = version;
        for (id, seconds) in [V, W].into_iter().zip(seconds) {
            ledger.state.volumes.get_mut(&volume(id)).unwrap().parameters.trash_seconds = seconds;
        }
        let id = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
        let volumes = [V, W].map(volume).into();
        ledger.apply(Command::CreateSnapshot { id: id.clone(), volumes, reserved_percent: None });
        assert_eq!(ledger.state.snapshots()[&id].trash_seconds, expected);
        let [Step::Snapshot(step)] = &plan(&ledger.state)[..] else { panic!("not one step") };
        assert_eq!(step.trash_seconds, if version < 9 { Some(0) } else { expected });
    }
}
