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

#[cfg(test)]
mod tests {
    use proto::reason::Reason;
    use state_machine::{NodeId, Refusal, VolumeId};

    use super::*;

    /// Kubernetes keeps only the text of a CSI call's error, and `kubectl rds explain` has to recognize it.
    #[test]
    fn the_errors_that_kubernetes_records_keep_their_phrases() {
        let several_vms = Refusal::SeveralVms {
            volume: VolumeId::parse("pvc-00000000-0000-4000-8000-000000000000").unwrap(),
            node: NodeId::parse("node-a").unwrap(),
            users: String::new(),
        };
        for (text, reason) in [
            (problem_of(&BackendError::full("1 GiB is left")).message, Reason::PoolFull),
            (problem_of(&BackendError::unavailable("timed out")).message, Reason::PoolUnavailable),
            (several_vms.to_string(), Reason::SeveralVms),
        ] {
            assert_eq!(Reason::of_csi_error(&text), Some(reason), "{text}");
        }
    }
}
