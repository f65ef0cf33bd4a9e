//! The gRPC streams of node sessions, at the controller's end. The simulated network carries single messages, so this puts
//! reports in order, and ends a stream when its node closes it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use controller::AdmittedNode;
use futures::StreamExt;
use futures::channel::mpsc;
use proto::node::v1::NodeReport;
use tonic::Status;

use super::network::Endpoint;
use super::node::LeaderMessage;
use super::replica::Replica;
use super::runtime::spawn;
use super::world::lock;

/// A session of a node, by the node's own number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId {
    pub(crate) node: usize,
    pub(crate) number: u64,
}

#[derive(Default)]
pub(crate) struct Streams {
    open: Mutex<BTreeMap<StreamId, mpsc::UnboundedSender<Result<NodeReport, Status>>>>,
    /// Each node's newest stream, and the newest report in it.
    newest: Mutex<BTreeMap<usize, (u64, u64)>>,
}

impl Replica {
    /// Drops duplicates, late reports, and those of a stream that the node has replaced. A report on a stream that has ended
    /// starts a session, which the controller refuses: so a node learns of the end even if that message was lost.
    pub(crate) fn receive_report(self: &Arc<Self>, stream: StreamId, sequence: u64, report: NodeReport) {
        {
            let mut newest = lock(&self.streams.newest);
            let newest = newest.entry(stream.node).or_default();
            if *newest >= (stream.number, sequence) {
                return;
            }
            *newest = (stream.number, sequence);
        }
        let mut open = lock(&self.streams.open);
        let sender = open.entry(stream).or_insert_with(|| {
            let (sender, reports) = mpsc::unbounded();
            spawn(self.clone().run_session(stream, reports));
            sender
        });
        // Fails only if the session has just ended.
        let _ = sender.unbounded_send(Ok(report));
    }

    pub(crate) fn close_stream(&self, stream: StreamId) {
        lock(&self.streams.open).remove(&stream);
    }

    async fn run_session(
        self: Arc<Self>,
        stream: StreamId,
        reports: mpsc::UnboundedReceiver<Result<NodeReport, Status>>,
    ) {
        let caller = AdmittedNode::with_certificate(self.world.nodes[stream.node].id.clone());
        match self.core.session(caller, reports).await {
            Ok(mut orders) => {
                while let Some(message) = orders.next().await {
                    self.send_to_node(stream, message);
                }
            }
            Err(refusal) => self.send_to_node(stream, Err(refusal)),
        }
        self.close_stream(stream);
    }

    fn send_to_node(&self, stream: StreamId, message: LeaderMessage) {
        let (from, to) = (Endpoint::Replica(self.host), Endpoint::Node(stream.node));
        self.world.send(from, to, move |world| async move {
            world.nodes[stream.node].deliver(stream.number, message);
        });
    }
}
