//! One task for each kind lists and watches its objects and updates the index.
//!
//! When a watch fails, its kind is broken at once and keeps its facts. After a backoff it starts again with a
//! complete listing, because only that shows what was missed. A watch that reaches its time limit continues
//! without a listing. A kind that the API server does not have (KubeVirt's) is retried for ever.

use std::convert::Infallible;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use kube::Client;
use kube::api::{ListParams, WatchParams};
use kube::core::{Request, Resource, Status};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::facts::{
    ClaimFact, ContentFact, Key, Kind, NamespaceFact, NodeFact, PodFact, ScheduleFact, SettingsFact,
    SnapshotFact, VmFact, VmSnapshotFact, VmiFact, VmimFact, VolumeFact,
};
use crate::index::{Change, Index};
use crate::objects::Watched;
use crate::reader::{self, Identity, Item, ReadError, Reader};

/// Objects in one page of a listing.
pub const LIST_PAGE: u32 = 500;

/// The longest wait for more of a listing.
pub const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit of one watch request. A dead connection is detected 5 s after it.
pub const WATCH_TIMEOUT_SECONDS: u32 = 60;
const WATCH_PATIENCE: Duration = Duration::from_secs(WATCH_TIMEOUT_SECONDS as u64 + 5);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The driver's name in its PersistentVolumes.
    pub driver: String,
    /// The pause after the first failure of a watch, and the shortest time between two listings or two watch requests.
    pub first_pause: Duration,
    pub longest_pause: Duration,
    /// Whether a pool has a trash and snapshots. Otherwise VMs that do not run, and snapshots, are not watched.
    pub has_linux_pool: bool,
    /// Where the CronJobs of the schedules are. Without it, none is watched.
    pub schedules_namespace: Option<String>,
}

impl Settings {
    /// The production settings for the driver with this name.
    pub fn of_driver(driver: &str) -> Self {
        Self {
            driver: driver.to_owned(),
            first_pause: Duration::from_millis(500),
            longest_pause: Duration::from_secs(30),
            has_linux_pool: true,
            schedules_namespace: None,
        }
    }

    fn needs(&self, kind: Kind) -> bool {
        if kind == Kind::Schedule {
            return self.schedules_namespace.is_some();
        }
        self.has_linux_pool
            || !matches!(kind, Kind::Vm | Kind::Snapshot | Kind::SnapshotContent | Kind::VmSnapshot)
    }
}

#[derive(Debug)]
struct Shared {
    index: RwLock<Index>,
    /// Counts the changes of the index.
    changes: watch::Sender<u64>,
    /// Counts the calls of `refresh`.
    refreshes: watch::Sender<u64>,
}

impl Shared {
    fn new(index: Index) -> Arc<Self> {
        Arc::new(Self {
            index: RwLock::new(index),
            changes: watch::Sender::new(0),
            refreshes: watch::Sender::new(0),
        })
    }

    /// Changes the index. `change` returns whether answers may differ now; then waiting tasks are notified.
    fn change(&self, change: impl FnOnce(&mut Index) -> bool) {
        let answers_may_differ = {
            // The index is consistent after each change, even after a panic.
            let mut index = self.index.write();
            change(&mut index)
        };
        if answers_may_differ {
            self.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }
}

/// Watches the cluster. Clones share one index.
#[derive(Debug, Clone)]
pub struct Observer {
    shared: Arc<Shared>,
}

impl Observer {
    /// Watches until `stop`. Must be called inside an async runtime.
    pub fn start(client: &Client, settings: &Settings, stop: &CancellationToken) -> Self {
        let shared = Shared::new(Index::new());
        spawn::<NodeFact>(client, settings, &shared, stop);
        spawn::<VolumeFact>(client, settings, &shared, stop);
        spawn::<ClaimFact>(client, settings, &shared, stop);
        spawn::<PodFact>(client, settings, &shared, stop);
        spawn::<VmiFact>(client, settings, &shared, stop);
        spawn::<VmimFact>(client, settings, &shared, stop);
        spawn::<SettingsFact>(client, settings, &shared, stop);
        spawn::<NamespaceFact>(client, settings, &shared, stop);
        spawn::<VmFact>(client, settings, &shared, stop);
        spawn::<SnapshotFact>(client, settings, &shared, stop);
        spawn::<ContentFact>(client, settings, &shared, stop);
        spawn::<VmSnapshotFact>(client, settings, &shared, stop);
        spawn::<ScheduleFact>(client, settings, &shared, stop);
        Self { shared }
    }

    /// Without Kubernetes: every answer stays unknown.
    pub fn none() -> Self {
        Self { shared: Shared::new(Index::without_kubernetes()) }
    }

