//! The simulated API server, for the observer's client.

use observer::Client;
pub(crate) use testkit::SimulatedApiServer;

use crate::cluster::Cluster;

/// Starts a server with the cluster's objects. It sends no bookmarks, so a watch gets only what a test causes.
pub(crate) async fn serve(cluster: &Cluster) -> SimulatedApiServer {
    let server = SimulatedApiServer::start(cluster.objects.clone()).await.unwrap();
    server.scene(|scene| scene.omits_bookmarks = true);
    server
}

pub(crate) fn client(server: &SimulatedApiServer) -> Client {
    observer::connect_anonymously(&server.url()).unwrap()
}
