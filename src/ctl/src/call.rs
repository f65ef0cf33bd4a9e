//! Sends a request to one replica after the other until one answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use commands::Failure;
use proto::operator::v1::operator_client::OperatorClient;
use tokio::time::{Instant, timeout};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::access::Access;

pub(crate) type Client = OperatorClient<InterceptedService<Channel, RequestTimeout>>;

/// Sends the timeout with each request, so that the replica can reply with a reason before it is over.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestTimeout(Duration);

impl Interceptor for RequestTimeout {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.set_timeout(self.0);
        Ok(request)
    }
}

/// Limit for a reply: enough for the 40,000 volumes that a restore lists.
const MAX_REPLY_BYTES: usize = 64 << 20;
/// Size of the messages in which a file is sent.
const PART_BYTES: usize = 1 << 20;

/// Time limit for each further replica, once there is a reply but not a preferred one.
const PREFERRED_REPLY_MS: u64 = 500;

/// Calls each replica once, until one replies or `deadline` is over.
pub(crate) async fn any_replica<T>(
    access: &Access,
    deadline: Duration,
    request: impl AsyncFn(&mut Client) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    preferred_replica(access, deadline, request, |_| true).await
}

/// Calls each replica once, until one sends a preferred reply, otherwise returns the first reply. For
/// requests that the leader can answer more completely than others.
pub(crate) async fn preferred_replica<T>(
    access: &Access,
    deadline: Duration,
    request: impl AsyncFn(&mut Client) -> Result<Response<T>, Status>,
    is_preferred: impl Fn(&T) -> bool,
) -> Result<T, Failure> {
    let end = Instant::now() + deadline;
    let channels = access.channels();
    let mut left = channels.len();
    let mut first = None;
    let mut errors = Vec::new();
    for (address, channel) in channels {
        // The remaining time is shared, so that one replica that hangs does not use it up.
        let mut share = end.saturating_duration_since(Instant::now()) / u32::try_from(left).unwrap_or(1);
        if first.is_some() {
            share = share.min(Duration::from_millis(PREFERRED_REPLY_MS));
        }
        left = left.saturating_sub(1);
        let mut client = client(channel, share);
        let status = match timeout(share, request(&mut client)).await {
            Ok(Ok(reply)) => {
                let reply = reply.into_inner();
                if is_preferred(&reply) {
                    return Ok(reply);
                }
                first.get_or_insert(reply);
                continue;
            }
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded(format!("no answer within {} ms", share.as_millis())),
        };
        if !can_another_replica_answer(status.code()) {
            return Err(anyhow::anyhow!("{address}: {}", describe(&status)).into());
        }
        errors.push(format!("{address}: {}", describe(&status)));
    }
    first.ok_or_else(|| unavailable(&errors))
}

/// The parts of a file, each copied when it is sent: `ctl` shares the memory limit of a controller's container.
pub(crate) struct Parts {
    file: Arc<Vec<u8>>,
    offset: usize,
    was_read: Arc<AtomicBool>,
}

impl Iterator for Parts {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        self.was_read.store(true, Ordering::Relaxed);
        let part = self.file.get(self.offset..)?.chunks(PART_BYTES).next()?;
        self.offset += part.len();
        Some(part.to_vec())
    }
}

/// As [`any_replica`], for a request with a file. If a replica received the file and did not answer, the file may have
/// ended it, so no other replica gets it.
pub(crate) async fn send_file<T>(
    access: &Access,
    deadline: Duration,
    file: Vec<u8>,
    request: impl AsyncFn(&mut Client, Parts) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    let (file, end) = (Arc::new(file), Instant::now() + deadline);
    let mut errors = Vec::new();
    for (address, channel) in access.channels() {
        let (left, was_read) = (end.saturating_duration_since(Instant::now()), Arc::<AtomicBool>::default());
        let parts = Parts { file: file.clone(), offset: 0, was_read: was_read.clone() };
        // A replica that hangs before it gets the file must leave time for the others.
        let share = left / u32::try_from(access.channels().len() - errors.len()).unwrap_or(1);
        let (status, has_answered) = match timeout(share, request(&mut client(channel, share), parts)).await {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            // Only an error of the connection has a cause.
            Ok(Err(status)) => {
                let has_answered = std::error::Error::source(&status).is_none();
                (status, has_answered)
            }
            Err(_) => {
                (Status::deadline_exceeded(format!("no answer within {} ms", share.as_millis())), false)
            }
        };
        let error = format!("{address}: {}", describe(&status));
        if !has_answered && was_read.load(Ordering::Relaxed) {
            return Err(Failure::Unavailable(format!(
                "{error}\nthe replica did not answer after the file was sent, so it was not sent to another one; check \
                 `ctl status` and the replica's log, then run the command again"
            )));
        }
        if !can_another_replica_answer(status.code()) {
            return Err(anyhow::anyhow!(error).into());
        }
        errors.push(error);
    }
    Err(unavailable(&errors))
}

fn unavailable(errors: &[String]) -> Failure {
    Failure::Unavailable(format!("no replica could answer\n{}", errors.join("\n")))
}

