//! The process that follows the ledger, and its protocol.

use std::fs::{self, TryLockError};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};

use appliance::pair::messages;
use proto::storage::v1;
use proto::storage::v1::pair_server_server::{PairServer, PairServerServer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::files::{NOTE, PairFiles};
use super::linux::check_kernel;
use super::server::Server;
use super::worker::{Message, Worker};
use crate::config::ServerConfig;
use crate::durable::{at, if_there};
use crate::owner::Owner;
use crate::relay::carry;

/// Runs this server's part of the pair, and the pool's service. At `stop`, it leaves the pair and unmounts the pool. If it is killed instead, the kernel
/// goes on serving, and the next process continues.
pub async fn run(owner: Arc<Owner>, stop: CancellationToken) -> io::Result<()> {
    let config = owner.config().clone();
    let server = Server::of(&config)?;
    let files = PairFiles::of(&config);
    let lock = files.open_transient("lock")?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another process runs this server's part of the pair"),
        TryLockError::Error(error) => error,
    })?;
    check_kernel()?;
    let missing = || io::Error::other(format!("{} is missing; run setup again", files.kept(NOTE).display()));
    let note = files.note()?.ok_or_else(missing)?;
    files.sync_note();
    let worker = Worker::new(server, owner.clone(), note)?;

    let socket = files.transient("socket");
    if_there(fs::remove_file(&socket))?;
    let logins = UnixListenerStream::new(UnixListener::bind(&socket).map_err(at(&socket))?);
    let (sender, receiver) = mpsc::channel();
    let mut worker = tokio::task::spawn_blocking(move || worker.run(&receiver));
    let protocol =
        tonic::transport::Server::builder().add_service(PairServerServer::new(Service(sender.clone())));
    tokio::select! {
        served = protocol.serve_with_incoming(logins) => return served.map_err(io::Error::other),
        failed = owner.run() => return failed,
        ended = &mut worker => return ended?,
        () = stop.cancelled() => drop(sender.send(Message::Leave)),
    }
    worker.await?
}

struct Service(Sender<Message>);

#[tonic::async_trait]
impl PairServer for Service {
    async fn get_version(
        &self,
        _: Request<v1::GetVersionRequest>,
    ) -> Result<Response<v1::GetVersionReply>, Status> {
        Ok(Response::new(v1::GetVersionReply { version: proto::version::own().to_owned() }))
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Result<Response<v1::PairReport>, Status> {
        let order = messages::order(request.into_inner()).map_err(Status::invalid_argument)?;
        let (reply, report) = oneshot::channel();
        let stopping = || Status::unavailable("the server is leaving the pair");
        self.0.send(Message::Follow(order, reply)).map_err(|_| stopping())?;
        Ok(Response::new(messages::of_report(report.await.map_err(|_| stopping())?)))
    }
}

/// Passes a controller's login on to the process of [`run`].
pub async fn relay(config: &ServerConfig, login: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let socket = UnixStream::connect(PairFiles::of(config).transient("socket")).await;
    let absent =
        |error| io::Error::other(format!("the unit {} does not run: {error}", config.site().service_unit()));
    carry(socket.map_err(absent)?, login).await
}