    /// A simulated cluster with this index, for tests and `dev`.
    pub fn simulated(index: Index) -> (Self, SimulatedKubernetes) {
        let shared = Shared::new(index);
        (Self { shared: Arc::clone(&shared) }, SimulatedKubernetes { shared })
    }

    /// The current index. Do not hold it across an await: it blocks the watches.
    pub fn index(&self) -> impl Deref<Target = Index> + '_ {
        self.shared.index.read()
    }

    /// Notifies about changes of [`Observer::index`].
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Requests a new listing of VMIs and their migrations, for [`Index::migration`] with a `newer_than` from
    /// before this call. Does not wait for it. Several calls in quick succession cause one listing.
    pub fn refresh(&self) {
        self.shared.refreshes.send_modify(|count| *count = count.wrapping_add(1));
    }
}

/// Controls a simulated cluster.
#[derive(Debug)]
pub struct SimulatedKubernetes {
    shared: Arc<Shared>,
}

impl SimulatedKubernetes {
    /// Replaces the index.
    pub fn show(&self, index: Index) {
        self.shared.change(|current| {
            *current = index;
            true
        });
    }
}

fn spawn<W: Watched>(client: &Client, settings: &Settings, shared: &Arc<Shared>, stop: &CancellationToken) {
    if !settings.needs(W::KIND) {
        return apply::<W>(shared, Change::NotInstalled(Instant::now().into_std()));
    }
    let watching = watch_forever::<W>(client.clone(), settings.clone(), Arc::clone(shared));
    let stop = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = stop.cancelled() => {}
            () = watching => {}
        }
    });
}

/// The HTTP status of a request that RBAC does not allow.
const FORBIDDEN: u16 = 403;

/// Why a watch ended.
enum Ended {
    /// A new listing was requested.
    Refresh,
    /// The API server does not have the kind.
    NotInstalled,
    Failed(String),
}

async fn watch_forever<W: Watched>(client: Client, settings: Settings, shared: Arc<Shared>) {
    let mut backoff = Backoff::new(settings.first_pause, settings.longest_pause);
    let mut refreshes = shared.refreshes.subscribe();
    let mut was_broken = false;
    loop {
        let started = Instant::now();
        let on_listed = |items| {
            if std::mem::take(&mut was_broken) {
                info!(kind = %W::KIND, items, "watch works again");
            }
        };
        let ended = watch_once::<W>(&client, &settings, &shared, &mut refreshes, on_listed).await;
        let now = Instant::now();
        if now - started > settings.longest_pause {
            backoff.reset();
        }
        match ended {
            Ended::Refresh => {
                backoff.reset();
                sleep(settings.first_pause.saturating_sub(now - started)).await;
            }
            Ended::NotInstalled => {
                debug!(kind = %W::KIND, "the API server does not have this kind");
                shared.change(|index| W::table(index).apply(Change::NotInstalled(now.into_std())));
                sleep(backoff.pause_with_jitter()).await;
            }
            Ended::Failed(reason) => {
                if !std::mem::replace(&mut was_broken, true) {
                    warn!(kind = %W::KIND, reason, "watch is broken");
                }
                shared.change(|index| W::table(index).apply(Change::Failed(now.into_std(), reason)));
                sleep(backoff.pause_with_jitter()).await;
            }
        }
    }
}

/// Lists one kind and watches it until the watch fails or a new listing is requested.
async fn watch_once<W: Watched>(
    client: &Client,
    settings: &Settings,
    shared: &Shared,
    refreshes: &mut watch::Receiver<u64>,
    mut on_listed: impl FnMut(usize),
) -> Ended {
    // This listing serves all requests so far.
    refreshes.borrow_and_update();
    let namespace = if W::KIND == Kind::Schedule { settings.schedules_namespace.as_deref() } else { None };
    let collection = <W::Object as Resource>::url_path(&W::api_resource(), namespace);
    apply::<W>(shared, Change::ListingStarted(Instant::now().into_std()));
    let each = |item: Item| -> Result<(), ReadError> {
        match fact_of::<W>(&item, &settings.driver)? {
            Found::Fact(fact) => apply(shared, Change::Listed(fact)),
            Found::Unread => apply::<W>(shared, Change::Unread(key_of(item.identity()?))),
            Found::NotNeeded => {}
        }
        Ok(())
    };
    let pages = ListParams::default().limit(LIST_PAGE);
    let version = match reader::list(client, &collection, pages, LIST_TIMEOUT, each).await {
        Ok(version) => version,
        Err(ReadError::Refused(status)) if W::MAY_BE_ABSENT && is_unknown_kind(&status) => {
            return Ended::NotInstalled;
        }
        Err(error) => return Ended::Failed(reason_of::<W>(&error)),
    };
    apply::<W>(shared, Change::ListingDone);
    on_listed(shared.index.read().facts_of(W::KIND));
    let each = |event: Event, item: &Item| apply_event::<W>(event, item, &settings.driver, shared);
    tokio::select! {
        ended = follow(client, &collection, version, settings.first_pause, each) => {
            let Err(error) = ended;
            Ended::Failed(reason_of::<W>(&error))
        }
        () = refresh_requested::<W>(refreshes) => Ended::Refresh,
    }
}

