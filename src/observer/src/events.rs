//! Kubernetes events on claims, nodes and pods.
//!
//! The name of an event object is a hash of the occurrence, so that a replica that posts it again, for
//! example after a failover, creates no duplicate. Posting never blocks and never fails a caller: the queue
//! is bounded, and events that do not fit or that the API server does not accept for minutes are counted and
//! dropped.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use k8s_openapi::api::core::v1::{Event as ApiEvent, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::core::Status;
use kube::{Api, Client};
use sha2::{Digest, Sha256};
use text::with_causes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use types::{NodeId, PodRef};

use crate::facts::ClaimRef;

/// Events in the queue.
const MAX_QUEUED_EVENTS: usize = 1_000;
/// How long an event is retried: enough for a restart or an upgrade of the API server.
const RETRY_FOR: Duration = Duration::from_secs(300);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the first failed attempt; it doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// The limit of the newer events API.
const MAX_MESSAGE_BYTES: usize = 1_024;
/// The part of the claim's name that goes into an event's name: with the hash it fits into a DNS subdomain.
const MAX_NAME_BYTES: usize = 200;
/// The part of the hash that goes into an event's name.
const HASH_BYTES: usize = 12;

/// The `reason` of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventReason {
    /// The volume was attached to a second node.
    MigrationStarted,
    /// A migration exceeded its timeout.
    MigrationOverdue,
    /// A migration's outcome is `success`.
    MigrationCompleted,
    /// A migration's outcome is `failed` or `timeout`.
    MigrationFailed,
    /// A publish was refused because the volume is attached elsewhere.
    AttachmentConflict,
    VolumeAttached,
    /// The volume is proven to be disconnected from the node.
    VolumeDetached,
    /// The attachment of a deleted node was removed.
    StaleAttachmentCleared,
    /// The deletion of an attachment pod was denied, because no other pod holds the volume.
    HotplugVolumeHeld,
    /// The deletion was allowed, because the longest hold is over.
    HotplugHoldExpired,
    /// The deletion of the volume's last attachment pod was allowed, because the volume is leaving the VM.
    HotplugVolumeLeaving,
    /// Two machines have the same node name or host NQN.
    DuplicateNode,
    /// A node was sent to a storage address that the controllers' settings do not name.
    StorageAddressDiffers,
    /// The node was found dead, and its recovery has begun.
    NodeFoundDead,
    /// The node is silent, but is not recovered.
    RecoveryHeldBack,
    /// A node that was found dead has cleaned up.
    NodeReturned,
    /// Recovery was turned off before the node had returned.
    RecoveryAbandoned,
    /// The pod of a dead node was deleted.
    PodRecovered,
    /// The pod of a dead node is left alone.
    PodNotRecovered,
    /// The volume has got the data of a snapshot, or of an entry of the trash.
    VolumeRolledBack,
    /// A rollback has failed, and the volume has its data as before.
    RollbackAbandoned,
}

impl EventReason {
    /// The name in the event and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::MigrationStarted => "MigrationStarted",
            Self::MigrationOverdue => "MigrationOverdue",
            Self::MigrationCompleted => "MigrationCompleted",
            Self::MigrationFailed => "MigrationFailed",
            Self::AttachmentConflict => "AttachmentConflict",
            Self::VolumeAttached => "VolumeAttached",
            Self::VolumeDetached => "VolumeDetached",
            Self::StaleAttachmentCleared => "StaleAttachmentCleared",
            Self::HotplugVolumeHeld => "HotplugVolumeHeld",
            Self::HotplugHoldExpired => "HotplugHoldExpired",
            Self::HotplugVolumeLeaving => "HotplugVolumeLeaving",
            Self::DuplicateNode => "DuplicateNode",
            Self::StorageAddressDiffers => "StorageAddressDiffers",
            Self::NodeFoundDead => "NodeFoundDead",
            Self::RecoveryHeldBack => "RecoveryHeldBack",
            Self::NodeReturned => "NodeReturned",
            Self::RecoveryAbandoned => "RecoveryAbandoned",
            Self::PodRecovered => "PodRecovered",
            Self::PodNotRecovered => "PodNotRecovered",
            Self::VolumeRolledBack => "VolumeRolledBack",
            Self::RollbackAbandoned => "RollbackAbandoned",
        }
    }

    /// The event's `type`.
    pub fn kind(self) -> &'static str {
        match self {
            Self::MigrationOverdue
            | Self::MigrationFailed
            | Self::AttachmentConflict
            | Self::StaleAttachmentCleared
            | Self::HotplugHoldExpired
            | Self::DuplicateNode
            | Self::NodeFoundDead
            | Self::RecoveryHeldBack
            | Self::RecoveryAbandoned
            | Self::PodRecovered
            | Self::PodNotRecovered
            | Self::RollbackAbandoned
            | Self::StorageAddressDiffers => "Warning",
            Self::MigrationStarted
            | Self::MigrationCompleted
            | Self::VolumeAttached
            | Self::VolumeDetached
            | Self::HotplugVolumeHeld
            | Self::NodeReturned
            | Self::VolumeRolledBack
            | Self::HotplugVolumeLeaving => "Normal",
        }
    }
}

