//! The layer around all services: limits concurrent requests, writes one log line for each, and shortens long
//! error messages.
//!
//! The log line has the method, the code, the duration, and the complete error message. The request's content
//! is never logged, because it may have secrets.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Status};

/// Above the sum of the sidecars' own limits. Callers retry a request beyond it.
pub(crate) const MAX_REQUESTS_IN_FLIGHT: usize = 512;

/// Requests of the Identity service have no limit, and are logged at debug level while they succeed.
const IDENTITY_PREFIX: &str = "/csi.v1.Identity/";

#[derive(Debug, Clone)]
pub(crate) struct Requests<S> {
    inner: S,
    permits: Arc<Semaphore>,
}

impl<S> Requests<S> {
    pub(crate) fn new(inner: S, max_in_flight: usize) -> Self {
        Self { inner, permits: Arc::new(Semaphore::new(max_in_flight)) }
    }
}

impl<S> Service<http::Request<Body>> for Requests<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let line = RequestLine::start(request.uri().path());
        let permit = if line.is_identity() { None } else { Some(self.permits.clone().try_acquire_owned()) };
        if let Some(Err(_)) = permit {
            let refusal = Status::unavailable("too many requests are running; try again");
            line.end(refusal.code(), refusal.message());
            return Box::pin(async move { Ok(refusal.into_http()) });
        }
        let answer = self.inner.call(request);
        Box::pin(async move {
            let _permit = permit;
            let response = answer.await?;
            // An error is in the response's headers. A stream that fails later logs that itself.
            match Status::from_header_map(response.headers()) {
                Some(status) => {
                    line.end(status.code(), status.message());
                    Ok(crate::status::shortened(&status).map_or(response, Status::into_http))
                }
                None => {
                    line.end(Code::Ok, "");
                    Ok(response)
                }
            }
        })
    }
}

/// Logs the request when it is dropped, so that cancelled requests are logged, too.
struct RequestLine {
    method: String,
    started: Instant,
    /// Stays `None` if the caller cancels the request or its timeout ends.
    status: Option<(Code, String)>,
}

impl RequestLine {
    fn start(method: &str) -> Self {
        Self { method: method.to_owned(), started: Instant::now(), status: None }
    }

    fn end(mut self, code: Code, reason: &str) {
        self.status = Some((code, reason.to_owned()));
    }

    fn is_identity(&self) -> bool {
        self.method.starts_with(IDENTITY_PREFIX)
    }

    fn is_routine(&self) -> bool {
        self.is_identity() || self.method.ends_with("GetCapabilities")
    }
}

impl Drop for RequestLine {
    fn drop(&mut self) {
        let method = self.method.as_str();
        let duration_ms = self.started.elapsed().as_secs_f64() * 1000.0;
        match &self.status {
            None => tracing::info!(method, code = "dropped", duration_ms, "request"),
            Some((Code::Ok, _)) if self.is_routine() => {
                tracing::debug!(method, code = ?Code::Ok, duration_ms, "request");
            }
            Some((Code::Ok, _)) => tracing::info!(method, code = ?Code::Ok, duration_ms, "request"),
            Some((code, reason)) => tracing::info!(method, ?code, duration_ms, ?reason, "request"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{Ready, pending, ready};
    use std::io::{self, Write};
    use std::sync::{LazyLock, Mutex, PoisonError};

    use super::*;

    /// Responds with a fixed status, or never.
    #[derive(Clone)]
    struct Inner(Option<Status>);

    impl Service<http::Request<Body>> for Inner {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Body>) -> Self::Future {
            match &self.0 {
                Some(status) => {
                    let answer: Ready<_> = ready(Ok(status.clone().into_http()));
                    Box::pin(answer)
                }
                None => Box::pin(pending()),
            }
        }
    }

    fn request(method: &str) -> http::Request<Body> {
        LazyLock::force(&LOG);
        http::Request::builder().uri(format!("http://socket{method}")).body(Body::empty()).unwrap()
    }

    fn code_of(response: Result<http::Response<Body>, Infallible>) -> Code {
        Status::from_header_map(response.unwrap().headers()).unwrap().code()
    }

    #[tokio::test]
    async fn concurrent_requests_are_limited_except_probes() {
        let mut requests = Requests::new(Inner(Some(Status::not_found("x"))), 1);
        assert_eq!(code_of(requests.call(request("/csi.v1.Node/NodeStageVolume")).await), Code::NotFound);

        let held = requests.call(request("/csi.v1.Node/NodeStageVolume"));
        assert_eq!(code_of(requests.call(request("/csi.v1.Node/NodeStageVolume")).await), Code::Unavailable);
        assert_eq!(code_of(requests.call(request("/csi.v1.Identity/Probe")).await), Code::NotFound);

        drop(held);
        assert_eq!(code_of(requests.call(request("/csi.v1.Node/NodeStageVolume")).await), Code::NotFound);
    }

    #[tokio::test]
    async fn long_error_messages_are_shortened() {
        let whole = Status::failed_precondition(format!("in use by {}; unmount it", "\u{e9}".repeat(2_000)));
        let mut requests = Requests::new(Inner(Some(whole)), 1);
        let response = requests.call(request("/csi.v1.Controller/A")).await.unwrap();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().len() <= 900, "{}", status.message().len());
        assert!(status.message().ends_with("; unmount it"), "{}", status.message());
    }

    /// The log of all tests here. It exists before the first request: `tracing` may decide at a log statement's first
    /// use that nothing reads it.
    static LOG: LazyLock<Lines> = LazyLock::new(|| {
        let lines = Lines::default();
        let writer = lines.clone();
        tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).init();
        lines
    });

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn each_request_has_one_log_line_even_if_it_is_cancelled() {
        let mut context = Context::from_waker(std::task::Waker::noop());
        let refusal = Status::not_found("volume pvc-1 does not exist");
        let mut answered = Requests::new(Inner(Some(refusal)), 1).call(request("/log/answered"));
        assert!(answered.as_mut().poll(&mut context).is_ready());
        let mut cancelled = Requests::new(Inner(None), 1).call(request("/log/cancelled"));
        assert!(cancelled.as_mut().poll(&mut context).is_pending());
        drop(cancelled);

        let text = String::from_utf8(LOG.0.lock().unwrap().clone()).unwrap();
        let lines: Vec<_> = text.lines().filter(|line| line.contains("/log/")).collect();
        assert_eq!(lines.len(), 2, "{text}");
        for (line, parts) in lines.iter().zip([["/log/answered", "NotFound"], ["/log/cancelled", "dropped"]])
        {
            assert!(parts.iter().all(|part| line.contains(part)) && line.contains("duration_ms"), "{line}");
        }
        assert!(lines[0].contains("volume pvc-1 does not exist"), "{text}");
    }
}
