//! Sends changes in the order of their fence numbers, one request at a time. Attachments and cuts that have queued up
//! meanwhile share the next request, and the server's commit.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::storage::v1::change_request::Change;
use proto::storage::v1::storage_server_client::StorageServerClient;
use proto::storage::v1::{ChangeGroupRequest, ChangeReply, ChangeRequest};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::BackendError;
use crate::messages::{self, MAX_GROUP_CHANGES};

type Answer = Result<ChangeReply, Status>;

pub(super) struct Queue {
    client: StorageServerClient<Channel>,
    /// The time limit of one request.
    limit: Duration,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    changes: VecDeque<(ChangeRequest, oneshot::Sender<Answer>)>,
    has_sender: bool,
}

impl Queue {
    pub(super) fn new(client: StorageServerClient<Channel>, limit: Duration) -> Arc<Self> {
        Arc::new(Self { client, limit, waiting: Mutex::default() })
    }

    /// Adds the request that `numbered` makes; no other one gets its number meanwhile. The receiver fails if the request times
    /// out. A request whose receiver is dropped before its turn is not sent.
    pub(super) fn add(
        self: &Arc<Self>,
        numbered: impl FnOnce() -> Result<ChangeRequest, BackendError>,
    ) -> Result<oneshot::Receiver<Answer>, BackendError> {
        let ((caller, answer), mut waiting) = (oneshot::channel(), self.waiting());
        waiting.changes.push_back((numbered()?, caller));
        if !std::mem::replace(&mut waiting.has_sender, true) {
            // In a task, because a caller that is cancelled must not take the others of its group with it.
            tokio::spawn(self.clone().send_all());
        }
        Ok(answer)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send_all(self: Arc<Self>) {
        loop {
            let Some((requests, callers)) = self.waiting().next_group() else { return };
            let Some(answers) = self.send_together(&requests).await else {
                for (request, caller) in
                    requests.into_iter().zip(callers).filter(|(_, caller)| !caller.is_closed())
                {
                    if let Ok(answer) = timeout(self.limit, self.client.clone().change(request)).await {
                        drop(caller.send(answer.map(Response::into_inner)));
                    }
                }
                continue;
            };
            // An answer is dropped if its caller has given up.
            callers.into_iter().zip(answers).for_each(|(caller, answer)| drop(caller.send(answer)));
        }
    }

    /// `None` if the changes have to be sent one by one. After a timeout there are no answers.
    async fn send_together(&self, requests: &[ChangeRequest]) -> Option<Vec<Answer>> {
        let group = (requests.len() > 1).then(|| ChangeGroupRequest { changes: requests.to_vec() })?;
        match timeout(self.limit, self.client.clone().change_group(group)).await {
            Ok(Ok(reply)) => Some(reply.into_inner().results.into_iter().map(messages::result).collect()),
            // A server of 0.2.0, or one invalid request, which must not fail the others.
            Ok(Err(status)) if [Code::Unimplemented, Code::InvalidArgument].contains(&status.code()) => None,
            Ok(Err(status)) => Some(vec![Err(status); requests.len()]),
            Err(_) => Some(Vec::new()),
        }
    }
}

impl Waiting {
    /// After `None`, the sender has to end.
    fn next_group(&mut self) -> Option<(Vec<ChangeRequest>, Vec<oneshot::Sender<Answer>>)> {
        self.changes.retain(|(_, caller)| !caller.is_closed());
        self.has_sender = !self.changes.is_empty();
        let (first, _) = self.changes.front()?;
        // Other changes can take seconds, for which the response to a cut must not wait.
        let can_join = |request: &ChangeRequest| {
            matches!(request.change, Some(Change::Attach(_) | Change::Cut(_)))
                && request.claimant == first.claimant
        };
        let count =
            self.changes.iter().take(MAX_GROUP_CHANGES).take_while(|(request, _)| can_join(request)).count();
        Some(self.changes.drain(..count.max(1)).unzip())
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use proto::storage::v1::Claimant;

    use super::*;

    /// The positions in each group. `c` is a cut, `o` that of another claimant, `x` one whose caller has left, `r` a removal.
    fn groups(kinds: &str) -> Vec<Vec<u64>> {
        let (mut waiting, mut receivers) = (Waiting::default(), Vec::new());
        for (fence_number, kind) in (0..).zip(kinds.chars()) {
            let change = if kind == 'r' {
                Change::Remove(Default::default())
            } else {
                Change::Cut(Default::default())
            };
            let ((caller, receiver), claimant) = (oneshot::channel(), (kind == 'o').then(Claimant::default));
            waiting
                .changes
                .push_back((ChangeRequest { fence_number, claimant, change: Some(change) }, caller));
            receivers.extend((kind != 'x').then_some(receiver));
        }
        let groups = iter::from_fn(|| waiting.next_group());
        groups.map(|(requests, _)| requests.iter().map(|request| request.fence_number).collect()).collect()
    }

    #[test]
    fn only_quick_changes_of_one_claimant_share_a_request_and_all_keep_their_order() {
        assert_eq!(groups("cxcrrcoo"), [vec![0, 2], vec![3], vec![4], vec![5], vec![6, 7]]);
        assert_eq!(groups(&"c".repeat(MAX_GROUP_CHANGES + 1))[1], [MAX_GROUP_CHANGES as u64]);
    }
}