/// The object that an event is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A volume's claim; see [`Index::claim`](crate::Index::claim).
    Claim(ClaimRef),
    Node(NodeId),
    Pod(PodRef),
}

impl From<ClaimRef> for Subject {
    fn from(claim: ClaimRef) -> Self {
        Self::Claim(claim)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim(claim) => write!(f, "claim {claim}"),
            Self::Node(node) => write!(f, "node {node}"),
            Self::Pod(pod) => write!(f, "pod {pod}"),
        }
    }
}

impl Subject {
    /// Nodes have no namespace; their events are in `default`.
    fn namespace(&self) -> &str {
        match self {
            Self::Claim(claim) => &claim.namespace,
            Self::Node(_) => "default",
            Self::Pod(pod) => &pod.namespace,
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Claim(claim) => &claim.name,
            Self::Node(node) => node.as_str(),
            Self::Pod(pod) => &pod.name,
        }
    }

    /// For a node this is its name, as in kubelet's own events: `kubectl describe node` searches for that.
    fn uid(&self) -> Option<&str> {
        match self {
            Self::Claim(claim) => claim.uid.as_deref(),
            Self::Node(node) => Some(node.as_str()),
            Self::Pod(pod) => Some(&pod.uid),
        }
    }

    fn reference(&self) -> ObjectReference {
        let (kind, namespace) = match self {
            Self::Claim(claim) => ("PersistentVolumeClaim", Some(claim.namespace.clone())),
            Self::Node(_) => ("Node", None),
            Self::Pod(pod) => ("Pod", Some(pod.namespace.clone())),
        };
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some(kind.to_owned()),
            namespace,
            name: Some(self.name().to_owned()),
            uid: self.uid().map(ToOwned::to_owned),
            ..ObjectReference::default()
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub about: Subject,
    pub reason: EventReason,
    /// Cut after 1,024 bytes.
    pub message: String,
    /// Distinguishes this occurrence from others with the same subject and reason, for example by a
    /// migration's number or an attachment's generation. It must be the same on every replica.
    pub key: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventOutcome {
    Posted,
    /// The same event was posted before.
    AlreadyThere,
    /// The API server rejected the event, or did not accept it in time.
    Failed,
    /// The queue was full, the program is stopping, or the event's namespace is being deleted.
    Dropped,
}

type Count = dyn Fn(EventReason, EventOutcome) + Send + Sync;

/// Posts events. Clones share one queue.
#[derive(Clone)]
pub struct Events {
    /// `None` without Kubernetes.
    queue: Option<mpsc::Sender<Event>>,
    count: Arc<Count>,
}

impl fmt::Debug for Events {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").field("queue", &self.queue).finish_non_exhaustive()
    }
}

impl Events {
    /// Posts events under the driver's name until `stop`, and calls `count` once for each event. Must be
    /// called inside an async runtime.
    pub fn start(
        client: Client,
        driver: &str,
        stop: CancellationToken,
        count: impl Fn(EventReason, EventOutcome) + Send + Sync + 'static,
    ) -> Self {
        let (queue, waiting) = mpsc::channel(MAX_QUEUED_EVENTS);
        let count: Arc<Count> = Arc::new(count);
        tokio::spawn(post_all(client, driver.to_owned(), waiting, Arc::clone(&count), stop));
        Self { queue: Some(queue), count }
    }

    /// Without Kubernetes: events are ignored, and not counted.
    pub fn none() -> Self {
        Self { queue: None, count: Arc::new(|_, _| ()) }
    }

