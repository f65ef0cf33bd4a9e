//! The requests to the simulated API server for one object by its name.

use axum::body::Body;
use axum::http::{Method, Response};
use serde_json::{Value, json};

use super::replies::{refusal, reply};
use super::scene::{Place, Scene};

/// Parses the path of one object. The name is empty for the collection of Secrets.
pub(super) fn place_at(path: &str) -> Option<Place> {
    let segments: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let owned = |text: &str| text.to_owned();
    match segments.as_slice() {
        ["api", version, "namespaces", namespace, "secrets", name @ ..] => {
            Some((format!("/api/{version}/secrets"), owned(namespace), name.concat()))
        }
        ["apis", group, version, kind, name] if kind.ends_with("webhookconfigurations") => {
            Some((format!("/apis/{group}/{version}/{kind}"), String::new(), owned(name)))
        }
        ["api", "v1", kind, name] | ["api", "v1", kind @ "nodes", name, "status"] => {
            Some((format!("/api/v1/{kind}"), String::new(), owned(name)))
        }
        [root @ .., "namespaces", namespace, kind, name] => {
            Some((format!("/{}/{kind}", root.join("/")), owned(namespace), owned(name)))
        }
        _ => None,
    }
}

impl Scene {
    pub(super) fn named(&mut self, method: &Method, place: Place, body: &[u8]) -> Response<Body> {
        let sent = serde_json::from_slice::<Value>(body).unwrap_or_default();
        if *method != Method::GET && self.refused_writes > 0 {
            self.refused_writes -= 1;
            return refusal(409, "Conflict");
        }
        if *method == Method::POST {
            return self.create_named(place, sent);
        }
        let Some(present) = self.objects.get(&place).cloned() else { return refusal(404, "NotFound") };
        let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
        let next = match *method {
            Method::GET => return reply(200, &present),
            Method::PUT if version(&sent) == version(&present) => sent,
            Method::PUT => return refusal(409, "Conflict"),
            Method::PATCH if sent["metadata"]["annotations"].is_object() => {
                let uid = &sent["metadata"]["uid"];
                if !uid.is_null() && *uid != present["metadata"]["uid"] {
                    return refusal(409, "Conflict");
                }
                annotated(present, &sent)
            }
            Method::PATCH if present["kind"] != "Node" => merged(present, &sent),
            Method::PATCH if version(&sent) == version(&present) => with_fields(present, &sent),
            Method::DELETE if sent["preconditions"]["uid"] == present["metadata"]["uid"] => {
                self.delete(present.clone());
                return reply(200, &present);
            }
            Method::PATCH | Method::DELETE => return refusal(409, "Conflict"),
            _ => return refusal(405, "MethodNotAllowed"),
        };
        self.put(next, "MODIFIED");
        reply(200, &self.objects[&place])
    }

    fn create_named(&mut self, (path, namespace, _): Place, mut sent: Value) -> Response<Body> {
        sent["kind"] = json!("Secret");
        sent["apiVersion"] = json!("v1");
        sent["metadata"]["namespace"] = json!(namespace);
        let name = sent["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let place = (path, namespace, name);
        if self.objects.contains_key(&place) {
            return refusal(409, "AlreadyExists");
        }
        self.put(sent, "ADDED");
        reply(201, &self.objects[&place])
    }
}

/// A merge patch of annotations.
pub(super) fn annotated(mut present: Value, sent: &Value) -> Value {
    let mut annotations = present["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.extend(sent["metadata"]["annotations"].as_object().cloned().unwrap_or_default());
    annotations.retain(|_, value| !value.is_null());
    present["metadata"]["annotations"] = Value::Object(annotations);
    present
}

/// A strategic merge patch, limited to the `clientConfig` of webhooks, which are matched by name.
fn merged(mut present: Value, sent: &Value) -> Value {
    let webhooks = present["webhooks"].as_array_mut();
    for webhook in webhooks.into_iter().flatten() {
        let patch =
            sent["webhooks"].as_array().into_iter().flatten().find(|one| one["name"] == webhook["name"]);
        let client_config = patch.and_then(|one| one["clientConfig"].as_object());
        for (key, value) in client_config.into_iter().flatten() {
            webhook["clientConfig"][key] = value.clone();
        }
    }
    present
}

/// A merge patch that replaces whole fields of `spec` and `status`.
fn with_fields(mut present: Value, sent: &Value) -> Value {
    for part in ["spec", "status"] {
        for (field, value) in sent[part].as_object().into_iter().flatten() {
            present[part][field] = value.clone();
        }
    }
    present
}
