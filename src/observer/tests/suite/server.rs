//! A simulated API server: paged lists, watches from a resource version, expired versions, and failures on
//! demand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{Method, Response, Uri};
use observer::Client;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::cluster::Cluster;

/// The path of an object's collection without the namespace, and the object's namespace and name.
type ObjectKey = (String, String, String);

/// An event for the watches.
struct Change {
    version: u64,
    path: String,
    event: Value,
}

/// The server's objects and behaviour.
#[derive(Default)]
pub(crate) struct Scene {
    version: u64,
    objects: BTreeMap<ObjectKey, Value>,
    changes: Vec<Change>,
    /// Watches from an older version get 410.
    oldest_version: u64,
    /// The status for requests whose path contains the key.
    pub(crate) refused: BTreeMap<String, u16>,
    /// Watches whose path contains this get no events, as on a dead connection.
    pub(crate) mute: Option<String>,
    /// Only the first page of a list is answered.
    pub(crate) holds_pages: bool,
    /// The path of each request, and `list` or `watch`.
    pub(crate) requests: Vec<(String, &'static str)>,
    /// The number of open watches.
    pub(crate) watching: usize,
    /// The statuses of token reviews, by token.
    pub(crate) reviews: BTreeMap<String, Value>,
    pub(crate) reviewed: Vec<Value>,
    /// Reviews of tokens that contain this are counted and never answered.
    pub(crate) held_tokens: Option<&'static str>,
    pub(crate) held_reviews: usize,
    /// The statuses of the next creations; the last one is used first.
    pub(crate) refuse_creations: Vec<u16>,
    pub(crate) patches: Vec<Value>,
    /// The status for all patches.
    pub(crate) refuse_patches: Option<u16>,
}

#[derive(Clone)]
struct Shared {
    scene: Arc<Mutex<Scene>>,
    /// Notifies about changes of the scene.
    changed: watch::Sender<u64>,
    /// Breaks all watches.
    cuts: watch::Sender<u64>,
}

/// The server. It stops with the test's runtime.
pub(crate) struct SimulatedApiServer {
    address: SocketAddr,
    shared: Shared,
}

impl SimulatedApiServer {
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let shared = Shared {
            scene: Arc::new(Mutex::new(Scene { version: 1_000, ..Scene::default() })),
            changed: watch::Sender::new(0),
            cuts: watch::Sender::new(0),
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().fallback(answer).with_state(shared.clone());
        tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        let server = Self { address, shared };
        for object in &cluster.objects {
            server.put(object);
        }
        server
    }

    pub(crate) fn client(&self) -> Client {
        observer::connect_anonymously(&format!("http://{}", self.address)).unwrap()
    }

    /// Reads or changes the scene.
    pub(crate) fn scene<T>(&self, with: impl FnOnce(&mut Scene) -> T) -> T {
        let result = with(&mut self.shared.lock());
        self.shared.changed.send_modify(|count| *count += 1);
        result
    }

    pub(crate) fn put(&self, object: &Value) {
        self.scene(|scene| scene.put(object, "MODIFIED"));
    }

    pub(crate) fn delete(&self, object: &Value) {
        self.scene(|scene| {
            scene.put(object, "DELETED");
            scene.objects.remove(&key_of(object));
        });
    }

    /// Breaks the connections of all watches.
    pub(crate) fn cut(&self) {
        self.shared.cuts.send_modify(|count| *count += 1);
    }

    pub(crate) fn lists(&self, plural: &str) -> usize {
        self.shared.lock().lists(plural)
    }

