//! A way to a gRPC server, whatever carries it.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};

type Answer = BoxFuture<Response<Body>, Status>;

/// A connection of tonic, or the simulator's network.
#[derive(Clone)]
pub struct Channel(Arc<dyn Fn(Request<Body>) -> Answer + Send + Sync>);

impl Channel {
    pub fn new(call: impl Fn(Request<Body>) -> Answer + Send + Sync + 'static) -> Self {
        Self(Arc::new(call))
    }
}

impl From<tonic::transport::Channel> for Channel {
    fn from(channel: tonic::transport::Channel) -> Self {
        Self::new(move |request| {
            let mut channel = channel.clone();
            Box::pin(async move {
                let failed = |error: tonic::transport::Error| Status::from_error(Box::new(error));
                poll_fn(|context| channel.poll_ready(context)).await.map_err(failed)?;
                channel.call(request).await.map_err(failed)
            })
        })
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Channel")
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Answer;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        (self.0)(request)
    }
}
