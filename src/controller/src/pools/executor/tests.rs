//! The executor with one volume, event by event.

use std::collections::BTreeSet;

use state_machine::{
    AppliancePath, ByteSize, HostAddress, NodeId, Problem, ProblemKind, StepKind, VolumeId, VolumeParameters,
    VolumeStep,
};

use super::*;

const TERM: u64 = 7;
const FIRST_RETRY_MS: u64 = 500;
const LONGEST_RETRY_MS: u64 = 30_000;

fn id() -> VolumeId {
    VolumeId::parse("pvc-00000000-0000-4000-8000-000000000001").unwrap()
}

fn step(kind: StepKind, generation: u64) -> Step {
    Step::from(VolumeStep {
        label: None,
        tenant: None,
        volume: id(),
        has_legacy_name: false,
        generation: Generation(generation),
        parameters: VolumeParameters::with_defaults(
            AppliancePath::parse("/pool/csi").unwrap(),
            HostAddress::parse("127.0.0.1").unwrap(),
            4420,
        ),
        size: ByteSize::at_least(1 << 30).unwrap(),
        problem: None,
        kind,
        appliance: Default::default(),
    })
}

fn with_problem(step: &Step) -> Step {
    let problem = Problem { kind: ProblemKind::Unavailable, message: "down".to_owned() };
    let Step::Volume(step) = step.clone() else { panic!("not a step of a volume") };
    VolumeStep { problem: Some(problem), ..*step }.into()
}

fn unavailable() -> Outcome {
    Outcome::Failed(BackendError::Unavailable { reason: "down".to_owned() })
}

/// An executor that leads and has written its term to the appliance.
fn leading() -> Executor {
    let (mut executor, first) = Executor::begin(TERM);
    assert_eq!(first, Effect::BeginTerm { term: TERM });
    executor.step(Event::TermBegun { now_ms: 0, result: Ok(()) });
    executor
}

fn planned(executor: &mut Executor, now_ms: u64, step: &Step) -> Vec<Effect> {
    executor.step(Event::Planned { now_ms, steps: vec![step.clone()] })
}

fn performed(executor: &mut Executor, outcome: Outcome) -> Vec<Effect> {
    performed_for(executor, 3, outcome)
}

fn performed_for(executor: &mut Executor, generation: u64, outcome: Outcome) -> Vec<Effect> {
    executor.step(Event::Performed { key: (Subject::Volume(id()), Generation(generation)), outcome })
}

fn proposed(executor: &mut Executor, now_ms: u64) {
    executor.step(Event::Proposed { now_ms, key: (Subject::Volume(id()), Generation(3)), committed: true });
}

/// The command that is proposed after the step has ended with this outcome.
fn proposal(kind: StepKind, outcome: Outcome) -> Command {
    let (mut executor, step) = (leading(), step(kind, 3));
    planned(&mut executor, 0, &step);
    match performed(&mut executor, outcome).pop() {
        Some(Effect::Propose { term: TERM, command, .. }) => command,
        other => panic!("no proposal: {other:?}"),
    }
}

#[test]
fn every_successful_step_is_recorded() {
    let (volume, generation) = (id(), Generation(3));
    let node = NodeId::parse("a").unwrap();
    let to = ByteSize::at_least(2 << 30).unwrap();
    let rows = [
        (StepKind::InspectSlot, Command::SlotWasFree { volume: volume.clone(), generation }),
        (StepKind::Create, Command::VolumeCreated { volume: volume.clone(), generation }),
        (StepKind::Expand { to }, Command::VolumeExpanded { volume: volume.clone(), generation }),
        (StepKind::Delete, Command::VolumeDeleted { volume: volume.clone(), generation }),
        (
            StepKind::ConfirmExport { node: node.clone(), hosts: BTreeSet::new() },
            Command::ExportConfirmed { volume, node, generation },
        ),
    ];
    for (kind, command) in rows {
        assert_eq!(proposal(kind, Outcome::Done), command);
    }
}

