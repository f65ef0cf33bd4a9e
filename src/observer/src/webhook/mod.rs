//! The admission webhook for KubeVirt's attachment pods: HTTP and AdmissionReview around
//! [`decide`](crate::hotplug::decide) and [`mutate`](crate::hotplug::mutate).
//!
//! `vm_identity` answers for new VirtualMachines.
//!
//! API servers present no client certificate, so the webhook cannot tell who sends a request. Therefore it
//! decides only about pods that its watches show, and from what they show. It allows any other request,
//! without side effects.
//!
//! Every replica answers from its own watches. The first denial is written to the pod, so that all replicas
//! count the hold from the same time and can list it ([`Webhook::holds`]).

mod admit;
mod body;
mod holds;
mod namespace_check;
mod review;
mod vm_identity;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures::Stream;
use kube::Client;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use types::truncate;

use crate::events::Events;
use crate::hotplug::{AllowedDeletions, Reason, Settings};
use crate::watch::Observer;
pub use body::MAX_REVIEW_BYTES;
use body::{Bodies, Body};
pub use holds::Hold;
use holds::RememberedHolds;
use review::{AdmissionResponse, Reviewed};

/// Below the webhook timeout of 2 s, after which the API server continues without an answer.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// For deletions of attachment pods.
pub const DELETE_PATH: &str = "/hotplug/delete";
/// For new attachment pods.
pub const CREATE_PATH: &str = "/hotplug/create";
/// For new VirtualMachines.
pub const VM_PATH: &str = "/vm/create";

/// For tests/fuzz: the UID of an AdmissionReview, if the webhook accepts it.
pub fn uid_of_review(body: Vec<u8>) -> Option<String> {
    review::Request::parse(body).ok().map(|request| request.uid)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookSettings {
    pub guard: Settings,
    /// The namespace of KubeVirt's controller.
    pub kubevirt_namespace: String,
    /// Whether new attachment pods are changed to expose all their volumes.
    pub mutate: bool,
    pub limits: TimeLimits,
}

/// How long the webhook waits while it answers a review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeLimits {
    /// For the whole response.
    pub response: Duration,
    /// For writing the annotations. The response waits for that, because it reports a failure.
    pub write: Duration,
    /// For the watches: until they show the pod as the request does, and before a first denial. virt-controller's
    /// own watch may be ahead, and it reports each denial as a failure.
    pub catch_up: Duration,
}

impl Default for TimeLimits {
    fn default() -> Self {
        Self {
            response: RESPONSE_TIMEOUT,
            write: Duration::from_millis(700),
            catch_up: Duration::from_millis(300),
        }
    }
}

/// For metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebhookOutcome {
    /// The guard decided about a deletion.
    Decided(Reason),
    /// A deletion was allowed after it had been denied for this long.
    Released(Duration),
    /// A new pod was changed.
    Mutated,
}

type Count = dyn Fn(WebhookOutcome) + Send + Sync;

/// The webhook. Clones share its state.
#[derive(Clone)]
pub struct Webhook {
    shared: Arc<Shared>,
}

struct Shared {
    observer: Observer,
    events: Events,
    /// Writes annotations. Without it, holds are only in this replica's memory.
    client: Option<Client>,
    settings: WebhookSettings,
    /// The user name of KubeVirt's controller.
    kubevirt_user: String,
    remembered_holds: Mutex<RememberedHolds>,
    /// Locked during each decision, because the next one must see its result.
    allowed_deletions: Mutex<AllowedDeletions>,
    bodies: Bodies,
    count: Box<Count>,
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").field("settings", &self.shared.settings).finish_non_exhaustive()
    }
}

impl Webhook {
    pub fn new(
        observer: Observer,
        events: Events,
        client: Option<Client>,
        settings: WebhookSettings,
        count: impl Fn(WebhookOutcome) + Send + Sync + 'static,
    ) -> Self {
        let kubevirt_user =
            format!("system:serviceaccount:{}:kubevirt-controller", settings.kubevirt_namespace);
        Self {
            shared: Arc::new(Shared {
                observer,
                events,
                client,
                settings,
                kubevirt_user,
                remembered_holds: Mutex::default(),
                allowed_deletions: Mutex::default(),
                bodies: Bodies::new(),
                count: Box::new(count),
            }),
        }
    }

    /// Serves accepted connections until `stop`. For API servers the caller must have set up TLS on them. At
    /// most `connections` are open at once; an API server opens one for each concurrent request.
    pub async fn serve<Connection>(
        self,
        incoming: impl Stream<Item = io::Result<Connection>>,
        address_of: fn(&Connection) -> Option<IpAddr>,
        connections: usize,
        stop: CancellationToken,
    ) where
        Connection: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let router = Router::new()
            .route(DELETE_PATH, post(delete))
            .route(CREATE_PATH, post(create))
            .route(VM_PATH, post(create_vm))
            .with_state(self.clone());
        let namespace_check =
            namespace_check::run(&self.shared.observer, &self.shared.settings.kubevirt_namespace);
        tokio::select! {
            () = bounded_http::serve_incoming(incoming, address_of, router, connections, stop) => {}
            never = namespace_check => match never {},
        }
    }

    /// The pods whose deletion was denied and would be denied again, ordered by namespace and name. Taken
    /// from this replica's watches.
    pub fn holds(&self) -> Result<Vec<Hold>, crate::UnknownReason> {
        self.shared.holds(SystemTime::now())
    }
}

impl Shared {
    fn remembered_holds(&self) -> MutexGuard<'_, RememberedHolds> {
        // They are consistent after each change, even after a panic.
        self.remembered_holds.lock()
    }
}

async fn delete(State(webhook): State<Webhook>, request: Request) -> Response {
    webhook
        .respond(request, async |shared, review: review::Request| Ok(shared.admit_deletion(review).await))
        .await
}

async fn create(State(webhook): State<Webhook>, request: Request) -> Response {
    webhook.respond(request, async |shared, review: review::Request| shared.admit_creation(review)).await
}

async fn create_vm(State(webhook): State<Webhook>, request: Request) -> Response {
    webhook.respond(request, async |shared, review: vm_identity::Request| shared.admit_vm(review)).await
}

impl Webhook {
    /// Parses the request and answers it with `admit`, within [`RESPONSE_TIMEOUT`].
    async fn respond<R: Reviewed>(
        &self,
        request: Request,
        admit: impl AsyncFnOnce(&Shared, R) -> Result<AdmissionResponse, serde_json::Error>,
    ) -> Response {
        let responding = async {
            let Body { bytes, permit: _permit } = match self.shared.bodies.read(request).await {
                Ok(body) => body,
                Err(refusal) => return refusal.into_response(),
            };
            let review = match R::parse(bytes) {
                Ok(review) => review,
                Err(error) => {
                    return (StatusCode::BAD_REQUEST, format!("{}\n", truncate(error.to_string())))
                        .into_response();
                }
            };
            let uid = review.uid().to_owned();
            let response = admit(&self.shared, review).await.unwrap_or_else(|error| {
                warn!(%error, "cannot encode the patch for a new object");
                let warning =
                    format!("rds-csi cannot encode its patch, and does not change the object: {error}");
                AdmissionResponse::allowed_with_warning(uid, warning)
            });
            json(&response)
        };
        let limit = self.shared.settings.limits.response;
        let late = || {
            let message = format!("the webhook timed out after {limit:?}\n");
            (StatusCode::SERVICE_UNAVAILABLE, message).into_response()
        };
        timeout(limit, responding).await.unwrap_or_else(|_| late())
    }
}

fn json(response: &AdmissionResponse) -> Response {
    match serde_json::to_vec(response) {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}
