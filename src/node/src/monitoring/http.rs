//! HTTP endpoints: `/metrics`, `/healthz` (the process runs) and `/readyz` (the node is registered).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;

use crate::fabric::Fabric;
use crate::gateway::Gateway;
use crate::monitoring::metrics::{self, Metrics};
use crate::monitoring::volume_io::{self, Claims, IoByVolume};

#[derive(Clone)]
pub(crate) struct Observable {
    pub(crate) metrics: Metrics,
    pub(crate) fabric: Arc<dyn Fabric>,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) tls: tls::Tls,
    pub(crate) claims: Arc<Claims>,
}

pub(crate) fn routes(observable: Observable) -> Router {
    Router::new()
        .route("/healthz", get(|| async { "alive\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(scrape))
        .with_state(observable)
}

async fn ready(State(observable): State<Observable>) -> (StatusCode, &'static str) {
    if observable.gateway.is_registered() {
        (StatusCode::OK, "registered\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not registered with the controllers yet\n")
    }
}

async fn scrape(State(observable): State<Observable>) -> Result<String, (StatusCode, String)> {
    let (mut io, mut limits) = (IoByVolume::new(), BTreeMap::new());
    match observable.fabric.connections().await {
        Ok(connections) => {
            observable.metrics.connections(connections.volumes.len());
            let devices = connections.volumes.iter().filter_map(|connection| connection.device.as_ref());
            let affected = devices.filter(|device| observable.fabric.zeroes_incompletely(device));
            observable.metrics.incomplete_zeroing(affected.count());
            io = volume_io::of_connections(&*observable.fabric, &connections);
            limits = volume_io::limits(&*observable.fabric, &connections).unwrap_or_default();
        }
        Err(error) => tracing::warn!(%error, "cannot count the connections for this scrape"),
    }
    let expiry = observable.tls.expiry();
    observable.metrics.certificate_ends("ca", expiry.ca);
    if let Some(ends) = expiry.own {
        observable.metrics.certificate_ends("node", ends);
    }
    let claims = observable.claims.of(io.keys().cloned().collect(), &observable.gateway).await;
    let text =
        observable.metrics.render().and_then(|text| Ok(text + &metrics::render_io(&io, &limits, &claims)?));
    text.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}
