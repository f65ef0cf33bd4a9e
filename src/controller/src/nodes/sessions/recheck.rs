//! Validates a session's token again while the session lasts, because a session can outlive its token.
//!
//! The first report after each [`RECHECK_INTERVAL`] starts a check. If the token is no longer valid, the
//! session ends, and the node starts a new one with its current token. While the API server is unreachable,
//! the session continues.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use state_machine::NodeId;
use tasks::Instant;
use tonic::{Code, Status};

use crate::nodes::callers::{BearerToken, NodeCallers};

/// Time between two checks. The plugin of a deleted pod can keep its session for this long.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Returns the node that the token belongs to.
type Check = Arc<dyn Fn() -> BoxFuture<'static, Result<NodeId, Status>> + Send + Sync>;

/// The token checks of one session.
pub(super) struct Recheck {
    node: NodeId,
    check: Check,
    checked_at: Instant,
    running: Option<BoxFuture<'static, Result<NodeId, Status>>>,
}

impl Recheck {
    /// For a session that starts now with this token. Sessions with a certificate need no recheck: TLS closes
    /// the connection when the certificate is no longer accepted.
    pub(super) fn of(token: BearerToken, node: &NodeId, callers: &NodeCallers, now: Instant) -> Self {
        let callers = callers.clone();
        let check = move || -> BoxFuture<'static, Result<NodeId, Status>> {
            let (callers, token) = (callers.clone(), token.clone());
            Box::pin(async move { callers.node_of_token(&token).await })
        };
        Self::new(node.clone(), Arc::new(check), now)
    }

    fn new(node: NodeId, check: Check, now: Instant) -> Self {
        Self { node, check, checked_at: now, running: None }
    }

    /// Starts a check if one is due. Called for each report.
    pub(super) fn report_received(&mut self, now: Instant) {
        if self.running.is_none() && now.saturating_duration_since(self.checked_at) >= RECHECK_INTERVAL {
            self.checked_at = now;
            self.running = Some((self.check)());
        }
    }

    /// Polls a running check. An error ends the session.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let Poll::Ready(answer) = Pin::new(running).poll(context) else { return Ok(()) };
        self.running = None;
        let problem = match answer {
            Ok(node) if node == self.node => return Ok(()),
            Ok(other) => format!("the token now belongs to node {other}"),
            Err(status) if status.code() == Code::Unavailable => {
                let reason = status.message();
                tracing::info!(node = %self.node, reason, "session token not checked, the session continues");
                return Ok(());
            }
            Err(status) => status.message().to_owned(),
        };
        tracing::info!(node = %self.node, reason = problem, "session token is no longer valid");
        Err(Status::unavailable("the session's token is no longer valid; start a new session"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::task::Waker;

    use super::*;

    fn node(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    /// The checks return these answers, the last one first.
    fn recheck(answers: Vec<Result<NodeId, Status>>, started: Instant) -> Recheck {
        let answers = Arc::new(Mutex::new(answers));
        let check = move || -> BoxFuture<'static, Result<NodeId, Status>> {
            let answer = answers.lock().unwrap().pop().expect("unexpected check");
            Box::pin(std::future::ready(answer))
        };
        Recheck::new(node("node-a"), Arc::new(check), started)
    }

    fn report(recheck: &mut Recheck, at: Instant) -> Result<(), Code> {
        recheck.report_received(at);
        recheck.poll(&mut Context::from_waker(Waker::noop())).map_err(|status| status.code())
    }

    #[test]
    fn an_invalid_token_ends_the_session_and_an_unreachable_api_server_does_not() {
        let started = tasks::now();
        let answers = vec![
            Err(Status::unauthenticated("expired")),
            Err(Status::unavailable("no API server")),
            Ok(node("node-a")),
        ];
        let mut recheck = recheck(answers, started);
        assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL / 2), Ok(()), "not checked yet");
        assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL), Ok(()), "valid");
        assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL * 3 / 2), Ok(()), "checked recently");
        assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL * 2), Ok(()), "API server unreachable");
        assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL * 3), Err(Code::Unavailable), "expired");
    }

    #[test]
    fn a_token_of_another_node_or_account_ends_the_session() {
        for answer in [Ok(node("node-b")), Err(Status::permission_denied("another account"))] {
            let started = tasks::now();
            let mut recheck = recheck(vec![answer], started);
            assert_eq!(report(&mut recheck, started + RECHECK_INTERVAL), Err(Code::Unavailable));
        }
    }
}
