//! What follows an action on the appliance: the command that records it, an undo, or a retry.

use state_machine::{
    Command, Problem, ProblemKind, ReplacementAction, ReplacementResult, SnapshotStep, SnapshotStepKind,
    Step, StepKind, VolumePhase, VolumeStep,
};

use super::{Action, Outcome};
use crate::pools::problems::{problem, problem_of};

pub(super) enum Next {
    Propose(Command),
    Undo(Problem),
    Retry(Problem),
}

pub(super) fn next_after(step: &Step, action: &Action, outcome: Outcome) -> Next {
    let command = match (step, action, outcome) {
        (_, Action::Step, Outcome::Failed(error)) => return failed(step, problem_of(&error)),
        (_, Action::UndoCreate { .. }, Outcome::Failed(error)) => return Next::Retry(problem_of(&error)),
        (_, _, Outcome::SlotTaken(what)) => {
            let message =
                format!("the pool has {what}, which is not in the ledger; if it is unused, remove it there");
            abandon(step, problem(ProblemKind::Conflict, &message))
        }
        (Step::Volume(step), _, Outcome::Replaced(result)) => stepped(step, result),
        (Step::Snapshot(_), _, Outcome::Replaced(_)) => return Next::Retry(unexpected()),
        (_, _, Outcome::Found(bytes)) => adopt(step, bytes),
        (_, Action::UndoCreate { because }, Outcome::Done | Outcome::Taken(_)) => {
            abandon(step, because.clone())
        }
        (Step::Volume(step), Action::Step, Outcome::Done | Outcome::Taken(_)) => record_success(step),
        (Step::Snapshot(SnapshotStep { id, generation, .. }), Action::Step, Outcome::Taken(content)) => {
            Command::SnapshotTaken { id: id.clone(), generation: *generation, content }
        }
        (Step::Snapshot(SnapshotStep { id, generation, .. }), Action::Step, Outcome::Done) => {
            Command::SnapshotDeleted { id: id.clone(), generation: *generation }
        }
    };
    Next::Propose(command)
}

/// An inherited operation has succeeded if the appliance shows its result. Otherwise it is abandoned, and nothing is undone.
fn adopt(step: &Step, found_bytes: Option<u64>) -> Command {
    if let Step::Volume(of_volume) = step
        && let StepKind::Adopt { phase } = of_volume.kind
    {
        let (volume, generation) = (of_volume.volume.clone(), of_volume.generation);
        match (phase, found_bytes) {
            // Without that proof, the disk may be another installation's. A rebuild imports it by its PersistentVolume.
            (VolumePhase::Creating { slot_was_free: true }, Some(_)) => {
                return Command::VolumeCreated { volume, generation };
            }
            (VolumePhase::Expanding { to }, Some(bytes)) if bytes >= to.bytes() => {
                return Command::VolumeExpanded { volume, generation };
            }
            (VolumePhase::Deleting, None) => return Command::VolumeDeleted { volume, generation },
            _ => {}
        }
    }
    abandon(step, inherited())
}

fn inherited() -> Problem {
    problem(
        ProblemKind::Superseded,
        "the operation began before the ledger was restored or rebuilt; repeat the request",
    )
}

fn unexpected() -> Problem {
    problem(ProblemKind::Unavailable, "the step has ended with the outcome of another kind of step")
}

fn stepped(step: &VolumeStep, result: ReplacementResult) -> Command {
    Command::ReplacementStepped { volume: step.volume.clone(), generation: step.generation, result }
}

fn record_success(step: &VolumeStep) -> Command {
    let (volume, generation) = (step.volume.clone(), step.generation);
    match &step.kind {
        StepKind::InspectSlot => Command::SlotWasFree { volume, generation },
        StepKind::Create | StepKind::Clone { .. } => Command::VolumeCreated { volume, generation },
        StepKind::Expand { .. } => Command::VolumeExpanded { volume, generation },
        StepKind::Delete => Command::VolumeDeleted { volume, generation },
        StepKind::ConfirmExport { node, .. } | StepKind::Attach { node, .. } => {
            Command::ExportConfirmed { volume, node: node.clone(), generation }
        }
        StepKind::Adopt { .. } => Command::OperationAbandoned { volume, generation, problem: inherited() },
        StepKind::Replace { .. } => Command::OperationFailed { volume, generation, problem: unexpected() },
        StepKind::Cut { node } => Command::CutConfirmed { volume, node: node.clone(), generation },
    }
}

/// A creation, an expansion or a preparation that the appliance refuses for good is abandoned. Everything else is retried.
fn failed(step: &Step, problem: Problem) -> Next {
    let is_final = matches!(problem.kind, ProblemKind::Full | ProblemKind::Rejected);
    let is_conflict = problem.kind == ProblemKind::Conflict;
    match step {
        Step::Volume(of_volume) if is_final || is_conflict => match of_volume.kind {
            StepKind::Create | StepKind::Clone { .. } if is_final => Next::Undo(problem),
            // What is in the way of a creation may not be the driver's, so it is not removed.
            StepKind::InspectSlot | StepKind::Create | StepKind::Clone { .. } => {
                Next::Propose(abandon(step, Problem { kind: ProblemKind::Conflict, ..problem }))
            }
            StepKind::Expand { .. } => Next::Propose(abandon(step, problem)),
            StepKind::Replace { action: ReplacementAction::Prepare, .. } => {
                Next::Propose(stepped(of_volume, ReplacementResult::Refused(problem)))
            }
            StepKind::Delete
            | StepKind::Replace { .. }
            | StepKind::Adopt { .. }
            | StepKind::ConfirmExport { .. }
            | StepKind::Attach { .. }
            | StepKind::Cut { .. } => Next::Retry(problem),
        },
        // The undo spares a snapshot that this cluster did not take, and its fence number stops an earlier attempt that is still on its way.
        Step::Snapshot(SnapshotStep { kind: SnapshotStepKind::Take, .. }) if is_final || is_conflict => {
            Next::Undo(problem)
        }
        Step::Volume(_) | Step::Snapshot(_) => Next::Retry(problem),
    }
}

fn abandon(step: &Step, problem: Problem) -> Command {
    let generation = step.generation();
    match step {
        Step::Volume(step) => {
            Command::OperationAbandoned { volume: step.volume.clone(), generation, problem }
        }
        Step::Snapshot(step) => Command::SnapshotAbandoned { id: step.id.clone(), generation, problem },
    }
}

/// The command that records a problem which is going to be retried.
pub(super) fn record_problem(step: &Step, problem: Problem) -> Command {
    let generation = step.generation();
    let (volume, kind) = match step {
        Step::Volume(step) => (step.volume.clone(), &step.kind),
        Step::Snapshot(step) => return Command::SnapshotFailed { id: step.id.clone(), generation, problem },
    };
    match kind {
        StepKind::Cut { node } => Command::CutFailed { volume, node: node.clone(), generation, problem },
        StepKind::ConfirmExport { node, .. } | StepKind::Attach { node, .. } => {
            Command::GrantFailed { volume, node: node.clone(), generation, problem }
        }
        StepKind::InspectSlot
        | StepKind::Create
        | StepKind::Clone { .. }
        | StepKind::Expand { .. }
        | StepKind::Adopt { .. }
        | StepKind::Replace { .. }
        | StepKind::Delete => Command::OperationFailed { volume, generation, problem },
    }
}