    /// Queues the event. Does not wait.
    pub fn post(&self, event: Event) {
        let Some(queue) = &self.queue else { return };
        let reason = event.reason;
        if queue.try_send(event).is_err() {
            (self.count)(reason, EventOutcome::Dropped);
        }
    }
}

async fn post_all(
    client: Client,
    driver: String,
    mut waiting: mpsc::Receiver<Event>,
    count: Arc<Count>,
    stop: CancellationToken,
) {
    while let Some(Some(event)) = stop.run_until_cancelled(waiting.recv()).await {
        let outcome = stop.run_until_cancelled(post(&client, &driver, &event)).await;
        count(event.reason, outcome.unwrap_or(EventOutcome::Dropped));
    }
    waiting.close();
    while let Some(event) = waiting.recv().await {
        count(event.reason, EventOutcome::Dropped);
    }
}

async fn post(client: &Client, driver: &str, event: &Event) -> EventOutcome {
    let api: Api<ApiEvent> = Api::namespaced(client.clone(), event.about.namespace());
    let object = object_of(event, driver, Timestamp::now());
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    let give_up = Instant::now() + RETRY_FOR;
    loop {
        let problem = match timeout(ATTEMPT_TIMEOUT, api.create(&PostParams::default(), &object)).await {
            Ok(Ok(_)) => return EventOutcome::Posted,
            Ok(Err(kube::Error::Api(status))) if status.is_already_exists() => {
                return EventOutcome::AlreadyThere;
            }
            Ok(Err(kube::Error::Api(status))) if is_namespace_terminating(&status) => {
                debug!(about = %event.about, reason = event.reason.name(), "no event: the namespace is being deleted");
                return EventOutcome::Dropped;
            }
            Ok(Err(kube::Error::Api(status))) if is_final(status.code) => {
                warn!(about = %event.about, reason = event.reason.name(), %status, "cannot post an event");
                return EventOutcome::Failed;
            }
            Ok(Err(error)) => with_causes(error.to_string(), &error),
            Err(_) => format!("no answer within {ATTEMPT_TIMEOUT:?}"),
        };
        let pause = backoff.pause_with_jitter();
        if Instant::now() + pause >= give_up {
            warn!(about = %event.about, reason = event.reason.name(), problem, "cannot post an event");
            return EventOutcome::Failed;
        }
        sleep(pause).await;
    }
}

/// The deletion of a namespace detaches its volumes, so this refusal is expected. Its code is that of a missing right.
fn is_namespace_terminating(status: &Status) -> bool {
    status
        .details
        .iter()
        .flat_map(|details| &details.causes)
        .any(|cause| cause.reason == "NamespaceTerminating")
}

/// Whether a retry would get the same answer.
fn is_final(code: u16) -> bool {
    (400..500).contains(&code) && !matches!(code, 408 | 409 | 429)
}

fn object_of(event: &Event, driver: &str, now: Timestamp) -> ApiEvent {
    ApiEvent {
        metadata: ObjectMeta {
            name: Some(name_of(event)),
            namespace: Some(event.about.namespace().to_owned()),
            ..ObjectMeta::default()
        },
        involved_object: event.about.reference(),
        reason: Some(event.reason.name().to_owned()),
        message: Some(cut(&event.message, MAX_MESSAGE_BYTES).to_owned()),
        type_: Some(event.reason.kind().to_owned()),
        source: Some(EventSource { component: Some(driver.to_owned()), host: None }),
        first_timestamp: Some(Time(now)),
        last_timestamp: Some(Time(now)),
        count: Some(1),
        ..ApiEvent::default()
    }
}

/// The name of the event object: the subject's name and a hash of the occurrence.
fn name_of(event: &Event) -> String {
    let uid = event.about.uid().unwrap_or_default();
    let mut hash = Sha256::new();
    for part in [uid, event.reason.name(), event.key.as_str()] {
        // The length makes the boundaries between the parts unambiguous.
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let digits: String = hash.finalize().iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    let subject = cut(event.about.name(), MAX_NAME_BYTES).trim_end_matches(['.', '-']);
    format!("{subject}.{digits}")
}

/// The start of `text`, at most `bytes` long.
fn cut(text: &str, bytes: usize) -> &str {
    text.get(..text.floor_char_boundary(bytes)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(claim: &str, uid: &str, reason: EventReason, key: &str) -> Event {
        let claim =
            ClaimRef { namespace: "apps".to_owned(), name: claim.to_owned(), uid: Some(uid.to_owned()) };
        Event { about: claim.into(), reason, message: "m".to_owned(), key: key.to_owned() }
    }

    #[test]
    fn the_name_depends_on_the_occurrence_and_not_on_the_message() {
        let started = EventReason::MigrationStarted;
        let one = event("disk", "u1", started, "7");
        let again = Event { message: "another message".to_owned(), ..one.clone() };
        assert_eq!(name_of(&one), name_of(&again));
        for other in [
            event("disk", "u1", started, "8"),
            event("disk", "u2", started, "7"),
            event("disk", "u1", EventReason::MigrationOverdue, "7"),
            event("disk2", "u1", started, "7"),
        ] {
            assert_ne!(name_of(&one), name_of(&other), "{other:?}");
        }
    }

    #[test]
    fn long_names_and_messages_are_cut() {
        let mut long =
            event(&format!("{}-{}", "a".repeat(199), "b".repeat(53)), "u", EventReason::VolumeAttached, "1");
        let name = name_of(&long);
        assert!(name.len() <= 253 && name.starts_with(&"a".repeat(199)) && !name.contains("-."), "{name}");
        // Two-byte letters after one single byte: the limit falls into the middle of a letter.
        long.message = format!("x{}", "\u{e4}".repeat(2_000));
        let object = object_of(&long, "driver", Timestamp::now());
        assert!(object.message.is_some_and(|text| text.len() == 1_023));
    }
}
