//! The read-only status page, from this replica's own state, so that it works without a quorum.
//!
//! It has no login. It listens on a loopback address, which `kubectl port-forward` reaches with the user's permissions.

mod document;
mod health;
mod traffic;

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

pub(crate) use document::Page;

const POLICY: &str =
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; frame-ancestors 'none'";

pub(crate) fn router(page: Arc<Page>) -> Router {
    let file =
        |kind: &'static str, text: &'static str| get(async move || ([(header::CONTENT_TYPE, kind)], text));
    Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("page.html")))
        .route("/page.css", file("text/css", include_str!("page.css")))
        .route("/elements.js", file("text/javascript", include_str!("elements.js")))
        .route("/overview.js", file("text/javascript", include_str!("overview.js")))
        .route("/traffic.js", file("text/javascript", include_str!("traffic.js")))
        .route("/page.js", file("text/javascript", include_str!("page.js")))
        .route("/status.json", get(status))
        .layer(middleware::from_fn(guard))
        .with_state(page)
}

async fn guard(request: Request, next: Next) -> Response {
    if !request.headers().get(header::HOST).is_some_and(|host| is_address_or_localhost(host.as_bytes())) {
        return (StatusCode::FORBIDDEN, "open this page as localhost, or by an IP address\n").into_response();
    }
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, next.run(request).await).into_response()
}

/// A web site could point its own name at the forwarded port, and read the page in the operator's browser (DNS rebinding).
fn is_address_or_localhost(host: &[u8]) -> bool {
    Authority::try_from(host).is_ok_and(|host| {
        host.host() == "localhost" || host.host().trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

async fn status(State(page): State<Arc<Page>>, uri: Uri) -> impl IntoResponse {
    // Names have no character that a browser would encode.
    let search = uri.query().and_then(|query| query.strip_prefix("search=")).unwrap_or_default();
    ([(header::CONTENT_TYPE, "application/json")], page.document(search).await.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_dns_resolves_are_refused() {
        for host in ["localhost:9811", "127.0.0.1", "[::1]:80", "192.0.2.1:9811"] {
            assert!(is_address_or_localhost(host.as_bytes()), "{host}");
        }
        for host in ["", "example.org", "localhost.example.org:9811", "127.0.0.1.example.org"] {
            assert!(!is_address_or_localhost(host.as_bytes()), "{host}");
        }
    }
}