fn term_begun(executor: &mut Executor, now_ms: u64, result: Result<(), BackendError>) {
    executor.step(Event::TermBegun { now_ms, result });
}

fn down() -> BackendError {
    BackendError::Unavailable { reason: "down".to_owned() }
}

#[test]
fn steps_wait_for_the_term_on_the_appliance_and_record_why() {
    let (mut executor, step) = (Executor::begin(TERM).0, step(StepKind::Delete, 3));
    assert_eq!(planned(&mut executor, 0, &step), [], "term not written yet");
    term_begun(&mut executor, 0, Err(down()));
    let effects = planned(&mut executor, 0, &step);
    assert!(
        matches!(&effects[..], [Effect::Propose { command: Command::OperationFailed { .. }, .. }]),
        "{effects:?}"
    );
    assert_eq!(planned(&mut executor, 0, &step), [], "recorded once");
    proposed(&mut executor, 0);
    let mut now_ms = 0;
    for wait_ms in [500, 1000, 2000, 4000] {
        let waiting = with_problem(&step);
        assert_eq!(planned(&mut executor, now_ms + wait_ms - 1, &waiting), []);
        now_ms += wait_ms;
        assert_eq!(planned(&mut executor, now_ms, &waiting), [Effect::BeginTerm { term: TERM }]);
        assert_eq!(planned(&mut executor, now_ms, &waiting), [], "one attempt at a time");
        term_begun(&mut executor, now_ms, Err(down()));
    }
    assert_eq!(planned(&mut executor, now_ms, &step).len(), 1, "a repeated request gets the reason at once");
    proposed(&mut executor, now_ms);
    term_begun(&mut executor, now_ms, Ok(()));
    let effects = planned(&mut executor, now_ms + LONGEST_RETRY_MS, &with_problem(&step));
    assert!(matches!(&effects[..], [Effect::Perform { .. }]), "{effects:?}");
}

#[test]
fn a_fenced_off_executor_stops_and_records_why() {
    let (mut executor, step) = (leading(), step(StepKind::Delete, 3));
    let stale = || BackendError::StaleTerm { highest: TERM + 1 };
    planned(&mut executor, 0, &step);
    assert_eq!(performed(&mut executor, Outcome::Failed(stale())), []);
    let effects = planned(&mut executor, 10, &step);
    std::assert_matches!(
        &effects[..],
        [Effect::BeginTerm { .. }, Effect::Propose { command: Command::OperationFailed { .. }, .. }]
    );
    proposed(&mut executor, 10);
    term_begun(&mut executor, 10, Err(stale()));
    assert_eq!(
        planned(&mut executor, 10 + LONGEST_RETRY_MS - 1, &with_problem(&step)),
        [],
        "the longest delay applies"
    );
    let effects = planned(&mut executor, 10 + LONGEST_RETRY_MS, &with_problem(&step));
    assert_eq!(effects, [Effect::BeginTerm { term: TERM }]);
}

#[test]
fn only_one_step_of_a_volume_runs_at_a_time() {
    let (mut executor, step) = (leading(), step(StepKind::Delete, 3));
    assert_eq!(planned(&mut executor, 0, &step).len(), 1);
    assert_eq!(planned(&mut executor, 1, &step), [], "performing");
    assert_eq!(performed(&mut executor, Outcome::Done).len(), 1);
    assert_eq!(planned(&mut executor, 2, &step), [], "reporting");
    proposed(&mut executor, 3);
    assert_eq!(planned(&mut executor, 4, &step).len(), 1, "the state still requires it");
}

