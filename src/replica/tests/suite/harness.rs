//! A cluster of replicas that tests can start, stop, crash and wipe.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use replica::{
    PeerAddress, ProposeError, ReadError, Replica, ReplicaConfig, StartError, Started, Timing, TlsFiles,
};
use state_machine::{BootId, Command, NodeId, Nqn, Response};
use tasks::Instant;
use tempfile::TempDir;
use tls::{ClientCertificates, Tls};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tower::layer::layer_fn;

use crate::delayed_commands::ProposalGate;
use crate::time::FakeClock;

/// Time limit for expected conditions; long, as the machine may be busy.
const WAIT_LIMIT: Duration = Duration::from_secs(30);
/// Deadline of a single proposal or read.
pub(crate) const DEADLINE: Duration = Duration::from_secs(15);
/// Number of threads of a replica.
const WORKERS: usize = 2;
/// Maximum number of connections without a verified certificate.
const MAX_UNKNOWN_CALLERS: usize = 64;
/// Slower than the default, so that a busy machine does not cause elections.
const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(1_000),
    election_max: Duration::from_millis(1_500),
};

/// Three configured replicas and an additional one.
pub(crate) const MAX_REPLICAS: usize = 4;

pub(crate) fn deadline() -> Instant {
    Instant::now() + DEADLINE
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Blocking on the end of a runtime is not allowed in an async test.
        for (_, running) in std::mem::take(&mut self.running) {
            running.runtime.shutdown_background();
        }
    }
}

/// A certificate authority whose certificates are files.
pub(crate) struct Authority {
    dir: PathBuf,
    issuer: testkit::Authority,
}

impl Authority {
    pub(crate) fn new(dir: &Path) -> Self {
        let issuer = testkit::Authority::new().unwrap();
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("ca.pem"), issuer.pem()).unwrap();
        Self { dir: dir.to_owned(), issuer }
    }

    /// The authority's own certificate.
    pub(crate) fn pem(&self) -> String {
        self.issuer.pem()
    }

    /// Issues a certificate for `<role>/<name>`. Only replicas get the server name.
    pub(crate) fn issue(&self, role: &str, name: &str) -> TlsFiles {
        let names: &[&str] = if role == "replica" { &["rds-csi"] } else { &[] };
        let uri = format!("spiffe://rds-csi/{role}/{name}");
        let testkit::Issued { certificate, key } = self.issuer.issue(names, Some(&uri)).unwrap();
        let file = |kind: &str| self.dir.join(format!("{role}-{name}.{kind}.pem"));
        fs::write(file("cert"), certificate.pem()).unwrap();
        fs::write(file("key"), key.serialize_pem()).unwrap();
        TlsFiles { ca: self.dir.join("ca.pem"), cert: file("cert"), key: file("key") }
    }
}

pub(crate) struct Running {
    pub(crate) replica: Replica,
    pub(crate) tls: Tls,
    runtime: Runtime,
    serving: CancellationToken,
}

impl Running {
    /// Runs `work` on the replica's runtime.
    pub(crate) async fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: impl FnOnce(Replica) -> F,
    ) -> T {
        self.runtime.spawn(work(self.replica.clone())).await.unwrap()
    }

    /// Blocks all threads of the replica, like SIGSTOP, until the result is dropped.
    pub(crate) async fn pause(&self) -> Paused {
        let mut resume = Vec::new();
        for _ in 0..WORKERS {
            let (sender, receiver) = std::sync::mpsc::channel::<()>();
            let (blocked, is_blocked) = tokio::sync::oneshot::channel();
            self.runtime.spawn(async move {
                let _ = blocked.send(());
                // The blocked thread runs no other task until the sender is dropped.
                let _ = receiver.recv();
            });
            is_blocked.await.unwrap();
            resume.push(sender);
        }
        Paused { _resume: resume }
    }
}

/// The replica's threads are blocked until this is dropped.
pub(crate) struct Paused {
    _resume: Vec<std::sync::mpsc::Sender<()>>,
}

/// The next port to try. Below Linux's range for outgoing connections, one of which could otherwise take a
/// crashed replica's port.
static NEXT_PORT: AtomicU16 = AtomicU16::new(30_000);

