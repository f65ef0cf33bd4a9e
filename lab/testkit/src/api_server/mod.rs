//! A simulated Kubernetes API server: paged lists, watches with bookmarks and expired versions, events, annotations,
//! Secrets, snapshots, token reviews, and failures on demand.
//!
//! It runs until the test's runtime ends, and keeps its objects in memory.

mod named;
mod replies;
mod requests;
mod scene;
mod watches;

use std::net::SocketAddr;

use anyhow::{Context, Result};
use axum::Router;
use serde_json::Value;
use tokio::time::timeout;

use crate::waiting::PATIENCE;
use requests::answer;
pub use scene::Scene;
use scene::Shared;

#[derive(Clone)]
pub struct SimulatedApiServer {
    address: SocketAddr,
    shared: Shared,
}

impl SimulatedApiServer {
    /// Starts the server on a free port, with these objects.
    pub async fn start(objects: impl IntoIterator<Item = Value>) -> Result<Self> {
        let shared = Shared::new();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .context("cannot bind the API server's port")?;
        let address = listener.local_addr()?;
        let router = Router::new().fallback(answer).with_state(shared.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        let server = Self { address, shared };
        server.put(objects);
        Ok(server)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Creates or replaces these objects.
    pub fn put(&self, objects: impl IntoIterator<Item = Value>) {
        self.shared.change(|scene| {
            for object in objects {
                scene.put(object, "MODIFIED");
            }
        });
    }

    /// Deletes the object.
    pub fn delete(&self, object: Value) {
        self.shared.change(|scene| scene.delete(object));
    }

    /// Makes the server unavailable, or available again.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        self.scene(|scene| {
            scene.refused = is_unavailable.then(|| ("/".to_owned(), 503)).into_iter().collect()
        });
        if is_unavailable {
            self.cut();
        }
    }

    /// Breaks the connections of all watches.
    pub fn cut(&self) {
        self.scene(|scene| scene.cuts += 1);
    }

    /// Reads or changes the scene.
    pub fn scene<T>(&self, with: impl FnOnce(&mut Scene) -> T) -> T {
        self.shared.change(with)
    }

    /// Waits until the scene meets `condition`. Panics after [`PATIENCE`].
    pub async fn until(&self, condition: impl Fn(&Scene) -> bool) {
        assert!(timeout(PATIENCE, self.shared.until(condition)).await.is_ok(), "timed out");
    }

    /// The number of list requests for the kind, including pages.
    pub fn lists(&self, plural: &str) -> usize {
        self.shared.lock().lists(plural)
    }

    pub fn pods(&self) -> Vec<Value> {
        self.shared.lock().of_path("/api/v1/pods")
    }

    /// The object with this name. `collection` is a path without the namespace.
    pub fn object(&self, collection: &str, namespace: &str, name: &str) -> Option<Value> {
        let place = (collection.to_owned(), namespace.to_owned(), name.to_owned());
        self.shared.lock().objects.get(&place).cloned()
    }

    /// Refuses the next writes by name with a conflict, as after a concurrent change.
    pub fn refuse_writes(&self, count: usize) {
        self.shared.change(|scene| scene.refused_writes = count);
    }

    /// The events that were created, ordered by name.
    pub fn events(&self) -> Vec<Value> {
        self.shared.lock().of_path("/api/v1/events")
    }

    /// Number of attempts to create an event that exists.
    pub fn repeated_events(&self) -> usize {
        self.shared.lock().repeated_events
    }

    /// Sets the `status` of the token's review. Without a status, the token is invalid.
    pub fn review(&self, token: &str, status: Option<Value>) {
        self.shared.change(|scene| match status {
            Some(status) => drop(scene.reviews.insert(token.to_owned(), status)),
            None => drop(scene.reviews.remove(token)),
        });
    }

    /// Number of token reviews.
    pub fn reviewed(&self) -> usize {
        self.shared.lock().reviewed.len()
    }
}
