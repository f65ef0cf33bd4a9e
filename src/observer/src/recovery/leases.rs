//! When each node's Lease last changed. Every replica watches them, so that a new leader knows that at once.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::api::ListParams;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use types::NodeId;

use super::LeaseAges;
use super::api::{JsonApi, TIMEOUT};
use crate::reader::{self, Identity, Item, ReadError};
use crate::watch::{Event, LIST_TIMEOUT, follow};

const COLLECTION: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The shortest time between two watch requests.
const WATCH_PAUSE: Duration = Duration::from_millis(500);
/// The HTTP status of a watch whose resource version is too old.
const GONE: u16 = 410;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default, Deserialize)]
#[serde(default)]
struct Lease {
    metadata: Identity,
    spec: LeaseSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    lease_duration_seconds: Option<u32>,
}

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
        loop {
            let Err(error) = self.list_and_follow(&client).await;
            if matches!(&error, ReadError::Refused(status) if status.code == GONE) {
                sleep(WATCH_PAUSE).await;
                continue;
            }
            tracing::warn!(%error, "cannot watch the Leases of the nodes");
            // The outage may last until the next attempt.
            self.seen().failed_at = Instant::now() + RETRY_PAUSE;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn list_and_follow(&self, client: &Client) -> Result<Infallible, ReadError> {
        let note = |item: &Item| {
            let lease = item.identity()?;
            self.seen().note(&lease.name, &lease.resource_version);
            Ok(())
        };
        let version =
            reader::list(client, COLLECTION, ListParams::default(), LIST_TIMEOUT, |item| note(&item)).await?;
        let apply = |event: Event, item: &Item| match event {
            Event::Updated => note(item),
            Event::Deleted => item.identity().map(|lease| drop(self.seen().versions.remove(&lease.name))),
        };
        follow(client, COLLECTION, version, WATCH_PAUSE, apply).await
    }

    /// Lists them, because a watch that has silently died looks as if no node renewed its Lease.
    pub(super) async fn ages(&self, api: &JsonApi) -> Result<LeaseAges, String> {
        let asked_at = Instant::now();
        let mut leases = Vec::new();
        let each = |item: Item| {
            let lease =
                item.parse().or_else(|_| Ok(Lease { metadata: item.identity()?, ..Lease::default() }));
            lease.map(|lease| leases.push(lease))
        };
        let listed = api.list(COLLECTION, ListParams::default(), TIMEOUT, each).await;
        let mut seen = self.seen();
        listed.inspect_err(|_| seen.failed_at = Instant::now())?;
        let age = |Lease { metadata: lease, .. }: &Lease| {
            let name = lease.name.as_str();
            let age = seen.note(name, &lease.resource_version);
            // The list may be as old as its request.
            Some((NodeId::parse(name).ok()?, age.saturating_sub(asked_at.elapsed())))
        };
        let unchanged_for = leases.iter().filter_map(age).collect();
        let duration = |lease: &Lease| {
            let seconds = lease.spec.lease_duration_seconds?;
            Some((NodeId::parse(&lease.metadata.name).ok()?, Duration::from_secs(seconds.into())))
        };
        let durations = leases.iter().filter_map(duration).collect();
        Ok(LeaseAges {
            unchanged_for,
            durations,
            reachable_for: asked_at.saturating_duration_since(seen.failed_at),
        })
    }
}
