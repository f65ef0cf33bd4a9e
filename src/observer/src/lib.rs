//! The driver's connection to Kubernetes: watches, events, token reviews, Secrets, the webhooks, notes on PersistentVolumes and recovery.
//!
//! [`Observer`] watches the cluster, and [`Index`] answers from the facts that it keeps. Every answer is
//! known, absent or unknown, and unknown never reads as absent: a kind is unknown until it is listed
//! completely, and while its watch is broken. The driver also works without Kubernetes ([`Observer::none`],
//! [`Events::none`]).

mod budget;
mod client;
mod events;
mod facts;
pub mod hotplug;
mod index;
mod labels;
mod notes;
mod objects;
mod permits;
mod reader;
pub mod recovery;
mod requests;
mod secrets;
mod snapshots;
mod tokens;
mod watch;
mod webhook;

pub use client::{ConnectError, connect, connect_anonymously};
pub use events::{Event, EventOutcome, EventReason, Events, Subject};
pub use facts::{Answer, ClaimRef, Kind, NodeSeen, UnknownReason};
pub use index::{
    AwaitedResult, ClaimDetails, DEFAULT_COMPLETION_SECONDS_PER_GIB, DeletedSnapshot, Health, Index,
    MAX_FACTS_OF_A_KIND, MigrationSeen, Names, PodSeen, ScheduleSeen, UNLIMITED_COMPLETION_SECONDS, Users,
    VmSeen,
};
pub use kube::Client;
pub use labels::node_labels;
pub use objects::kubevirt::VmSpec;
pub use objects::snapshots::{
    EXPIRED_ANNOTATION, FAILURE_ANNOTATION, SUBJECT_ANNOTATION, TAKEN_ANNOTATION, vm_snapshot_uid,
};
pub use objects::{RECOVERY_TAINT, RecordedError};
pub use requests::{Collection, RequestError, Requests};
pub use secrets::{Secrets, StoredSecret, WriteError, date_of_api_server, trust_webhooks};
pub use snapshots::snapshot_handles;
pub use tokens::{
    MAX_CACHED_TOKENS, MAX_REVIEWS_AT_ONCE, MAX_TOKEN_BYTES, PodIdentity, TOKEN_CACHED, TokenAnswer,
    TokenIdentity, Tokens,
};
pub use watch::{LIST_PAGE, LIST_TIMEOUT, Observer, Settings, SimulatedKubernetes, WATCH_TIMEOUT_SECONDS};
#[doc(hidden)]
pub use webhook::uid_of_review;
pub use webhook::{
    CREATE_PATH, DELETE_PATH, Hold, MAX_REVIEW_BYTES, RESPONSE_TIMEOUT, TimeLimits, VM_PATH, Webhook,
    WebhookOutcome, WebhookSettings,
};
