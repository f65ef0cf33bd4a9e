//! When each node's Lease last changed. Every replica watches them, so that a new leader knows that at once.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube::api::ListParams;
use kube::core::{ApiResource, GroupVersionKind, NotUsed, Object};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use parking_lot::{Mutex, MutexGuard};
use state_machine::NodeId;
use tokio::time::{Instant, sleep};

use super::LeaseAges;
use super::api::{JsonApi, TIMEOUT};
use crate::reader::{Identity, Item};
use crate::watch::WATCH_TIMEOUT_SECONDS;

const GROUP: &str = "coordination.k8s.io";
const NAMESPACE: &str = "kube-node-lease";
const RETRY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct Leases(Arc<Mutex<Seen>>);

struct Seen {
    /// Each Lease's resource version, and when it was first seen.
    versions: BTreeMap<String, (String, Instant)>,
    failed_at: Instant,
}

impl Seen {
    /// Returns for how long the Lease has had this version at least.
    fn note(&mut self, name: &str, version: &str) -> Duration {
        match self.versions.get(name) {
            Some((known, since)) if known == version => since.elapsed(),
            Some(_) | None => {
                self.versions.insert(name.to_owned(), (version.to_owned(), Instant::now()));
                Duration::ZERO
            }
        }
    }
}

impl Leases {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Seen { versions: BTreeMap::new(), failed_at: Instant::now() })))
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock()
    }

    /// Never returns.
    pub(super) async fn watch(self, client: Client) {
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", "Lease"));
        let api: Api<Object<NotUsed, NotUsed>> = Api::namespaced_with(client, NAMESPACE, &kind);
        let mut events = pin!(watcher(api, watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS)));
        while let Some(event) = events.next().await {
            match event {
                Ok(watcher::Event::Apply(lease) | watcher::Event::InitApply(lease)) => {
                    self.seen().note(&lease.name_any(), &lease.resource_version().unwrap_or_default());
                }
                Ok(watcher::Event::Delete(lease)) => drop(self.seen().versions.remove(&lease.name_any())),
                Ok(watcher::Event::Init | watcher::Event::InitDone) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot watch the Leases of the nodes");
                    // The outage may last until the next attempt.
                    self.seen().failed_at = Instant::now() + RETRY_PAUSE;
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Lists them, because a watch that has silently died looks as if no node renewed its Lease.
    pub(super) async fn ages(&self, api: &JsonApi) -> Result<LeaseAges, String> {
        let asked_at = Instant::now();
        let collection = format!("/apis/{GROUP}/v1/namespaces/{NAMESPACE}/leases");
        let mut leases = Vec::new();
        let each = |item: Item| item.identity().map(|lease| leases.push(lease));
        let listed = api.list(&collection, ListParams::default(), TIMEOUT, each).await;
        let mut seen = self.seen();
        listed.inspect_err(|_| seen.failed_at = Instant::now())?;
        let age = |lease: &Identity| {
            let name = lease.name.as_str();
            let age = seen.note(name, &lease.resource_version);
            // The list may be as old as its request.
            Some((NodeId::parse(name).ok()?, age.saturating_sub(asked_at.elapsed())))
        };
        let unchanged_for = leases.iter().filter_map(age).collect();
        Ok(LeaseAges { unchanged_for, reachable_for: asked_at.saturating_duration_since(seen.failed_at) })
    }
}
