//! A node's session on the wire: reports in, orders out.
//!
//! The node name in each report has to match the certificate or token. The stream has no task of its own: the
//! gRPC connection polls it, and dropping it ends the session.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use proto::node::v1;
use state_machine::NodeId;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use super::core::SessionId;
use super::recheck::Recheck;
use super::report::Report;
use super::shell::{NodeSessions, Orders};
use crate::nodes::callers::check_own_node;
use crate::nodes::callers::{AdmittedNode, NodeCallers};

/// Limit for the first report of a session.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Reports that are handled in one poll, so that one session does not starve the other tasks.
const REPORTS_PER_POLL: usize = 8;

/// The response stream of a session.
pub struct SessionStream<R> {
    sessions: NodeSessions,
    session: SessionId,
    node: NodeId,
    reports: R,
    orders: Orders,
    /// For a node that authenticated with a token.
    recheck: Option<Recheck>,
    /// The order that followed from the first report, if any.
    first: Option<v1::LeaderOrder>,
    has_ended: bool,
    /// The session ended for its token, as it does whenever one expires.
    needs_new_token: bool,
}

/// The request stream of a session.
pub trait Reports: Stream<Item = Result<v1::NodeReport, Status>> + Unpin {}

impl<T: Stream<Item = Result<v1::NodeReport, Status>> + Unpin> Reports for T {}

impl NodeSessions {
    /// Starts a session with the node's first report, if this replica is the leader.
    pub(crate) async fn serve<R: Reports>(
        &self,
        AdmittedNode { node, token }: AdmittedNode,
        mut reports: R,
        callers: &NodeCallers,
    ) -> Result<SessionStream<R>, Status> {
        let first = tasks::timeout(FIRST_REPORT_TIMEOUT, reports.next()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("no report in time"))?;
        let first =
            first.ok_or_else(|| Status::invalid_argument("the stream ended before its first report"))??;
        check_own_node(&node, &first.node_id)?;
        self.note_answer(&node, &first);
        let version = proto::version::received(&first.version);
        let report = Report::parse(first).map_err(Status::invalid_argument)?;
        let recheck = token.map(|token| Recheck::of(token, &node, callers, tasks::now()));
        let (session, orders) = self.start_session(&node, report, version);
        let sessions = self.clone();
        let mut stream = SessionStream {
            sessions,
            session,
            node,
            reports,
            orders,
            recheck,
            first: None,
            has_ended: false,
            needs_new_token: false,
        };
        // An empty or closed queue is handled in `poll_next`.
        if let Ok(order) = stream.orders.try_recv() {
            stream.first = Some(order?);
        }
        Ok(stream)
    }
}

impl<R> SessionStream<R> {
    fn receive(&mut self, message: v1::NodeReport) -> Result<(), Status> {
        if message.node_id != self.node.as_str() {
            tracing::warn!(node = %self.node, claimed = message.node_id, "report refused: not this node");
            return Err(Status::permission_denied(format!("node {} may report only for itself", self.node)));
        }
        self.sessions.note_answer(&self.node, &message);
        if message.is_receipt {
            self.sessions.note_alive(&self.node);
            if let Some(sample) = &message.io {
                self.sessions.receive_io(self.session, sample);
            }
            return Ok(());
        }
        let report = Report::parse(message).map_err(Status::invalid_argument)?;
        if let Some(recheck) = &mut self.recheck {
            recheck.report_received(tasks::now());
        }
        self.sessions.receive(self.session, &self.node, report);
        Ok(())
    }

    fn end(&mut self, status: Option<Status>) -> Poll<Option<Result<v1::LeaderOrder, Status>>> {
        self.has_ended = true;
        Poll::Ready(status.map(Err))
    }
}

impl<R: Reports> Stream for SessionStream<R> {
    type Item = Result<v1::LeaderOrder, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(order) = self.first.take() {
            return Poll::Ready(Some(Ok(order)));
        }
        let mut received = 0;
        while received < REPORTS_PER_POLL {
            match Pin::new(&mut self.reports).poll_next(context) {
                Poll::Pending => break,
                Poll::Ready(None) => return self.end(None),
                Poll::Ready(Some(Err(status))) => return self.end(Some(status)),
                Poll::Ready(Some(Ok(message))) => {
                    if let Err(status) = self.receive(message) {
                        return self.end(Some(status));
                    }
                    received += 1;
                }
            }
        }
        if let Some(Err(status)) = self.recheck.as_mut().map(|recheck| recheck.poll(context)) {
            self.needs_new_token = true;
            return self.end(Some(status));
        }
        if received == REPORTS_PER_POLL {
            context.waker().wake_by_ref();
        }
        match Pin::new(&mut self.orders).poll_next(context) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(order))) => Poll::Ready(Some(Ok(order))),
            Poll::Ready(Some(Err(status))) => self.end(Some(status)),
            Poll::Ready(None) => {
                self.end(Some(Status::unavailable("the session has ended; start a new one")))
            }
        }
    }
}

impl<R> Drop for SessionStream<R> {
    fn drop(&mut self) {
        self.sessions.end_session(self.session, &self.node);
        if self.needs_new_token {
            self.sessions.note_alive(&self.node);
        }
    }
}
