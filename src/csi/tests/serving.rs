//! The server on a unix socket, with gRPC clients.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic, too")]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use csi::{CsiServer, DRIVER_NAME, Socket, SocketPath};
use proto::csi::v1;
use proto::csi::v1::controller_client::ControllerClient;
use proto::csi::v1::controller_server::Controller;
use proto::csi::v1::identity_client::IdentityClient;
use proto::csi::v1::node_client::NodeClient;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// After this time a test fails.
const DEADLINE_MS: u64 = 20_000;

/// A deletion runs until `finish` is notified.
#[derive(Default)]
struct SlowController {
    started: Arc<Notify>,
    finish: Arc<Notify>,
}

#[tonic::async_trait]
impl Controller for SlowController {
    async fn delete_volume(
        &self,
        _: Request<v1::DeleteVolumeRequest>,
    ) -> Result<Response<v1::DeleteVolumeResponse>, Status> {
        self.started.notify_one();
        self.finish.notified().await;
        Ok(Response::new(v1::DeleteVolumeResponse {}))
    }
}

struct Running {
    path: SocketPath,
    stop: CancellationToken,
    serving: JoinHandle<Result<(), csi::ServeError>>,
    _directory: tempfile::TempDir,
}

async fn start(server: CsiServer) -> Running {
    let directory = tempfile::tempdir().unwrap();
    let path = SocketPath::parse(&format!("unix://{}/csi.sock", directory.path().display())).unwrap();
    let socket = Socket::bind(&path).await.unwrap();
    let stop = CancellationToken::new();
    let serving = tokio::spawn(server.serve(socket, stop.clone()));
    Running { path, stop, serving, _directory: directory }
}

async fn connect(path: &Path) -> Channel {
    Endpoint::from_shared(format!("unix://{}", path.display())).unwrap().connect().await.unwrap()
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_millis(DEADLINE_MS), future).await.unwrap()
}

#[tokio::test]
async fn identity_answers_until_the_server_stops() {
    let Running { path, stop, serving, _directory } = start(CsiServer::new()).await;
    let mut identity = IdentityClient::new(connect(path.as_path()).await);
    let info = identity.get_plugin_info(v1::GetPluginInfoRequest {}).await.unwrap().into_inner();
    assert_eq!((info.name.as_str(), info.vendor_version.is_empty()), (DRIVER_NAME, false));
    let capabilities = identity.get_plugin_capabilities(v1::GetPluginCapabilitiesRequest {}).await.unwrap();
    assert!(!has_topology(&capabilities.into_inner()));
    let probe = identity.probe(v1::ProbeRequest {}).await.unwrap().into_inner();
    assert_eq!(probe.ready, Some(true));

    stop.cancel();
    in_time(serving).await.unwrap().unwrap();
    assert!(!path.as_path().exists());
}

fn has_topology(answer: &v1::GetPluginCapabilitiesResponse) -> bool {
    use v1::plugin_capability::{Service, Type, service};
    let constraints = Service { r#type: service::Type::VolumeAccessibilityConstraints.into() };
    answer.capabilities.iter().any(|capability| capability.r#type == Some(Type::Service(constraints)))
}

#[tokio::test]
async fn a_plugin_with_a_topology_has_the_capability() {
    let identity = csi::PluginIdentity { has_topology: true, has_snapshots: false };
    let running = start(CsiServer::with_identity(identity)).await;
    let mut identity = IdentityClient::new(connect(running.path.as_path()).await);
    let capabilities = identity.get_plugin_capabilities(v1::GetPluginCapabilitiesRequest {}).await.unwrap();
    assert!(has_topology(&capabilities.into_inner()));
}

#[tokio::test]
async fn missing_rpcs_and_services_are_unimplemented() {
    let running = start(CsiServer::new().controller(SlowController::default())).await;
    let channel = connect(running.path.as_path()).await;
    let snapshot =
        ControllerClient::new(channel.clone()).create_snapshot(v1::CreateSnapshotRequest::default()).await;
    assert_eq!(snapshot.unwrap_err().code(), Code::Unimplemented);
    let node = NodeClient::new(channel).node_get_info(v1::NodeGetInfoRequest {}).await;
    assert_eq!(node.unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn a_request_that_is_too_large_is_refused() {
    let running = start(CsiServer::new().controller(SlowController::default())).await;
    let mut controller = ControllerClient::new(connect(running.path.as_path()).await);
    let volume_id = "a".repeat(csi::MAX_MESSAGE_BYTES + 1);
    let answer =
        in_time(controller.delete_volume(v1::DeleteVolumeRequest { volume_id, ..Default::default() })).await;
    assert_eq!(answer.unwrap_err().code(), Code::OutOfRange);
}

#[tokio::test]
async fn the_server_waits_for_running_requests() {
    let controller = SlowController::default();
    let (started, finish) = (controller.started.clone(), controller.finish.clone());
    let mut running = start(CsiServer::new().controller(controller)).await;
    let mut client = ControllerClient::new(connect(running.path.as_path()).await);
    let call = tokio::spawn(async move { client.delete_volume(v1::DeleteVolumeRequest::default()).await });
    in_time(started.notified()).await;
    running.stop.cancel();
    // The server runs on this thread, so it has seen the stop before any timer fires.
    let early = tokio::time::timeout(Duration::from_millis(1), &mut running.serving).await;
    assert!(early.is_err(), "the server has not waited");
    finish.notify_one();
    in_time(call).await.unwrap().unwrap();
    in_time(running.serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn the_server_stops_despite_a_request_that_never_ends() {
    let controller = SlowController::default();
    let started = controller.started.clone();
    let running = start(CsiServer::new().controller(controller)).await;
    let mut client = ControllerClient::new(connect(running.path.as_path()).await);
    let call = tokio::spawn(async move { client.delete_volume(v1::DeleteVolumeRequest::default()).await });
    in_time(started.notified()).await;
    running.stop.cancel();
    in_time(running.serving).await.unwrap().unwrap();
    assert!(!running.path.as_path().exists());
    call.abort();
}
