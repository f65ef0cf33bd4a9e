//! The objects and the behaviour of the simulated API server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};
use tokio::sync::watch;

/// The path of the object's collection without the namespace, the namespace, and the name.
pub(super) type Place = (String, String, String);

/// A change that is sent to watches.
pub(super) struct Change {
    pub(super) version: u64,
    pub(super) path: String,
    pub(super) event: Value,
}

/// What the server has, how it misbehaves, and what it was asked.
#[derive(Default)]
pub struct Scene {
    pub(super) version: u64,
    pub(super) objects: BTreeMap<Place, Value>,
    pub(super) changes: Vec<Change>,
    /// Watches from an older version get 410.
    pub(super) oldest_version: u64,
    /// How often all watches were broken.
    pub(super) cuts: u64,
    /// The path of each request for a collection, and `list` or `watch`.
    pub(super) requests: Vec<(String, &'static str)>,
    /// The status for requests whose path contains the key.
    pub refused: BTreeMap<String, u16>,
    /// Watches whose path contains this get no events, as on a dead connection.
    pub mute: Option<String>,
    /// The number of further watches of nodes that end at once.
    pub empty_watches: u32,
    /// Watches get no bookmarks.
    pub omits_bookmarks: bool,
    /// Only the first page of a list is answered.
    pub holds_pages: bool,
    /// Lists have this JSON in place of each string `FILLER`, so that large objects need no memory here.
    pub filler: Option<String>,
    /// The number of open watches.
    pub watching: usize,
    /// The review status of each valid token.
    pub reviews: BTreeMap<String, Value>,
    pub reviewed: Vec<Value>,
    /// Reviews of tokens that contain this are counted and never answered.
    pub held_tokens: Option<&'static str>,
    pub held_reviews: usize,
    /// The statuses of the next creations of events and reviews; the last one is used first.
    pub refuse_creations: Vec<u16>,
    /// A namespace that is being deleted, and takes no events.
    pub terminating: Option<&'static str>,
    /// Number of events that were refused because they exist.
    pub repeated_events: usize,
    /// The patches of annotations.
    pub patches: Vec<Value>,
    /// The status for all of them.
    pub refuse_patches: Option<u16>,
    /// Number of writes by name to refuse with a conflict, as after a concurrent change.
    pub refused_writes: usize,
}

impl Scene {
    pub(super) fn put(&mut self, mut object: Value, verb: &str) {
        self.version += 1;
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let place = place(&object);
        let event = json!({"type": verb, "object": object});
        self.changes.push(Change { version: self.version, path: place.0.clone(), event });
        self.objects.insert(place, object);
    }

    pub(super) fn delete(&mut self, object: Value) {
        let place = place(&object);
        self.put(object, "DELETED");
        self.objects.remove(&place);
    }

    /// The objects of a collection, ordered by name. The path has no namespace.
    pub fn of_path(&self, path: &str) -> Vec<Value> {
        self.objects.iter().filter(|((of, ..), _)| of == path).map(|(_, object)| object.clone()).collect()
    }

    /// Each state that an object of the collection has had, since the versions last expired.
    pub fn history(&self, path: &str) -> Vec<Value> {
        let changes = self.changes.iter().filter(|change| change.path == path);
        changes.map(|change| change.event["object"].clone()).collect()
    }

    /// Expires all resource versions so far: watches have to start with a new listing.
    pub fn expire_versions(&mut self) {
        self.version += 1;
        self.oldest_version = self.version;
        self.changes.clear();
    }

    /// The number of watch requests for the kind.
    pub fn watches(&self, plural: &str) -> usize {
        self.requests.iter().filter(|(path, verb)| path.ends_with(plural) && *verb == "watch").count()
    }

    /// The number of list requests for the kind, including pages.
    pub fn lists(&self, plural: &str) -> usize {
        self.requests.iter().filter(|(path, verb)| path.ends_with(plural) && *verb == "list").count()
    }
}

/// The scene, for the test and the server's tasks.
#[derive(Clone)]
pub(super) struct Shared {
    scene: Arc<Mutex<Scene>>,
    pub(super) changed: watch::Sender<()>,
}

impl Shared {
    pub(super) fn new() -> Self {
        let scene = Scene { version: 1_000, ..Scene::default() };
        Self { scene: Arc::new(Mutex::new(scene)), changed: watch::Sender::new(()) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Scene> {
        self.scene.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Scene) -> T) -> T {
        let result = change(&mut self.lock());
        self.changed.send_replace(());
        result
    }

    pub(super) async fn until(&self, condition: impl Fn(&Scene) -> bool) {
        let mut changed = self.changed.subscribe();
        // The sender lives as long as `self`.
        while !condition(&self.lock()) && changed.changed().await.is_ok() {}
    }
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub(super) fn place(object: &Value) -> Place {
    let kind = text(&object["kind"]).to_lowercase();
    let plural = if kind.ends_with('s') { format!("{kind}es") } else { format!("{kind}s") };
    let version = text(&object["apiVersion"]);
    let root = if version.contains('/') { "apis" } else { "api" };
    let metadata = &object["metadata"];
    (format!("/{root}/{version}/{plural}"), text(&metadata["namespace"]), text(&metadata["name"]))
}
