//! The simulated API server, for the observer's client.

use std::time::Duration;

use observer::{Client, Settings};
pub(crate) use testkit::SimulatedApiServer;

use crate::cluster::{Cluster, DRIVER};

pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(10);

/// Starts a server with the cluster's objects. It sends no bookmarks, so a watch gets only what a test causes.
pub(crate) async fn serve(cluster: &Cluster) -> SimulatedApiServer {
    let server = SimulatedApiServer::start(cluster.objects.clone()).await.unwrap();
    server.scene(|scene| scene.omits_bookmarks = true);
    server
}

/// With these, all kinds are watched.
pub(crate) fn watch_settings() -> Settings {
    Settings {
        first_pause: FIRST_PAUSE,
        longest_pause: Duration::from_millis(40),
        schedules_namespace: Some("storage".to_owned()),
        ..Settings::of_driver(DRIVER)
    }
}

pub(crate) fn client(server: &SimulatedApiServer) -> Client {
    observer::connect_anonymously(&server.url()).unwrap()
}
