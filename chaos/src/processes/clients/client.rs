//! Sends CSI requests like a sidecar: through any replica, with a timeout, retried until the outcome is
//! known. Each attempt is an operation in the history.

use std::sync::Arc;
use std::time::Duration;

use csi_client::{Context, CreateOptions, Csi, Volume, block, create, rwx_block, with_timeout};
use proto::operator::v1::GetVolumeRequest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use crate::processes::lab::Lab;
use invariants::history::{Answer, Micros, Operation, Request, VolumeRead};

const ATTEMPT_LIMIT: Duration = Duration::from_secs(8);
/// How long to wait for an answer after the request's own deadline.
const ATTEMPT_SLACK: Duration = Duration::from_millis(500);
const RETRY_MS: std::ops::Range<u64> = 30..300;
/// How long to retry a request: longer than consecutive faults can prevent an answer.
const PATIENCE: Duration = Duration::from_secs(120);
/// One request in this many is sent twice at the same time, through two replicas.
const DUPLICATE_ONE_IN: u32 = 10;
/// Delay of the second request of [`Client::call_overlapping`], in ms: the first is in progress by then, and
/// often unfinished.
const OVERLAP_MS: std::ops::Range<u64> = 10..150;
/// Offset of the client number for the second request of such a pair.
const DUPLICATE_OFFSET: u32 = 1_000;
/// StorageClass parameter with the shortest permitted migration timeout.
const CLASS: (&str, &str) = ("migrationTimeoutSeconds", "30");

pub(super) struct Client {
    id: u32,
    pub(super) lab: Arc<Lab>,
    pub(super) random: StdRng,
    stop: CancellationToken,
}

/// An answer, and the volume context of a created volume.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) answer: Answer,
    pub(super) volume_context: Context,
}

