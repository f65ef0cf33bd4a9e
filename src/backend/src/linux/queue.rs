//! Sends changes on two lanes, each with one request at a time: those for which a pod waits, and the others. So a cut does not
//! wait for deletions. Attachments and cuts that have queued up meanwhile share the next request, and the server's commit.
//!
//! A change gets its fence number as it is sent. One that is overtaken on its way is refused, and its caller repeats it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use proto::Channel;
use proto::storage::v1::change_request::Change;
use proto::storage::v1::storage_server_client::StorageServerClient;
use proto::storage::v1::{ChangeGroupRequest, ChangeReply, ChangeRequest, Claimant};
use tasks::timeout;
use tokio::sync::oneshot;
use tonic::{Code, Response, Status};

use super::timed_out;
use crate::messages::{self, MAX_GROUP_CHANGES};
use crate::{BackendError, FenceIssuer, FenceNumber};

type Answer = Result<ChangeReply, Status>;
/// Fails if the change was not sent, or not answered in time.
pub(super) type Sent = Result<(FenceNumber, Answer), BackendError>;

/// A change without its number.
#[derive(Clone)]
pub(super) struct Draft {
    pub(super) change: Change,
    pub(super) claimant: Option<Claimant>,
    pub(super) fence: Arc<FenceIssuer>,
    /// The term in which its call began.
    pub(super) term: u64,
}

impl Draft {
    fn numbered(self) -> Result<ChangeRequest, BackendError> {
        let number = self.fence.next()?;
        if number.term() != self.term {
            return Err(BackendError::StaleTerm { highest: number.term() });
        }
        Ok(ChangeRequest { fence_number: number.raw(), claimant: self.claimant, change: Some(self.change) })
    }

    fn is_urgent(&self) -> bool {
        self.can_share_request()
            || matches!(
                self.change,
                Change::Export(_)
                    | Change::EndExport(_)
                    | Change::ConfirmExports(_)
                    | Change::RenewKey(_)
                    | Change::RemoveKey(_)
            )
    }

    /// Other changes can take seconds, for which the response to a cut must not wait.
    fn can_share_request(&self) -> bool {
        matches!(self.change, Change::Attach(_) | Change::Cut(_))
    }
}

pub(super) struct Queue {
    client: StorageServerClient<Channel>,
    /// The time limit of one request.
    limit: Duration,
    urgent: Mutex<Waiting>,
    /// Its waiters get it in their order.
    others: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Waiting {
    changes: VecDeque<(Draft, oneshot::Sender<Sent>)>,
    has_sender: bool,
}

impl Queue {
    pub(super) fn new(client: StorageServerClient<Channel>, limit: Duration) -> Arc<Self> {
        Arc::new(Self { client, limit, urgent: Mutex::default(), others: tokio::sync::Mutex::default() })
    }

    /// A change whose caller leaves before its turn is not sent. Unless the change is urgent, `check` is called after its number
    /// was drawn, and can stop it.
    pub(super) async fn send(
        self: &Arc<Self>,
        draft: Draft,
        check: impl Fn() -> Result<(), BackendError>,
    ) -> Sent {
        let send = async {
            if draft.is_urgent() {
                return self.add(draft).await.map_err(|_| timed_out(self.limit))?;
            }
            let _turn = self.others.lock().await;
            let request = draft.numbered()?;
            check()?;
            self.send_alone(request).await
        };
        // One limit for the wait in the queue, and one for the request.
        timeout(2 * self.limit, send).await.map_err(|_| timed_out(self.limit))?
    }

    fn add(self: &Arc<Self>, draft: Draft) -> oneshot::Receiver<Sent> {
        let ((caller, answer), mut waiting) = (oneshot::channel(), self.urgent());
        waiting.changes.push_back((draft, caller));
        if !std::mem::replace(&mut waiting.has_sender, true) {
            // In a task, because a caller that is cancelled must not take the others of its group with it.
            tasks::spawn(self.clone().send_urgent());
        }
        answer
    }

    fn urgent(&self) -> MutexGuard<'_, Waiting> {
        self.urgent.lock()
    }

    async fn send_urgent(self: Arc<Self>) {
        loop {
            let Some(group) = self.urgent().next_group() else { return };
            let (mut requests, mut callers) = (Vec::new(), Vec::new());
            for (draft, caller) in group {
                match draft.numbered() {
                    // Asked after the draw: whatever a caller does after it has left has a higher number.
                    Ok(_) if caller.is_closed() => {}
                    Ok(request) => {
                        requests.push(request);
                        callers.push(caller);
                    }
                    Err(error) => drop(caller.send(Err(error))),
                }
            }
            let Some(answers) = self.send_together(&requests).await else {
                for (request, caller) in
                    requests.into_iter().zip(callers).filter(|(_, caller)| !caller.is_closed())
                {
                    drop(caller.send(self.send_alone(request).await));
                }
                continue;
            };
            for ((request, caller), answer) in requests.iter().zip(callers).zip(answers) {
                drop(caller.send(Ok((FenceNumber::from_raw(request.fence_number), answer))));
            }
        }
    }

    async fn send_alone(&self, request: ChangeRequest) -> Sent {
        let number = FenceNumber::from_raw(request.fence_number);
        let answer = timeout(self.limit, self.client.clone().change(request)).await;
        Ok((number, answer.map_err(|_| timed_out(self.limit))?.map(Response::into_inner)))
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
    fn next_group(&mut self) -> Option<Vec<(Draft, oneshot::Sender<Sent>)>> {
        self.changes.retain(|(_, caller)| !caller.is_closed());
        self.has_sender = !self.changes.is_empty();
        let (first, _) = self.changes.front()?;
        let can_join = |draft: &Draft| draft.can_share_request() && draft.claimant == first.claimant;
        let count =
            self.changes.iter().take(MAX_GROUP_CHANGES).take_while(|(draft, _)| can_join(draft)).count();
        Some(self.changes.drain(..count.max(1)).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    /// The positions in each group. `c` is a cut, `o` that of another claimant, `x` one whose caller has left, `k` a key.
    fn groups(kinds: &str) -> Vec<Vec<u64>> {
        let (mut waiting, mut receivers) = (Waiting::default(), Vec::new());
        for (term, kind) in (0..).zip(kinds.chars()) {
            let change = if kind == 'k' {
                Change::RemoveKey(Default::default())
            } else {
                Change::Cut(Default::default())
            };
            let ((caller, receiver), claimant) = (oneshot::channel(), (kind == 'o').then(Claimant::default));
            waiting.changes.push_back((Draft { change, claimant, fence: Arc::default(), term }, caller));
            receivers.extend((kind != 'x').then_some(receiver));
        }
        let groups = iter::from_fn(|| waiting.next_group());
        groups.map(|group| group.iter().map(|(draft, _)| draft.term).collect()).collect()
    }

    #[test]
    fn only_quick_changes_of_one_claimant_share_a_request_and_all_keep_their_order() {
        assert_eq!(groups("cxckkcoo"), [vec![0, 2], vec![3], vec![4], vec![5], vec![6, 7]]);
        assert_eq!(groups(&"c".repeat(MAX_GROUP_CHANGES + 1))[1], [MAX_GROUP_CHANGES as u64]);
    }
}