    pub(crate) async fn until(&self, condition: impl Fn(&Scene) -> bool) {
        let mut changed = self.shared.changed.subscribe();
        let waiting = async {
            while !condition(&self.shared.lock()) {
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(crate::watching::DEADLINE, waiting).await.expect("timed out");
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Scene> {
        self.scene.lock().unwrap()
    }
}

impl Scene {
    fn put(&mut self, object: &Value, verb: &str) {
        self.version += 1;
        let mut object = object.clone();
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
        let event = json!({"type": verb, "object": object});
        let key = key_of(&object);
        self.changes.push(Change { version: self.version, path: key.0.clone(), event });
        self.objects.insert(key, object);
    }

    /// Expires all resource versions so far: watches have to start with a new listing.
    pub(crate) fn expire_versions(&mut self) {
        self.version += 1;
        self.oldest_version = self.version;
        self.changes.clear();
    }

    /// The number of list requests for the kind, including pages.
    pub(crate) fn lists(&self, plural: &str) -> usize {
        let is_one = |(path, verb): &&(String, &str)| path.ends_with(plural) && *verb == "list";
        self.requests.iter().filter(is_one).count()
    }

    pub(crate) fn of_path(&self, path: &str) -> Vec<Value> {
        self.objects.iter().filter(|((of, ..), _)| of == path).map(|(_, object)| object.clone()).collect()
    }
}

fn key_of(object: &Value) -> ObjectKey {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let plural = match object["kind"].as_str().unwrap() {
        "VirtualMachineInstance" => "virtualmachineinstances".to_owned(),
        kind => format!("{}s", kind.to_lowercase()),
    };
    let version = text(&object["apiVersion"]);
    let root = if version.contains('/') { "apis" } else { "api" };
    let metadata = &object["metadata"];
    (format!("/{root}/{version}/{plural}"), text(&metadata["namespace"]), text(&metadata["name"]))
}

fn json_response(code: u16, body: &Value) -> Response<Body> {
    let response = Response::builder().status(code).header("content-type", "application/json");
    response.body(Body::from(body.to_string())).unwrap()
}

fn status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": "simulated",
           "reason": reason, "code": code})
}

fn refusal(code: u16) -> Response<Body> {
    let reason = match code {
        403 => "Forbidden",
        404 => "NotFound",
        409 => "AlreadyExists",
        503 => "ServiceUnavailable",
        _ => "InternalError",
    };
    json_response(code, &status(code, reason))
}

async fn answer(State(shared): State<Shared>, method: Method, uri: Uri, body: Bytes) -> Response<Body> {
    let path = uri.path().to_owned();
    let refused =
        shared.lock().refused.iter().find(|(part, _)| path.contains(part.as_str())).map(|(_, code)| *code);
    let query: BTreeMap<_, _> =
        uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('=')).collect();
    let is_watch = query.get("watch") == Some(&"true");
    if method == Method::GET {
        shared.lock().requests.push((path.clone(), if is_watch { "watch" } else { "list" }));
        shared.changed.send_modify(|count| *count += 1);
    }
    if let Some(code) = refused {
        return refusal(code);
    }
    if method == Method::POST {
        let held = shared.lock().held_tokens;
        if held.is_some_and(|part| String::from_utf8_lossy(&body).contains(part)) {
            shared.lock().held_reviews += 1;
            shared.changed.send_modify(|count| *count += 1);
            std::future::pending::<()>().await;
        }
        let response = create(&shared, &path, &body);
        shared.changed.send_modify(|count| *count += 1);
        return response;
    }
    if method == Method::PATCH {
        let response = patch(&shared, &path, &body);
        shared.changed.send_modify(|count| *count += 1);
        return response;
    }
    if is_watch {
        let from = query.get("resourceVersion").and_then(|text| text.parse().ok()).unwrap();
        return Response::new(watch_body(shared, path, from));
    }
    let from: usize = query.get("continue").and_then(|text| text.parse().ok()).unwrap_or(0);
    let limit: usize = query.get("limit").and_then(|text| text.parse().ok()).unwrap();
    let mut changed = shared.changed.subscribe();
    while from > 0 && shared.lock().holds_pages {
        changed.changed().await.unwrap();
    }
    let scene = shared.lock();
    let all = scene.of_path(&path);
    let mut metadata = json!({"resourceVersion": scene.version.to_string()});
    if from + limit < all.len() {
        metadata["continue"] = json!((from + limit).to_string());
    }
    let items: Vec<_> = all.into_iter().skip(from).take(limit).collect();
    json_response(200, &json!({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": items}))
}

fn create(shared: &Shared, path: &str, body: &[u8]) -> Response<Body> {
    let mut scene = shared.lock();
    let mut object: Value = serde_json::from_slice(body).unwrap();
    if let Some(code) = scene.refuse_creations.pop() {
        return refusal(code);
    }
    if path.ends_with("/tokenreviews") {
        scene.reviewed.push(object.clone());
        let token = object["spec"]["token"].as_str().unwrap();
        object["status"] = scene.reviews.get(token).cloned().unwrap_or(json!({"authenticated": false}));
        return json_response(201, &object);
    }
    object["kind"] = json!("Event");
    object["apiVersion"] = json!("v1");
    if scene.objects.contains_key(&key_of(&object)) {
        return refusal(409);
    }
    scene.put(&object, "ADDED");
    json_response(201, &object)
}

/// Merges annotations into an object through its status subresource, if UID and resourceVersion match. The
/// driver has no other permission.
fn patch(shared: &Shared, path: &str, body: &[u8]) -> Response<Body> {
    let mut scene = shared.lock();
    let patch: Value = serde_json::from_slice(body).unwrap();
    scene.patches.push(patch.clone());
    if let Some(code) = scene.refuse_patches {
        return refusal(code);
    }
    let found = scene.objects.iter().find(|((collection, namespace, name), _)| {
        let (root, plural) = collection.rsplit_once('/').unwrap();
        path == format!("{root}/namespaces/{namespace}/{plural}/{name}/status")
    });
    let Some(mut object) = found.map(|(_, object)| object.clone()) else { return refusal(404) };
    for field in ["uid", "resourceVersion"] {
        if object["metadata"][field] != patch["metadata"][field] {
            return json_response(409, &status(409, "Conflict"));
        }
    }
    for (key, value) in patch["metadata"]["annotations"].as_object().unwrap() {
        object["metadata"]["annotations"][key] = value.clone();
    }
    scene.put(&object, "MODIFIED");
    json_response(200, &object)
}

/// Counts an open watch.
struct OpenWatch(Shared);

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.0.lock().watching -= 1;
        self.0.changed.send_modify(|count| *count += 1);
    }
}

fn watch_body(shared: Shared, path: String, from: u64) -> Body {
    let (changed, cuts) = (shared.changed.subscribe(), shared.cuts.subscribe());
    shared.lock().watching += 1;
    let open = OpenWatch(shared);
    let events = futures::stream::unfold((open, path, from, changed, cuts), async |state| {
        let (open, path, from, mut changed, mut cuts) = state;
        loop {
            let next = next_event(&open.0.lock(), &path, from);
            if let Some((version, event)) = next {
                return Some((Ok(format!("{event}\n")), (open, path, version, changed, cuts)));
            }
            tokio::select! {
                _ = changed.changed() => {}
                _ = cuts.changed() => {
                    let broken = std::io::Error::other("the connection is cut");
                    return Some((Err(broken), (open, path, from, changed, cuts)));
                }
            }
        }
    });
    Body::from_stream(events)
}

fn next_event(scene: &Scene, path: &str, from: u64) -> Option<(u64, Value)> {
    if scene.mute.as_ref().is_some_and(|part| path.contains(part.as_str())) {
        return None;
    }
    if from < scene.oldest_version {
        return Some((u64::MAX, json!({"type": "ERROR", "object": status(410, "Expired")})));
    }
    let next = scene.changes.iter().find(|change| change.path == path && change.version > from);
    next.map(|change| (change.version, change.event.clone()))
}
