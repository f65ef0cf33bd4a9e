//! gRPC on the simulated network, without HTTP/2: a call is one message each way, and a stream has a message for each frame.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, http};

use crate::network::Endpoint;
use crate::runtime::{now_micros, sleep, sleep_ms, spawn};
use crate::world::{World, spawn_world};

/// The flag and the length before each message.
const HEADER_BYTES: usize = 5;
/// Until TCP repeats a lost segment, in ms, and until it gives up, in microseconds.
const RETRANSMISSION_MS: u64 = 200;
const ACKNOWLEDGE_LIMIT_US: u64 = 5_000_000;
/// Until keep-alives find that the other end of a stream is silent.
const KEEP_ALIVE: Duration = Duration::from_secs(25);

pub(crate) type Answer = http::Response<Body>;

/// A request with one message, which the network can repeat.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) head: http::request::Parts,
    pub(crate) message: Bytes,
}

impl Call {
    pub(crate) async fn of(request: http::Request<Body>) -> Result<Self, Status> {
        let (head, body) = request.into_parts();
        Ok(Self { head, message: body.collect().await?.to_bytes() })
    }

    pub(crate) fn method(&self) -> &str {
        self.head.uri.path().rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn request(&self) -> http::Request<Body> {
        http::Request::from_parts(self.head.clone(), Body::new(Full::new(self.message.clone())))
    }
}

pub(crate) fn decode<M: prost::Message + Default>(framed: &Bytes) -> Option<M> {
    M::decode(framed.get(HEADER_BYTES..)?).ok()
}

/// Completes an answer with one message in the server's process. Also returns that message.
pub(crate) async fn buffer(answer: Answer) -> Result<(Bytes, Answer), Status> {
    let (head, body) = answer.into_parts();
    let body = body.collect().await?;
    let (trailers, message) = (body.trailers().cloned(), body.to_bytes());
    let body = Full::new(message.clone()).with_trailers(std::future::ready(trailers.map(Ok)));
    Ok((message, http::Response::from_parts(head, Body::new(body))))
}

impl World {
    /// The other end of a stream that the current process sends. It fails if that process ends, or if TCP gives up.
    pub(crate) fn carry(self: &Arc<Self>, from: Endpoint, to: Endpoint, mut body: Body) -> Body {
        let ((mut socket, mut sent), (mut arrivals, received)) = (mpsc::channel(0), mpsc::unbounded());
        let (is_read, is_unread) = tokio::sync::oneshot::channel::<()>();
        let (is_open, mut is_broken) = tokio::sync::oneshot::channel::<()>();
        spawn(async move {
            let send = async {
                loop {
                    let frame = body.frame().await;
                    let is_last = frame.is_none();
                    if socket.send(frame).await.is_err() || is_last {
                        return;
                    }
                }
            };
            tokio::select! {
                biased;
                _ = &mut is_broken => {}
                () = send => {}
            }
        });
        let world = self.clone();
        spawn_world(async move {
            let _is_open = is_open;
            let forward = async {
                while let Some(frame) = sent.next().await {
                    if !world.transmit_reliably(from, to).await {
                        break;
                    }
                    let Some(frame) = frame else { return };
                    let _ = arrivals.send(frame).await;
                }
                sent.close();
                if !(world.is_powered(from) && world.transmit(from, to).await) {
                    sleep(KEEP_ALIVE).await;
                }
                let _ = arrivals.send(Err(Status::unavailable("the connection has ended"))).await;
            };
            let is_dropped = tokio::select! {
                biased;
                () = forward => false,
                _ = is_unread => true,
            };
            if is_dropped && !(world.is_powered(to) && world.transmit(to, from).await) {
                sleep(KEEP_ALIVE).await;
            }
        });
        Body::new(StreamBody::new(received.inspect(move |_| {
            let _while_it_is_read = &is_read;
        })))
    }

    async fn transmit_reliably(&self, from: Endpoint, to: Endpoint) -> bool {
        let until = now_micros() + ACKNOWLEDGE_LIMIT_US;
        while !self.transmit(from, to).await {
            if now_micros() >= until {
                return false;
            }
            sleep_ms(RETRANSMISSION_MS).await;
        }
        true
    }

    fn is_powered(&self, end: Endpoint) -> bool {
        if let Endpoint::Node(node) = end { self.nodes[node].is_up() } else { true }
    }
}