impl Client {
    pub(super) fn new(id: u32, lab: Arc<Lab>, seed: u64, stop: CancellationToken) -> Self {
        Self { id, lab, random: StdRng::seed_from_u64(seed), stop }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits for a random time, or until the run ends.
    pub(super) async fn pause(&mut self, range_ms: std::ops::Range<u64>) {
        let pause = Duration::from_millis(self.random.random_range(range_ms));
        tokio::select! {
            () = sleep(pause) => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Retries until the outcome is known. None if that takes too long, which is a problem of the cluster.
    pub(super) async fn call_until_answered(&mut self, request: &Request, shared: bool) -> Option<Reply> {
        let give_up = Instant::now() + PATIENCE;
        while Instant::now() < give_up {
            if let Some(reply) = self.call(request, shared).await
                && !matches!(reply.answer, Answer::Unknown(_))
            {
                return Some(reply);
            }
            sleep(Duration::from_millis(self.random.random_range(RETRY_MS))).await;
        }
        let limit = PATIENCE.as_secs();
        self.lab
            .recorder
            .problem(format!("client {}: no definite answer to {request:?} in {limit} s", self.id));
        None
    }

    /// Sends one attempt of each request, the second while the first is in progress. Returns the second one's
    /// answer.
    pub(super) async fn call_overlapping(
        &mut self,
        first: &Request,
        second: &Request,
        shared: bool,
    ) -> Option<Reply> {
        let (through, csi) = self.lab.endpoints.any_csi(&mut self.random, None)?;
        let (other, other_csi) = self.lab.endpoints.any_csi(&mut self.random, None)?;
        let first = attempt(&self.lab, self.id, &through, csi, first, shared);
        let delay = Duration::from_millis(self.random.random_range(OVERLAP_MS));
        let second = async {
            sleep(delay).await;
            attempt(&self.lab, self.id + DUPLICATE_OFFSET, &other, other_csi, second, shared).await
        };
        Some(tokio::join!(first, second).1)
    }

    /// Makes one attempt, or two at the same time. None if no replica accepts connections.
    pub(super) async fn call(&mut self, request: &Request, shared: bool) -> Option<Reply> {
        let (through, csi) = self.lab.endpoints.any_csi(&mut self.random, None)?;
        let first = attempt(&self.lab, self.id, &through, csi, request, shared);
        let duplicate = match self.random.random_ratio(1, DUPLICATE_ONE_IN) {
            true => self.lab.endpoints.any_csi(&mut self.random, Some(&through)),
            false => None,
        };
        let Some((other, csi)) = duplicate else { return Some(first.await) };
        let second = attempt(&self.lab, self.id + DUPLICATE_OFFSET, &other, csi, request, shared);
        let (first, second) = tokio::join!(first, second);
        Some(if matches!(first.answer, Answer::Unknown(_)) { second } else { first })
    }
}

/// Sends a request once, and records it.
async fn attempt(lab: &Lab, client: u32, through: &str, csi: Csi, request: &Request, shared: bool) -> Reply {
    let started = lab.recorder.now();
    let mut pending = PendingCall { lab, client, started, request: Some(request.clone()) };
    let sent = timeout(ATTEMPT_LIMIT + ATTEMPT_SLACK, send(lab, through, csi, request, shared)).await;
    let (reply, answered) = match sent {
        Ok(Ok(reply)) => (reply, true),
        Ok(Err(status)) => {
            // A status with a source was created locally, because the connection failed: there was no answer.
            let answered = std::error::Error::source(&status).is_none();
            let answer = answer_of(request, &status, answered);
            (Reply { answer, volume_context: Context::new() }, answered)
        }
        Err(_) => {
            let answer = Answer::Unknown("no answer in time".to_owned());
            (Reply { answer, volume_context: Context::new() }, false)
        }
    };
    let ended = answered.then(|| lab.recorder.now());
    if let Some(request) = pending.request.take() {
        let answer = reply.answer.clone();
        lab.recorder.operation(Operation { client, started, ended, request, answer });
    }
    reply
}

/// Records a call that is dropped before it was answered, because the request may still take effect.
struct PendingCall<'a> {
    lab: &'a Lab,
    client: u32,
    started: Micros,
    /// None once the call was recorded.
    request: Option<Request>,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        let (client, started) = (self.client, self.started);
        let answer = Answer::Unknown("the client was stopped".to_owned());
        self.lab.recorder.operation(Operation { client, started, ended: None, request, answer });
    }
}

async fn send(lab: &Lab, through: &str, csi: Csi, request: &Request, shared: bool) -> Result<Reply, Status> {
    let csi = csi.within(ATTEMPT_LIMIT);
    let capability = if shared { rwx_block() } else { block() };
    let mut volume_context = Context::new();
    let answer = match request {
        Request::Create { volume, size_bytes, .. } => {
            let message = create(volume, size_bytes.cast_signed()).with_capability(capability);
            volume_context = csi.create(message.with_parameters(&[CLASS])).await?.volume_context;
            Answer::Ok
        }
        Request::Delete { volume } => csi.delete(volume).await.map(ok)?,
        Request::Publish { volume, node } => Answer::Published(
            csi.publish_with(&Volume { capability, ..Volume::rwx_block(volume) }, node).await?,
        ),
        Request::Unpublish { volume, node } => csi.unpublish(volume, node).await.map(ok)?,
        Request::Expand { volume, size_bytes } => {
            csi.expand(volume, size_bytes.cast_signed()).await.map(ok)?
        }
        Request::Read { volume } => {
            // Reads through the operator service are linearizable, and include nodes that are being revoked.
            let operator = lab.endpoints.operator(through);
            let mut operator = operator.map_err(|error| Status::internal(error.to_string()))?;
            let message = GetVolumeRequest { id: volume.clone(), with_history: false, with_usage: false };
            match operator.get_volume(with_timeout(ATTEMPT_LIMIT, message)).await {
                Ok(reply) => {
                    let found = reply.into_inner();
                    let nodes = found.attachments.into_iter().map(|one| one.node_id).collect();
                    Answer::Read(Some(VolumeRead { size_bytes: found.size_bytes, nodes }))
                }
                Err(status) if status.code() == Code::NotFound => Answer::Read(None),
                Err(status) => return Err(status),
            }
        }
    };
    Ok(Reply { answer, volume_context })
}

fn ok<T>(_: T) -> Answer {
    Answer::Ok
}

/// Decides whether a status is a final refusal.
fn answer_of(request: &Request, status: &Status, answered: bool) -> Answer {
    let code = format!("{:?}", status.code());
    if answered && simulator::is_final(request, status.code()) {
        Answer::Refused(code)
    } else {
        Answer::Unknown(code)
    }
}