/// For a whole API group that it lacks, the API server answers in plain text, which the client does not recognise.
fn is_unknown_kind(status: &Status) -> bool {
    status.is_not_found() || (status.code == 404 && status.message == "404 page not found")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Updated,
    Deleted,
}

/// Passes all changes after `version` to `each`. `pause` is the shortest time between two requests.
pub(crate) async fn follow(
    client: &Client,
    collection: &str,
    mut version: String,
    pause: Duration,
    each: impl Fn(Event, &Item) -> Result<(), ReadError>,
) -> Result<Infallible, ReadError> {
    let parameters = WatchParams::default().timeout(WATCH_TIMEOUT_SECONDS);
    // A watch without a version would miss deletions.
    while !version.is_empty() {
        let started = Instant::now();
        let request = Request::new(collection).watch(&parameters, &version);
        let mut events = Reader::open(client, request, WATCH_PATIENCE).await?;
        loop {
            let (verb, item) = match events.event().await {
                Ok(event) => event,
                Err(ReadError::Ended | ReadError::TimedOut(_)) => break,
                Err(error) => return Err(error),
            };
            match verb.as_str() {
                "ADDED" | "MODIFIED" => each(Event::Updated, &item)?,
                "DELETED" => each(Event::Deleted, &item)?,
                "BOOKMARK" => {}
                "ERROR" => return Err(ReadError::Refused(item.parse()?)),
                _ => return Err(ReadError::Other(format!("the API server sent an event of type {verb:?}"))),
            }
            version = item.identity()?.resource_version;
        }
        // A proxy, or an API server that shuts down, may end each watch at once.
        sleep(pause.saturating_sub(started.elapsed())).await;
    }
    Err(ReadError::Other("the API server sent no resource version".to_owned()))
}

/// Completes when a new listing is requested, and never for a kind that refreshes do not include.
async fn refresh_requested<W: Watched>(refreshes: &mut watch::Receiver<u64>) {
    let is_included = matches!(W::KIND, Kind::Vmi | Kind::Vmim);
    if !is_included || refreshes.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn apply<W: Watched>(shared: &Shared, change: Change<W>) {
    shared.change(|index| {
        W::before(index, &change);
        W::table(index).apply(change)
    });
}

fn apply_event<W: Watched>(
    event: Event,
    item: &Item,
    driver: &str,
    shared: &Shared,
) -> Result<(), ReadError> {
    let exists = event == Event::Updated;
    let identity = item.identity()?;
    let change = match fact_of::<W>(item, driver)? {
        Found::Fact(fact) if exists => Change::Updated(fact),
        Found::Fact(fact) => Change::Deleted(fact.key()),
        Found::Unread if exists => Change::Unread(key_of(identity)),
        // An object that is not needed may have been unread before.
        Found::Unread | Found::NotNeeded => Change::Deleted(key_of(identity)),
    };
    apply(shared, change);
    Ok(())
}

enum Found<W> {
    Fact(W),
    NotNeeded,
    Unread,
}

fn fact_of<W: Watched>(item: &Item, driver: &str) -> Result<Found<W>, ReadError> {
    match W::parse(item) {
        Ok(object) => Ok(W::read(object, driver).map_or(Found::NotNeeded, Found::Fact)),
        // An unread PersistentVolume could be that of any volume. No tenant writes one.
        Err(ReadError::TooLarge) if W::KIND != Kind::PersistentVolume => Ok(Found::Unread),
        Err(error) => Err(error),
    }
}

fn key_of(Identity { namespace, name, .. }: Identity) -> Key {
    if namespace.is_empty() { (name, String::new()) } else { (namespace, name) }
}

/// The reason for logs and messages. If RBAC forbids the watch, it says which permission is missing.
fn reason_of<W: Watched>(error: &ReadError) -> String {
    let status = if let ReadError::Refused(status) = error { Some(status) } else { None };
    match status.filter(|status| status.code == FORBIDDEN) {
        Some(status) => format!(
            "RBAC forbids it; allow the controller's ServiceAccount to list and watch {} in {} ({})",
            W::KIND,
            if W::KIND == Kind::Schedule { "its namespace" } else { "all namespaces" },
            status.message
        ),
        None => error.to_string(),
    }
}
