//! The messages whose form in openraft differs from the one that the releases exchange. Their encoding never changes.

use openraft::raft::{AppendError, AppendResult, ConflictHint, VoteRequest};
use proto::peer::v1::{LogPosition, LogSample};
use serde::{Deserialize, Serialize};
use storage::{LogId, Vote};

use crate::host::ReplicaTypes;

/// A request for a vote or a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// The voter is not to wait for the lease of its leader, whoever that is. No read relies on the lease.
    pub(crate) overrides_lease: bool,
}

impl Candidacy {
    pub(crate) fn of<C: ReplicaTypes>(request: &VoteRequest<C>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            overrides_lease: request.leadership_transfer_from.is_some(),
        }
    }

    /// openraft overrides the lease only for a request that names the voter's own vote in `leased`.
    pub(crate) fn into_request<C: ReplicaTypes>(self, leased: Option<Vote>) -> VoteRequest<C> {
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from: leased }
    }
}

/// A follower's answer to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Appended {
    All,
    UpTo(Option<LogId>),
    /// The follower lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

impl Appended {
    /// The answer to a request that ends with `last`.
    pub(crate) fn of<C: ReplicaTypes>(result: AppendResult<C>, last: Option<LogId>) -> Self {
        match result {
            Ok(stored) if stored == last => Self::All,
            Ok(stored) => Self::UpTo(stored),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// The result of a request for the entries after `previous`, up to `last`. `None` if no follower can give this answer.
    pub(crate) fn into_result<C: ReplicaTypes>(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
        log: Option<LogSample>,
    ) -> Option<AppendResult<C>> {
        let hint = log.map(|log| ConflictHint::new(log.entries.into_iter().map(entry).collect()));
        match self {
            Self::All => Some(Ok(last)),
            Self::UpTo(stored) => (previous..=last).contains(&stored).then_some(Ok(stored)),
            Self::Conflict => Some(Err(AppendError::Conflict { log_id: previous?, hint })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote))),
        }
    }
}

/// What a follower tells of its log after a conflict.
pub(crate) fn hint_of<C: ReplicaTypes>(result: &AppendResult<C>) -> Option<LogSample> {
    let Err(AppendError::Conflict { hint: Some(hint), .. }) = result else { return None };
    Some(LogSample { entries: hint.log_ids.iter().copied().map(position).collect() })
}

pub(crate) fn entry(position: LogPosition) -> LogId {
    LogId { leader_id: position.term.into(), index: position.index }
}

pub(crate) fn position(entry: LogId) -> LogPosition {
    LogPosition { term: entry.leader_id.term, index: entry.index }
}

#[cfg(test)]
mod tests {
    use storage::TypeConfig;

    use super::*;
    use crate::transport::codec::encode;

    fn id(index: u64) -> Option<LogId> {
        Some(LogId::new(2.into(), index))
    }

    fn hex(message: &impl Serialize) -> String {
        encode(message).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn the_bytes_are_those_of_the_releases() {
        let (vote, entry) = ("030000000000000001070000000000000000", "0102000000000000000500000000000000");
        let candidacy = Candidacy { vote: Vote::new(3, 7), last_log_id: id(5), overrides_lease: true };
        assert_eq!(hex(&candidacy), format!("{vote}{entry}01"));
        assert_eq!(hex(&Appended::All), "00000000");
        assert_eq!(hex(&Appended::UpTo(id(5))), format!("01000000{entry}"));
        assert_eq!(hex(&Appended::Conflict), "02000000");
        assert_eq!(hex(&Appended::HigherVote(Vote::new(3, 7))), format!("03000000{vote}"));
    }

    #[test]
    fn the_leader_gets_the_result_that_the_follower_had() {
        let conflict = |hint| Err(AppendError::Conflict { log_id: id(4).unwrap(), hint });
        let results: [AppendResult<TypeConfig>; 6] = [
            Ok(id(6)),
            Ok(id(5)),
            conflict(None),
            conflict(Some(ConflictHint::new(Vec::new()))),
            conflict(Some(ConflictHint::new([id(1), id(2)].into_iter().flatten().collect()))),
            Err(AppendError::HigherVote(Vote::new(3, 7))),
        ];
        for result in results {
            let (answer, log) = (Appended::of(result.clone(), id(6)), hint_of(&result));
            assert_eq!(answer.into_result(id(4), id(6), log), Some(result));
        }
    }

    #[test]
    fn an_answer_that_does_not_fit_the_request_is_refused() {
        assert_eq!(Appended::Conflict.into_result::<TypeConfig>(None, id(6), None), None);
        assert_eq!(Appended::UpTo(id(7)).into_result::<TypeConfig>(id(4), id(6), None), None);
    }
}