#[test]
fn a_failed_step_is_recorded_and_retried_with_backoff() {
    let (mut executor, step) = (leading(), step(StepKind::Delete, 3));
    let mut now_ms = 0;
    for wait_ms in [500, 1000, 2000, 4000, 8000, 16_000, 30_000, 30_000] {
        assert_eq!(planned(&mut executor, now_ms, &with_problem(&step)).len(), 1);
        let effects = performed(&mut executor, unavailable());
        std::assert_matches!(
            &effects[..],
            [Effect::Propose { command: Command::OperationFailed { .. }, .. }]
        );
        proposed(&mut executor, now_ms);
        assert_eq!(executor.wake_at_ms(), Some(now_ms + wait_ms));
        assert_eq!(planned(&mut executor, now_ms + wait_ms - 1, &with_problem(&step)), []);
        now_ms += wait_ms;
    }
    assert_eq!(planned(&mut executor, now_ms - 1, &step).len(), 1, "a repeated request is tried at once");
}

#[test]
fn a_creation_on_a_full_appliance_is_undone_and_abandoned() {
    let (mut executor, step) = (leading(), step(StepKind::Create, 3));
    planned(&mut executor, 0, &step);
    let effects = performed(&mut executor, Outcome::Failed(BackendError::full("no room")));
    assert!(
        matches!(&effects[..], [Effect::Perform { action: Action::UndoCreate { .. }, .. }]),
        "{effects:?}"
    );
    let effects = performed(&mut executor, Outcome::Done);
    match &effects[..] {
        [Effect::Propose { command: Command::OperationAbandoned { problem, .. }, .. }] => {
            assert_eq!(problem.kind, ProblemKind::Full);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_creation_is_not_abandoned_before_it_is_undone() {
    let (mut executor, step) = (leading(), step(StepKind::Create, 3));
    planned(&mut executor, 0, &step);
    performed(&mut executor, Outcome::Failed(BackendError::full("no room")));
    let effects = performed(&mut executor, unavailable());
    assert!(
        matches!(&effects[..], [Effect::Propose { command: Command::OperationFailed { .. }, .. }]),
        "{effects:?}"
    );
}

#[test]
fn only_final_failures_are_abandoned() {
    let rejected = || Outcome::Failed(BackendError::Rejected { message: "invalid parameter".to_owned() });
    let conflict = || Outcome::Failed(BackendError::Conflict { reason: "another file".to_owned() });
    let to = ByteSize::at_least(2 << 30).unwrap();
    let node = NodeId::parse("a").unwrap();
    let abandoned = |command| matches!(command, Command::OperationAbandoned { .. });
    let retried = |command| matches!(command, Command::OperationFailed { .. } | Command::GrantFailed { .. });
    assert!(abandoned(proposal(StepKind::InspectSlot, Outcome::SlotTaken("a disk".to_owned()))));
    assert!(abandoned(proposal(StepKind::Expand { to }, Outcome::Failed(BackendError::full("no room")))));
    assert!(abandoned(proposal(StepKind::Expand { to }, rejected())));
    assert!(abandoned(proposal(StepKind::Expand { to }, conflict())));
    assert!(abandoned(proposal(StepKind::Create, conflict())));
    assert!(abandoned(proposal(StepKind::InspectSlot, rejected())));
    assert!(retried(proposal(StepKind::Expand { to }, unavailable())));
    assert!(retried(proposal(StepKind::Delete, rejected())));
    assert!(retried(proposal(StepKind::InspectSlot, unavailable())));
    assert!(retried(proposal(StepKind::ConfirmExport { node, hosts: BTreeSet::new() }, conflict())));
}

#[test]
fn a_step_that_meets_another_pool_makes_the_term_begin_again() {
    let (mut executor, step) = (leading(), step(StepKind::Delete, 3));
    planned(&mut executor, 0, &step);
    assert_eq!(performed(&mut executor, Outcome::Failed(BackendError::foreign("another pool"))), []);
    assert_eq!(planned(&mut executor, 1, &step).first(), Some(&Effect::BeginTerm { term: TERM }));
}

#[test]
fn a_new_operation_ignores_the_backoff_of_the_old_one() {
    let (mut executor, old) = (leading(), step(StepKind::Create, 3));
    planned(&mut executor, 0, &old);
    performed(&mut executor, unavailable());
    proposed(&mut executor, 0);
    assert_eq!(planned(&mut executor, 1, &with_problem(&step(StepKind::Delete, 4))).len(), 1);
}

#[test]
fn two_attachments_of_a_volume_alternate_with_separate_backoff() {
    let mut executor = leading();
    let confirm = |name, generation| {
        with_problem(&step(
            StepKind::ConfirmExport { node: NodeId::parse(name).unwrap(), hosts: BTreeSet::new() },
            generation,
        ))
    };
    let steps = || vec![confirm("a", 3), confirm("b", 4)];
    assert_eq!(executor.step(Event::Planned { now_ms: 0, steps: steps() }).len(), 1, "one at a time");
    performed_for(&mut executor, 3, unavailable());
    proposed(&mut executor, 0);
    assert_eq!(executor.step(Event::Planned { now_ms: 1, steps: steps() }).len(), 1, "the other attachment");
    performed_for(&mut executor, 4, unavailable());
    executor.step(Event::Proposed {
        now_ms: 1,
        key: (Subject::Volume(id()), Generation(4)),
        committed: true,
    });
    assert_eq!(executor.step(Event::Planned { now_ms: 2, steps: steps() }), [], "both back off");
}

#[test]
fn a_step_whose_outcome_was_not_committed_is_repeated_after_a_delay() {
    let (mut executor, step) = (leading(), step(StepKind::Delete, 3));
    planned(&mut executor, 0, &step);
    performed(&mut executor, Outcome::Done);
    executor.step(Event::Proposed {
        now_ms: 0,
        key: (Subject::Volume(id()), Generation(3)),
        committed: false,
    });
    assert_eq!(planned(&mut executor, FIRST_RETRY_MS - 1, &step), [], "the state has no problem recorded");
    assert_eq!(planned(&mut executor, FIRST_RETRY_MS, &step).len(), 1);
}

#[test]
fn no_wake_up_for_steps_that_wait_for_the_term() {
    let (mut executor, step) = (Executor::begin(TERM).0, step(StepKind::Delete, 3));
    term_begun(&mut executor, 0, Err(down()));
    planned(&mut executor, 0, &step);
    proposed(&mut executor, 0);
    let retry_at_ms = executor.wake_at_ms().expect("the term is retried");
    let effects = planned(&mut executor, retry_at_ms, &with_problem(&step));
    assert_eq!(effects, [Effect::BeginTerm { term: TERM }]);
    assert_eq!(executor.wake_at_ms(), None, "the end of the attempt is an event");
    term_begun(&mut executor, 60_000, Err(down()));
    assert!(executor.wake_at_ms() > Some(60_000), "not at once for the step whose delay is over");
}

#[test]
fn no_wake_up_for_steps_that_wait_for_another_step_of_their_volume() {
    let mut executor = leading();
    let grant = |name: &str, generation| {
        step(
            StepKind::ConfirmExport { node: NodeId::parse(name).unwrap(), hosts: BTreeSet::new() },
            generation,
        )
    };
    let (first, second) = (grant("a", 3), grant("b", 4));
    planned(&mut executor, 0, &first);
    performed(&mut executor, unavailable());
    proposed(&mut executor, 0);
    let both = vec![with_problem(&first), second.clone()];
    let effects = executor.step(Event::Planned { now_ms: 1, steps: both.clone() });
    assert_eq!(effects.len(), 1, "the second is tried while the first waits: {effects:?}");
    assert_eq!(executor.wake_at_ms(), None);
    executor.step(Event::Planned { now_ms: 60_000, steps: both });
    assert_eq!(executor.wake_at_ms(), None, "the end of the second step is an event");
    performed_for(&mut executor, 4, Outcome::Done);
    let key = (Subject::Volume(id()), Generation(4));
    executor.step(Event::Proposed { now_ms: 60_000, key, committed: true });
    let effects = planned(&mut executor, 60_000, &with_problem(&first));
    assert_eq!(effects.len(), 1, "the first is retried: {effects:?}");
}
