//! A node plugin with its CSI socket, and scripted controllers.

pub(crate) mod fixture;
pub(crate) mod gateway;
pub(crate) mod requests;

use std::path::{Path, PathBuf};

use node::{Deadlines, FabricConfig, NodeConfig, RunError};
use proto::csi::v1::node_client::NodeClient;
use tempfile::TempDir;
pub(crate) use testkit::{PATIENCE, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// The default boot ID.
pub(crate) const BOOT: &str = "boot-1";

/// A node plugin that runs in this process.
pub(crate) struct TestNode {
    pub(crate) directory: PathBuf,
    /// The address of `/metrics`, `/healthz` and `/readyz`.
    pub(crate) http: String,
    pub(crate) client: NodeClient<Channel>,
    stop: CancellationToken,
    running: JoinHandle<Result<(), RunError>>,
}

impl TestNode {
    /// Starts a node with the fake fabric, and waits for its socket.
    pub(crate) async fn fake(directory: &Path, gateway: &gateway::Gateway) -> Self {
        Self::start(config(directory, gateway)).await
    }

    /// Starts a node, and waits for its socket.
    pub(crate) async fn start(config: NodeConfig) -> Self {
        let started = Self::launch(config);
        let mut client = started.client.clone();
        let is_over =
            async || started.running.is_finished() || client.node_get_info(requests::info()).await.is_ok();
        wait_for("the node's socket", is_over).await;
        if started.running.is_finished() {
            panic!("the node has ended: {:?}", started.running.await);
        }
        started
    }

    /// Starts a node without waiting.
    pub(crate) fn launch(config: NodeConfig) -> Self {
        let stop = CancellationToken::new();
        let directory =
            PathBuf::from(config.csi_socket.trim_start_matches("unix://")).parent().unwrap().to_owned();
        let channel = Endpoint::from_shared(config.csi_socket.clone()).unwrap().connect_lazy();
        let http = config.metrics_address.clone();
        let running = tokio::spawn(node::run(config, stop.clone()));
        Self { directory, http, client: NodeClient::new(channel), stop, running }
    }

    /// Stops the node and waits until it has ended.
    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.running.await.unwrap().unwrap();
    }

    /// Whether the fake fabric is connected to the volume.
    pub(crate) fn is_connected(&self, volume: &str) -> bool {
        self.directory.join("machine/connected").join(volume).exists()
    }
}

/// The configuration of a node with the fake fabric.
pub(crate) fn config(directory: &Path, gateway: &gateway::Gateway) -> NodeConfig {
    let kubelet_directory = directory.join("kubelet");
    std::fs::create_dir_all(&kubelet_directory).unwrap();
    NodeConfig {
        recovery: false,
        snapshots: false,
        node_id: "node-a".to_owned(),
        csi_socket: format!("unix://{}", directory.join("csi.sock").display()),
        controllers: vec![gateway.address()],
        tls: gateway.node_files(),
        fabric: FabricConfig::Fake { directory: directory.join("machine") },
        host_nqn: Some("nqn.2014-08.org.example:node-a".to_owned()),
        max_volumes: 0,
        metrics_address: free_address(),
        boot_id: Some(BOOT.to_owned()),
        deadlines: Deadlines { controllers_ms: 20_000, ..Deadlines::default() },
        topology: Default::default(),
        die_after_step: None,
        reconcile_interval_seconds: 300,
        session_interval_seconds: 10,
        kubelet_directory,
        topology_keys: Default::default(),
        storage_ports: Default::default(),
        host: Default::default(),
    }
}

/// An address that refuses connections until a node listens on it. It stays bound, or the kernel could give it to another test.
pub(crate) fn free_address() -> String {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().unwrap()));
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    // Only now, so that the kernel has chosen a port that nobody shares.
    socket.set_reuseaddr(true).unwrap();
    socket.local_addr().unwrap().to_string()
}

/// A temporary directory, with its path as the kernel prints it.
pub(crate) fn directory() -> (TempDir, PathBuf) {
    let guard = tempfile::tempdir().unwrap();
    let path = guard.path().canonicalize().unwrap();
    (guard, path)
}

/// The response to a GET request, with its headers.
pub(crate) async fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Asserts that the answer is an error with this code, and that its message has all of `words`.
#[track_caller]
pub(crate) fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, words: &[&str]) {
    let status = answer.expect_err("the request must be refused");
    assert_eq!(status.code(), code, "{}", status.message());
    for word in words {
        assert!(status.message().contains(word), "{word:?} is not in {:?}", status.message());
    }
}
