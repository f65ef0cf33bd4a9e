//! Failures of appliance steps, as the ledger stores them.

use backend::BackendError;
use state_machine::{Problem, ProblemKind};

const MAX_PROBLEM_BYTES: usize = 500;

pub(crate) fn problem_of(error: &BackendError) -> Problem {
    let kind = match error {
        BackendError::Full { .. } => ProblemKind::Full,
        BackendError::Unavailable { .. }
        | BackendError::StaleTerm { .. }
        | BackendError::Foreign { .. }
        | BackendError::Unfinished { .. }
        | BackendError::Busy { .. } => ProblemKind::Unavailable,
        BackendError::Conflict { .. } => ProblemKind::Conflict,
        BackendError::Rejected { .. } => ProblemKind::Rejected,
    };
    problem(kind, &error.to_string())
}

pub(crate) fn problem(kind: ProblemKind, message: &str) -> Problem {
    Problem { kind, message: message[..message.floor_char_boundary(MAX_PROBLEM_BYTES)].to_owned() }
}