/// A client whose requests have this timeout.
pub(crate) fn client(channel: Channel, limit: Duration) -> Client {
    let client = OperatorClient::with_interceptor(channel, RequestTimeout(limit));
    client.max_decoding_message_size(MAX_REPLY_BYTES)
}

/// The error for replicas that were all called and all failed. A refusal by one of them is final.
pub(crate) fn no_reply<'a>(statuses: impl Iterator<Item = (&'a str, &'a Status)>) -> Failure {
    let mut errors = Vec::new();
    for (address, status) in statuses {
        let error = format!("{address}: {}", describe(status));
        if !can_another_replica_answer(status.code()) {
            return anyhow::anyhow!(error).into();
        }
        errors.push(error);
    }
    unavailable(&errors)
}

/// Whether the error concerns only the replica that sent it.
fn can_another_replica_answer(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown)
}

/// A gRPC status as text: `NOT_FOUND: message: cause`.
pub fn describe(status: &Status) -> String {
    let mut description = code_name(status.code()).to_owned();
    if !status.message().is_empty() {
        description += ": ";
        description += status.message();
    }
    text::printable(&text::with_causes(description, status))
}

/// The name in the gRPC specification.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::AccessFile;
    use certificates::{Authority, Owner};

    fn access(directory: &std::path::Path, endpoints: &[&str]) -> Access {
        let authority = Authority::open_or_create(directory).unwrap();
        let files = authority.files(&Owner::Operator("test".to_owned()), "operator").unwrap();
        Access::load(&AccessFile {
            endpoints: endpoints.iter().map(|&text| text.to_owned()).collect(),
            ca: authority.certificate(),
            cert: files.cert,
            key: files.key,
        })
        .unwrap()
    }

    #[tokio::test]
    async fn the_next_replica_is_called_if_one_cannot_answer() {
        let directory = tempfile::tempdir().unwrap();
        let access = access(directory.path(), &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]);
        let calls = AtomicUsize::new(0);
        let request = async |_: &mut Client| match calls.fetch_add(1, Ordering::Relaxed) {
            0 => Err(Status::unavailable("no quorum")),
            1 => std::future::pending().await,
            _ => Ok(Response::new(42)),
        };
        assert_eq!(any_replica(&access, Duration::from_millis(300), request).await.unwrap(), 42);
    }

    #[tokio::test]
    async fn a_file_is_not_sent_again_after_a_broken_connection() {
        let directory = tempfile::tempdir().unwrap();
        let access = access(directory.path(), &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"]);
        let (calls, file) = (AtomicUsize::new(0), vec![7; PART_BYTES + 1]);
        let broken = || Status::from_error(Box::new(std::io::Error::other("broken pipe")));
        let request = async |_: &mut Client, parts: Parts| -> Result<Response<()>, Status> {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            // The first replica cannot be reached, the second has no quorum, and the third ends.
            if call > 0 {
                assert!(parts.collect::<Vec<_>>().concat() == file);
            }
            Err(if call == 1 { Status::unavailable("no quorum") } else { broken() })
        };
        let failure = send_file(&access, Duration::from_secs(600), file.clone(), request).await.unwrap_err();
        assert!(failure.to_string().contains("not sent to another one"), "{failure}");
        assert_eq!((failure.exit_status(), calls.load(Ordering::Relaxed)), (3, 3));
    }

    #[tokio::test]
    async fn a_preferred_reply_wins_over_the_first_one() {
        let directory = tempfile::tempdir().unwrap();
        let access = access(directory.path(), &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]);
        for (replies, expected) in [([1, 7, 3], 7), ([1, 2, 3], 1)] {
            let calls = AtomicUsize::new(0);
            let request =
                async |_: &mut Client| Ok(Response::new(replies[calls.fetch_add(1, Ordering::Relaxed)]));
            let reply = preferred_replica(&access, Duration::from_secs(5), request, |reply| *reply > 5).await;
            assert_eq!(reply.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn a_refusal_is_final_and_no_reply_is_unavailable() {
        let directory = tempfile::tempdir().unwrap();
        let access = access(directory.path(), &["127.0.0.1:1", "127.0.0.1:2"]);
        let calls = AtomicUsize::new(0);
        let refuse = async |_: &mut Client| -> Result<Response<()>, Status> {
            calls.fetch_add(1, Ordering::Relaxed);
            Err(Status::not_found("no such volume"))
        };
        let failure = any_replica(&access, Duration::from_secs(5), refuse).await.unwrap_err();
        assert_eq!(failure.to_string(), "127.0.0.1:1: NOT_FOUND: no such volume");
        assert_eq!((failure.exit_status(), calls.load(Ordering::Relaxed)), (1, 1));

        let fail =
            async |_: &mut Client| -> Result<Response<()>, Status> { Err(Status::unavailable("no quorum")) };
        let failure = any_replica(&access, Duration::from_secs(5), fail).await.unwrap_err();
        assert_eq!(failure.exit_status(), 3);
        let text = failure.to_string();
        assert!(
            text.contains("127.0.0.1:1: UNAVAILABLE: no quorum") && text.contains("127.0.0.1:2"),
            "{text}"
        );
    }
}
