use std::time::Duration;

use backend::{BackendError, ExportId, ExportReport, Inventory};
use state_machine::*;

use super::*;

const MIB: u64 = 1 << 20;
const MODE: AttachmentMode = AttachmentMode {
    access_mode: AccessMode::SingleNodeWriter,
    access_type: AccessType::Block,
    read_only: false,
};

fn volume() -> VolumeId {
    VolumeId::parse("pvc-1").unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn apply(state: &mut State, command: Command) {
    state.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
}

fn empty() -> State {
    let mut state = State::default();
    apply(&mut state, Command::SetClusterVersion { version: CLUSTER_VERSION });
    apply(&mut state, Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
    for name in ["a", "b"] {
        let (boot, host_nqn) = (BootId::parse("boot").unwrap(), Nqn::parse(&format!("nqn.{name}")).unwrap());
        apply(
            &mut state,
            Command::RegisterNode { node: node(name), boot, replaces: None, host_nqn, max_volumes: 0 },
        );
    }
    state
}

/// With one volume of 8 MiB.
fn ledger() -> State {
    let mut state = empty();
    let (path, address) = (AppliancePath::parse("/csi").unwrap(), HostAddress::parse("127.0.0.1").unwrap());
    let create = Command::CreateVolume {
        id: volume(),
        name: VolumeName::parse("pvc-1").unwrap(),
        required: ByteSize::exactly(8 * MIB).unwrap(),
        limit_bytes: None,
        parameters: VolumeParameters::with_defaults(path, address, 4420),
        source: None,
        appliance: Default::default(),
        tenant: None,
    };
    apply(&mut state, create);
    let generation = state.last_generation();
    apply(&mut state, Command::SlotWasFree { volume: volume(), generation });
    apply(&mut state, Command::VolumeCreated { volume: volume(), generation });
    state
}

fn attach(state: &mut State, name: &str) -> ExportId {
    apply(state, Command::publish(volume(), node(name), MODE, Observed::default(), None));
    let generation = state.last_generation();
    apply(state, Command::ExportConfirmed { volume: volume(), node: node(name), generation });
    ExportId { volume: volume(), generation }
}

fn detach(state: &mut State, name: &str, export: &ExportId) {
    apply(state, Command::unpublish(volume(), Some(node(name)), false));
    apply(state, Command::CutConfirmed { volume: volume(), node: node(name), generation: export.generation });
}

fn serving(exports: &[(&ExportId, &str)]) -> Inventory {
    let report = |(id, name): &(&ExportId, &str)| {
        ((*id).clone(), ExportReport { node: Some(node(name)), is_offered: true })
    };
    Inventory {
        volumes: [(volume(), Ok(8 * MIB))].into(),
        exports: exports.iter().map(report).collect(),
        is_serving: true,
        ..Inventory::default()
    }
}

fn held_back(inventory: Inventory) -> Inventory {
    Inventory { is_serving: false, needs_confirmation: true, ..inventory }
}

fn expect(state: &State, inventory: &Inventory, repairs: &[Repair], findings: &[&str]) {
    let found = compare(&ApplianceName::default(), &Site::default(), state, inventory, state);
    assert_eq!(found.repairs, repairs);
    assert_eq!(found.findings.len(), findings.len(), "{found:?}");
    for (finding, words) in found.findings.values().zip(findings) {
        assert!(finding.message.contains(words), "{finding:?}");
    }
}

#[test]
fn an_export_that_was_cut_is_ended_before_the_others_are_confirmed() {
    let mut state = ledger();
    let old = attach(&mut state, "a");
    expect(&state, &serving(&[(&old, "a")]), &[], &[]);
    detach(&mut state, "a", &old);
    let new = attach(&mut state, "a");
    let both = serving(&[(&old, "a"), (&new, "a")]);
    expect(&state, &both, &[Repair::EndExport(old.clone())], &[]);
    expect(&state, &held_back(both), &[Repair::EndExport(old), Repair::Confirm([new].into())], &[]);
}

#[test]
fn an_export_that_is_being_cut_is_left_to_the_executor_but_never_restored() {
    let mut state = ledger();
    let export = attach(&mut state, "a");
    apply(&mut state, Command::unpublish(volume(), Some(node("a")), true));
    let inventory = serving(&[(&export, "a")]);
    expect(&state, &inventory, &[], &[]);
    expect(&state, &held_back(inventory), &[Repair::EndExport(export), Repair::Confirm([].into())], &[]);
}

#[test]
fn an_export_of_a_lost_ledger_is_reported_and_neither_ended_nor_opened_again() {
    let export = attach(&mut ledger(), "a");
    let mut new = empty();
    apply(&mut new, Command::RaiseEpoch { epoch: 7 });
    let mut imported = new.clone();
    let adopt = Command::AdoptVolume {
        volume: Box::new(ledger().volumes()[&volume()].clone()),
        from: "a backup".to_owned(),
    };
    apply(&mut imported, adopt);
    let inventory = serving(&[(&export, "a")]);
    // The last one is a ledger whose disks were all rolled back.
    for state in [&new, &imported, &ledger()] {
        expect(state, &inventory, &[], &["storage-server cut pvc-1 a"]);
        expect(state, &held_back(inventory.clone()), &[], &["exports nothing", "storage-server cut pvc-1 a"]);
        let mut damaged = inventory.clone();
        damaged.exports.values_mut().for_each(|report| report.node = None);
        expect(state, &damaged, &[], &["storage-server cut pvc-1 NODE"]);
        damaged.exports.values_mut().for_each(|report| report.is_offered = false);
        expect(state, &damaged, &[Repair::EndExport(export.clone())], &[]);
    }
    let own = attach(&mut imported, "a");
    detach(&mut imported, "a", &own);
    expect(&imported, &inventory, &[Repair::EndExport(export)], &[]);
}

#[test]
fn nothing_is_compared_while_an_import_is_unfinished() {
    let (mut state, name) = (ledger(), ApplianceName::default());
    let export = attach(&mut state, "a");
    detach(&mut state, "a", &export);
    let (inventory, mut importing) = (held_back(serving(&[(&export, "a")])), state.clone());
    apply(&mut importing, Command::BeginRebuild { appliances: [name.clone()].into() });
    for (before, after) in [(&state, &importing), (&importing, &state)] {
        assert_eq!(compare(&name, &Site::default(), before, &inventory, after), Differences::default());
    }
}

#[test]
fn a_missing_export_is_offered_again_only_if_the_server_has_its_record() {
    let mut state = ledger();
    let export = attach(&mut state, "a");
    expect(&state, &serving(&[]), &[], &["no export of pvc-1 to node a"]);
    let mut inventory = serving(&[(&export, "a")]);
    inventory.exports.values_mut().for_each(|report| report.is_offered = false);
    expect(&state, &inventory, &[Repair::Export(volume())], &[]);
    expect(&state, &Inventory { is_serving: false, ..inventory }, &[], &["exports nothing"]);
}

#[test]
fn what_changes_while_the_inventory_is_read_is_no_difference() {
    let (before, mut after) = (ledger(), ledger());
    let export = attach(&mut after, "a");
    for inventory in [serving(&[]), serving(&[(&export, "a")])] {
        assert_eq!(
            compare(&ApplianceName::default(), &Site::default(), &before, &inventory, &after),
            Differences::default()
        );
    }
    assert_eq!(
        compare(&ApplianceName::default(), &Site::default(), &empty(), &Inventory::default(), &before),
        Differences::default()
    );
}

#[test]
fn files_are_compared_with_the_sizes_in_the_ledger() {
    let state = ledger();
    let with = |file: Option<Result<u64, String>>| Inventory {
        volumes: file.map(|file| (volume(), file)).into_iter().collect(),
        ..serving(&[])
    };
    let (generation, size) = (state.last_generation(), ByteSize::exactly(9 * MIB).unwrap());
    expect(&state, &with(None), &[Repair::Export(volume())], &[]);
    expect(&state, &with(Some(Ok(MIB))), &[Repair::Grow(volume())], &[]);
    expect(&state, &with(Some(Ok(9 * MIB))), &[Repair::TakeSize { volume: volume(), generation, size }], &[]);
    expect(&state, &with(Some(Ok(9 * MIB + 1))), &[], &["truncate"]);
    expect(&state, &with(Some(Err("it is gone".to_owned()))), &[], &["it is gone"]);
}

fn is_away(state: &State) -> bool {
    let findings = state.appliance(&ApplianceName::default()).findings;
    findings.get(&Topic::Comparison).is_some_and(|found| found.severity == Severity::Error)
}

#[test]
fn a_failed_comparison_is_one_error_and_means_away_only_without_a_cheap_answer() {
    let (mut state, name) = (ledger(), ApplianceName::default());
    for is_available in [true, false, true] {
        for command in after_failure(&state, &name, &BackendError::unavailable("timed out"), is_available) {
            apply(&mut state, command);
        }
        assert_eq!(is_away(&state), !is_available);
        let severities = Vec::from_iter(state.appliance(&name).findings.values().map(|found| found.severity));
        assert_eq!(severities, [Severity::Error]);
    }
}

#[test]
fn the_pause_after_a_failure_is_at_least_as_long_as_the_attempt() {
    for (took, pause) in [(0, 2), (12, 12)] {
        let found = shell::pause(&ledger(), &ApplianceName::default(), Some(Duration::from_secs(took)));
        assert_eq!(found, Duration::from_secs(pause));
    }
}

#[test]
fn remedies_name_a_further_pool() {
    let mut state = ledger();
    let export = attach(&mut state, "a");
    let stopped = Inventory { is_serving: false, ..serving(&[(&export, "a")]) };
    let site = Site::of_login("rds-csi-fast", false);
    let found = compare(&ApplianceName::default(), &site, &state, &stopped, &state);
    let message = &found.findings[&Topic::Exports].message;
    assert!(message.contains("rds-csi-exports@fast`") && message.contains("--pool fast check`"), "{message}");
}

#[test]
fn findings_are_bounded_recorded_once_and_outlast_a_failed_comparison() {
    let mut state = ledger();
    let many =
        (0..MAX_FINDINGS + 5).map(|number| (Topic::Server(number.to_string()), error("é".repeat(2_000))));
    record(&state, &ApplianceName::default(), bounded(many.clone().collect(), &Site::default()))
        .into_iter()
        .for_each(|command| apply(&mut state, command));
    assert_eq!(state.appliance(&ApplianceName::default()).findings.size(), MAX_FINDINGS + 1);
    assert!(
        state
            .appliance(&ApplianceName::default())
            .findings
            .get(&Topic::Comparison)
            .unwrap()
            .message
            .starts_with("5 more")
    );
    assert!(
        state
            .appliance(&ApplianceName::default())
            .findings
            .iter()
            .all(|(_, finding)| finding.message.len() <= MAX_MESSAGE_BYTES)
    );
    assert_eq!(record(&state, &ApplianceName::default(), bounded(many.collect(), &Site::default())), []);
    assert!(!is_away(&state));

    let one = Findings::from([(Topic::Exports, error("stopped"))]);
    record(&state, &ApplianceName::default(), one).into_iter().for_each(|command| apply(&mut state, command));
    let failure = BackendError::foreign("another pool");
    after_failure(&state, &ApplianceName::default(), &failure, false)
        .into_iter()
        .for_each(|command| apply(&mut state, command));
    assert_eq!(
        Vec::from_iter(state.appliance(&ApplianceName::default()).findings.iter().map(|(topic, _)| topic)),
        [&Topic::Identity, &Topic::Exports]
    );
}

#[test]
fn a_lost_snapshot_is_reported_unless_it_is_newer_than_the_inventory() {
    let (before, id) = (ledger(), SnapshotId::parse("snapshot-1").unwrap());
    let mut after = before.clone();
    let content =
        SnapshotContent { sizes: [(volume(), ByteSize::exactly(8 * MIB).unwrap())].into(), taken_at_ms: 1 };
    apply(&mut after, Command::AdoptSnapshot { id: id.clone(), content, appliance: Default::default() });
    expect(&after, &serving(&[]), &[], &["the server does not have snapshot snapshot-1"]);
    expect(&after, &Inventory { snapshots: [(id, None)].into(), ..serving(&[]) }, &[], &[]);
    let found = compare(&ApplianceName::default(), &Site::default(), &before, &serving(&[]), &after);
    assert!(found.findings.is_empty(), "{found:?}");
}

#[test]
fn the_exports_of_a_growing_volume_are_compared_and_its_size_is_not() {
    let mut state = ledger();
    let export = attach(&mut state, "a");
    let required = ByteSize::exactly(16 * MIB).unwrap();
    apply(&mut state, Command::ExpandVolume { volume: volume(), required, limit_bytes: None });
    let mut inventory =
        Inventory { volumes: [(volume(), Ok(12 * MIB))].into(), ..serving(&[(&export, "a")]) };
    expect(&state, &inventory, &[], &[]);
    inventory.exports.values_mut().for_each(|report| report.is_offered = false);
    expect(&state, &inventory, &[Repair::Export(volume())], &[]);
    expect(&state, &serving(&[]), &[], &["has no export"]);
}