fn free_port() -> u16 {
    loop {
        let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

pub(crate) struct Cluster {
    pub(crate) dir: TempDir,
    pub(crate) authority: Authority,
    /// The addresses of all replicas. The first three are configured.
    pub(crate) peers: Vec<PeerAddress>,
    pub(crate) snapshot_every: u64,
    /// Take the place of the system's clock for the ledger's time.
    pub(crate) clocks: Option<[Arc<FakeClock>; MAX_REPLICAS]>,
    /// Can delay the commands that replicas forward to each other.
    pub(crate) gate: ProposalGate,
    running: BTreeMap<usize, Running>,
}

impl Cluster {
    /// A cluster whose replicas are not started.
    pub(crate) fn new() -> Self {
        static LOGS: Once = Once::new();
        LOGS.call_once(|| {
            let filter = tracing_subscriber::EnvFilter::from_default_env();
            tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().init();
        });
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new(&dir.path().join("tls"));
        let peer = |i| PeerAddress { name: format!("r{i}"), address: format!("127.0.0.1:{}", free_port()) };
        let peers = (0..MAX_REPLICAS).map(peer).collect();
        Self {
            dir,
            authority,
            peers,
            snapshot_every: 10_000,
            clocks: None,
            gate: ProposalGate::default(),
            running: BTreeMap::new(),
        }
    }

    /// A cluster of three running replicas.
    pub(crate) async fn formed() -> Self {
        let mut cluster = Self::new();
        cluster.start_all().await;
        cluster
    }

    pub(crate) async fn start_all(&mut self) {
        for i in 0..3 {
            self.start(i).await;
        }
        let leader = self.leader().await;
        self.until("all answer the leader", || {
            self.replica(leader).status().members.iter().all(|member| member.answering == Some(true))
        })
        .await;
    }

    pub(crate) fn config(&self, i: usize) -> ReplicaConfig {
        let mut peers = self.peers[..3].to_vec();
        if i >= 3 {
            peers.push(self.peers[i].clone());
        }
        let name = self.peers[i].name.clone();
        ReplicaConfig {
            data_dir: self.data_dir(i),
            tls: self.authority.issue("replica", &name),
            name,
            peers,
            timing: TIMING,
            snapshot_every: self.snapshot_every,
            finalization: replica::Finalization::default(),
        }
    }

    fn data_dir(&self, i: usize) -> PathBuf {
        self.dir.path().join(format!("data-{i}"))
    }

    pub(crate) async fn start(&mut self, i: usize) {
        self.try_start(i, self.config(i)).await.unwrap();
    }

    pub(crate) async fn try_start(&mut self, i: usize, config: ReplicaConfig) -> Result<(), StartError> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build().unwrap();
        let address = self.peers[i].address.clone();
        let gate = self.gate.clone();
        let starting = match &self.clocks {
            Some(clocks) => {
                let clock = clocks[i].clone();
                Replica::start_with_clock(config, Box::new(move || clock.elapsed()))
            }
            None => Replica::start(config),
        };
        let started = runtime
            .spawn(async move {
                let Started { replica, routes, tls } = starting.await?;
                let listener = tokio::net::TcpListener::bind(address).await.unwrap();
                let serving = CancellationToken::new();
                let mut server = Server::builder().layer(layer_fn(move |service| gate.wrap(service)));
                let server = server.add_routes(routes);
                let incoming =
                    tls.incoming(listener, ClientCertificates::Required, MAX_UNKNOWN_CALLERS).unwrap();
                let stop = serving.clone().cancelled_owned();
                tokio::spawn(server.serve_with_incoming_shutdown(incoming, stop));
                Ok((replica, tls, serving))
            })
            .await
            .unwrap();
        match started {
            Ok((replica, tls, serving)) => {
                self.running.insert(i, Running { replica, tls, runtime, serving });
                Ok(())
            }
            Err(error) => {
                runtime.shutdown_background();
                Err(error)
            }
        }
    }

    /// Ends a replica like SIGKILL, as far as possible within one process.
    pub(crate) async fn crash(&mut self, i: usize) {
        let Running { replica, runtime, .. } = self.running.remove(&i).unwrap();
        drop(replica);
        self.shut_down(i, runtime).await;
    }

    /// Ends a replica like SIGTERM.
    pub(crate) async fn stop(&mut self, i: usize) {
        self.stop_with_last_leader(i).await;
    }

    /// The same; returns the leader that the replica knew at its end.
    pub(crate) async fn stop_with_last_leader(&mut self, i: usize) -> Option<u64> {
        let Running { replica, runtime, serving, .. } = self.running.remove(&i).unwrap();
        let stopping = runtime.spawn(async move {
            replica.shutdown().await;
            replica.status().leader
        });
        let leader = stopping.await.unwrap();
        serving.cancel();
        self.shut_down(i, runtime).await;
        leader
    }

    /// Shuts the runtime of replica `i` down, and waits until its directory is unlocked. The end of a process
    /// would unlock it at once; here this can take some milliseconds more.
    async fn shut_down(&self, i: usize, runtime: Runtime) {
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(WAIT_LIMIT)).await.unwrap();
        let directory = fs::File::open(self.data_dir(i)).unwrap();
        self.until("the directory is unlocked", || directory.try_lock().is_ok()).await;
    }

    /// Deletes a stopped replica's directory.
    pub(crate) fn wipe(&self, i: usize) {
        assert!(!self.running.contains_key(&i));
        fs::remove_dir_all(self.data_dir(i)).unwrap();
    }

    /// Copies a stopped replica's directory, and returns the path of the copy.
    pub(crate) fn copy(&self, i: usize) -> PathBuf {
        assert!(!self.running.contains_key(&i));
        let copy = tempfile::tempdir_in(self.dir.path()).unwrap().keep();
        copy_dir(&self.data_dir(i), &copy);
        copy
    }

    /// Replaces a stopped replica's directory with a copy.
    pub(crate) fn restore(&self, i: usize, copy: &Path) {
        if self.data_dir(i).exists() {
            self.wipe(i);
        }
        copy_dir(copy, &self.data_dir(i));
    }

    pub(crate) fn replica(&self, i: usize) -> &Replica {
        &self.running[&i].replica
    }

    pub(crate) fn running(&self, i: usize) -> &Running {
        &self.running[&i]
    }

    pub(crate) fn id(&self, i: usize) -> u64 {
        self.replica(i).status().id
    }

    /// Waits for a leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let mut leader = 0;
        self.until("there is a leader", || {
            let leads = |i: &usize| self.replica(*i).watch_leadership().borrow().is_some();
            let found = self.running.keys().copied().find(leads);
            leader = found.unwrap_or(leader);
            found.is_some()
        })
        .await;
        leader
    }

    /// A running replica that is not the leader.
    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        self.running.keys().copied().find(|i| *i != leader).unwrap()
    }

    pub(crate) async fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let end = Instant::now() + WAIT_LIMIT;
        while !condition() {
            if Instant::now() > end {
                let status =
                    |(i, running): (&usize, &Running)| format!("{i}: {:#?}", running.replica.status());
                let all: Vec<String> = self.running.iter().map(status).collect();
                panic!("timed out while waiting until {what}\n{}", all.join("\n"));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until all running replicas have these members, all of them voters, and the same state.
    pub(crate) async fn until_settled(&self, members: &[u64]) {
        let mut expected = members.to_vec();
        expected.sort_unstable();
        self.until("the members are the expected ones", || {
            self.running.values().all(|running| {
                let status = running.replica.status();
                let voters = status.members.iter().filter(|member| member.voter).map(|member| member.id);
                let mut voters: Vec<u64> = voters.collect();
                voters.sort_unstable();
                voters == expected && status.members.len() == expected.len()
            })
        })
        .await;
        self.until_equal().await;
    }

    /// Waits until all running replicas have applied the same entries, and compares their states.
    pub(crate) async fn until_equal(&self) {
        let end = Instant::now() + WAIT_LIMIT;
        loop {
            let mut hashes = Vec::new();
            for running in self.running.values() {
                hashes.push(running.replica.state_hash().await.unwrap());
            }
            if hashes.windows(2).all(|pair| pair[0].0 == pair[1].0) {
                assert!(hashes.windows(2).all(|pair| pair[0].1 == pair[1].1), "states differ: {hashes:?}");
                return;
            }
            assert!(Instant::now() < end, "the replicas have not applied the same entries: {hashes:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn propose(&self, i: usize, n: usize) -> Result<Response, ProposeError> {
        self.propose_until(i, n, deadline()).await
    }

    pub(crate) async fn propose_until(
        &self,
        i: usize,
        n: usize,
        deadline: Instant,
    ) -> Result<Response, ProposeError> {
        self.running(i).run(move |replica| async move { replica.propose(register(n), deadline).await }).await
    }

    /// The number of nodes in the ledger, from a linearizable read through replica `i`.
    pub(crate) async fn count(&self, i: usize) -> Result<usize, ReadError> {
        let deadline = deadline();
        self.running(i)
            .run(move |replica| async move { replica.read(deadline, |state| state.nodes().len()).await })
            .await
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// A command that adds a node, so that tests can count the applied commands.
pub(crate) fn register(n: usize) -> Command {
    Command::RegisterNode {
        node: NodeId::parse(&format!("node-{n}")).unwrap(),
        boot: BootId::parse(&format!("boot-{n}")).unwrap(),
        replaces: None,
        host_nqn: Nqn::parse(&format!("nqn.2014-08.org.nvmexpress:uuid:{n}")).unwrap(),
        max_volumes: 0,
    }
}
