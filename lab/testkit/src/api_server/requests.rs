//! Answers the requests to the simulated API server.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{Method, Response, Uri};
use serde_json::{Value, json};

use super::named;
use super::replies::{namespace_terminating, refusal, reply, usual_refusal};
use super::scene::{Shared, place, text};
use super::watches::Watch;

/// Duration of a watch that requests none.
const WATCH_SECONDS: u64 = 300;

pub(super) async fn answer(
    State(shared): State<Shared>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response<Body> {
    let (path, namespace) = without_namespace(&method, uri.path());
    let query: BTreeMap<_, _> =
        uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('=')).collect();
    let is_watch = query.get("watch") == Some(&"true");
    let refused = shared.change(|scene| {
        if method == Method::GET {
            scene.requests.push((path.clone(), if is_watch { "watch" } else { "list" }));
        }
        scene.refused.iter().find(|(part, _)| path.contains(part.as_str())).map(|(_, code)| *code)
    });
    if refused == Some(404) {
        return super::replies::unknown_group();
    }
    if let Some(code) = refused {
        return usual_refusal(code);
    }
    if let Some(place) = named::place_at(&path) {
        return shared.change(|scene| scene.named(&method, place, &body));
    }
    match method {
        Method::POST => create(&shared, &path, &body).await,
        Method::PATCH => annotate(&shared, &path, &body),
        Method::GET if is_watch && path.ends_with("/nodes") && shared.lock().empty_watches > 0 => {
            shared.change(|scene| scene.empty_watches -= 1);
            Response::new(Body::empty())
        }
        Method::GET if is_watch => {
            let number = |key: &str| query.get(key).and_then(|text| text.parse::<u64>().ok());
            let lasts = Duration::from_secs(number("timeoutSeconds").unwrap_or(WATCH_SECONDS));
            let watch = Watch::open(shared, path, number("resourceVersion").unwrap_or_default(), lasts);
            Response::new(Body::from_stream(watch.events()))
        }
        Method::GET => {
            let number = |key: &str| query.get(key).and_then(|text| text.parse::<usize>().ok());
            let (from, limit) = (number("continue").unwrap_or(0), number("limit").unwrap_or(usize::MAX));
            list(&shared, &path, namespace, from, limit).await
        }
        _ => refusal(405, "MethodNotAllowed"),
    }
}

/// Takes the namespace out of the path of a list or a watch. A watch shows all namespaces.
fn without_namespace<'a>(method: &Method, path: &'a str) -> (String, Option<&'a str>) {
    let parts = path.split_once("/namespaces/").and_then(|(root, rest)| Some((root, rest.split_once('/')?)));
    match parts {
        Some((root, (namespace, plural))) if method == Method::GET && !plural.contains('/') => {
            (format!("{root}/{plural}"), Some(namespace))
        }
        _ => (path.to_owned(), None),
    }
}

async fn list(
    shared: &Shared,
    path: &str,
    namespace: Option<&str>,
    from: usize,
    limit: usize,
) -> Response<Body> {
    shared.until(|scene| from == 0 || !scene.holds_pages).await;
    let scene = shared.lock();
    let mut all = scene.of_path(path);
    all.retain(|object| namespace.is_none_or(|namespace| object["metadata"]["namespace"] == namespace));
    let mut metadata = json!({"resourceVersion": scene.version.to_string()});
    let next = from.saturating_add(limit);
    if next < all.len() {
        metadata["continue"] = json!(next.to_string());
    }
    let items: Vec<_> = all.into_iter().skip(from).take(limit).collect();
    let list = json!({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": items});
    let Some(filler) = scene.filler.clone().map(Bytes::from) else { return reply(200, &list) };
    let mut pieces: Vec<Result<Bytes, Infallible>> = Vec::new();
    for piece in list.to_string().split("\"FILLER\"") {
        pieces.extend([Ok(Bytes::from(piece.to_owned())), Ok(filler.clone())]);
    }
    pieces.pop();
    Response::new(Body::from_stream(futures::stream::iter(pieces)))
}

/// Reviews a token, or creates a snapshot or an event.
async fn create(shared: &Shared, path: &str, body: &[u8]) -> Response<Body> {
    let Ok(mut object) = serde_json::from_slice::<Value>(body) else { return refusal(400, "BadRequest") };
    let token = text(&object["spec"]["token"]);
    if shared.lock().held_tokens.is_some_and(|part| token.contains(part)) {
        shared.change(|scene| scene.held_reviews += 1);
        return std::future::pending().await;
    }
    shared.change(|scene| {
        if let Some(code) = scene.refuse_creations.pop() {
            return usual_refusal(code);
        }
        if path.ends_with("/tokenreviews") {
            scene.reviewed.push(object.clone());
            let invalid = || json!({"authenticated": false, "error": "token has expired, simulated"});
            object["status"] = scene.reviews.get(&token).cloned().unwrap_or_else(invalid);
            return reply(201, &object);
        }
        if path.ends_with("snapshots") {
            if scene.objects.contains_key(&place(&object)) {
                return refusal(409, "AlreadyExists");
            }
            object["metadata"]["uid"] = json!(format!("uid-{}", scene.version));
            scene.put(object.clone(), "ADDED");
            return reply(201, &object);
        }
        if !path.ends_with("/events") {
            return refusal(404, "NotFound");
        }
        if scene.terminating.is_some_and(|namespace| object["metadata"]["namespace"] == namespace) {
            return namespace_terminating();
        }
        object["kind"] = json!("Event");
        object["apiVersion"] = json!("v1");
        if scene.objects.contains_key(&place(&object)) {
            scene.repeated_events += 1;
            return refusal(409, "AlreadyExists");
        }
        scene.put(object.clone(), "ADDED");
        reply(201, &object)
    })
}

/// Merges annotations into an object through its status subresource: the driver is permitted no other change. A pod
/// has to be named with its UID and version.
fn annotate(shared: &Shared, path: &str, body: &[u8]) -> Response<Body> {
    let Ok(patch) = serde_json::from_slice::<Value>(body) else { return refusal(400, "BadRequest") };
    shared.change(|scene| {
        scene.patches.push(patch.clone());
        if let Some(code) = scene.refuse_patches {
            return usual_refusal(code);
        }
        let found = scene.objects.iter().find(|((collection, namespace, name), _)| {
            let (root, plural) = collection.rsplit_once('/').unwrap_or_default();
            path == format!("{root}/namespaces/{namespace}/{plural}/{name}/status")
        });
        let Some(object) = found.map(|(_, object)| object.clone()) else {
            return refusal(404, "NotFound");
        };
        let is_other = |field: &&str| object["metadata"][field] != patch["metadata"][field];
        if object["kind"] == "Pod" && ["uid", "resourceVersion"].iter().any(is_other) {
            return refusal(409, "Conflict");
        }
        let object = named::annotated(object, &patch);
        scene.put(object.clone(), "MODIFIED");
        reply(200, &object)
    })
}
