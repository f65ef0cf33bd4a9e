//! The responses of the simulated API server.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode};
use serde_json::{Value, json};

pub(super) fn reply(code: u16, body: &Value) -> Response<Body> {
    let mut response = Response::new(Body::from(body.to_string()));
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or_default();
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/json"));
    response
}

pub(super) fn status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
           "message": "simulated", "reason": reason, "code": code})
}

pub(super) fn refusal(code: u16, reason: &str) -> Response<Body> {
    reply(code, &status(code, reason))
}

/// The refusal of a new object in a namespace that is being deleted.
pub(super) fn namespace_terminating() -> Response<Body> {
    let mut body = status(403, "Forbidden");
    body["details"] = json!({"causes": [{"reason": "NamespaceTerminating", "field": "metadata.namespace"}]});
    reply(403, &body)
}

/// A refusal with the usual reason for its code.
pub(super) fn usual_refusal(code: u16) -> Response<Body> {
    let reason = match code {
        403 => "Forbidden",
        404 => "NotFound",
        409 => "AlreadyExists",
        503 => "ServiceUnavailable",
        _ => "InternalError",
    };
    refusal(code, reason)
}

/// As kube-apiserver 1.32 answers for an API group that it does not have.
pub(super) fn unknown_group() -> Response<Body> {
    let mut response = Response::new(Body::from("404 page not found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}
