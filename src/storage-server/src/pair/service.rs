//! The process that follows the ledger, and its protocol.

use std::fs::{self, TryLockError};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use appliance::pair::{Checks, Member, Order, Report, messages};
use proto::storage::v1;
use proto::storage::v1::pair_server_server::{PairServer, PairServerServer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::background::POLL;
use super::cache::CACHE_REMEDY;
use super::drbd::check_kernel;
use super::files::{NOTE, PairFiles};
use super::machine::ThisMachine;
use super::verify::Mailbox;
use super::watch::Watch;
use crate::config::ServerConfig;
use crate::durable::{at, if_there};
use crate::owner::Owner;
use crate::relay::carry;

/// Time between two looks at the kernel.
const INTERVAL: Duration = Duration::from_millis(100);
/// The same while an action keeps failing.
const RETRY: Duration = Duration::from_secs(1);

enum Message {
    Follow(Option<Order>, oneshot::Sender<Report>),
    Leave,
}

/// Runs this server's part of the pair, and the pool's service. At `stop`, it leaves the pair and unmounts the pool. If it is killed instead, the kernel
/// goes on serving, and the next process continues.
pub async fn run(owner: Arc<Owner>, stop: CancellationToken) -> io::Result<()> {
    let config = owner.config().clone();
    let pair = config.require_pair()?.clone();
    let files = PairFiles::of(&config);
    let lock = files.open_transient("lock")?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another process runs this server's part of the pair"),
        TryLockError::Error(error) => error,
    })?;
    check_kernel()?;
    let missing = || io::Error::other(format!("{} is missing; run setup again", files.kept(NOTE).display()));
    let member = Member::new(pair.id, pair.side, files.note()?.ok_or_else(missing)?);
    files.sync_note();
    let machine = ThisMachine::new(owner.clone(), pair)?;

    let socket = files.transient("socket");
    if_there(fs::remove_file(&socket))?;
    let logins = UnixListenerStream::new(UnixListener::bind(&socket).map_err(at(&socket))?);
    let (sender, receiver) = mpsc::channel();
    let mut worker = tokio::task::spawn_blocking(move || work(member, machine, &receiver));
    let server = Server::builder().add_service(PairServerServer::new(Service(sender.clone())));
    tokio::select! {
        served = server.serve_with_incoming(logins) => return served.map_err(io::Error::other),
        failed = owner.run() => return failed,
        ended = &mut worker => return ended?,
        () = stop.cancelled() => drop(sender.send(Message::Leave)),
    }
    worker.await?
}

fn work(mut member: Member, mut machine: ThisMachine, messages: &Receiver<Message>) -> io::Result<()> {
    let (mut problem, mut pause, mut had_cache) = (None, Duration::ZERO, false);
    let mut watch = Watch::new(machine.parts.clone());
    let mut mailbox = Mailbox::new(machine.parts.pair.clone(), machine.parts.files.clone());
    loop {
        let (order, reply) = match receive(messages, pause, || machine.has_running_job()) {
            // Its sender has given up while an action took long, and has sent a newer one.
            Ok(Message::Follow(_, reply)) if reply.is_closed() => continue,
            Ok(Message::Follow(order, reply)) => (order, Some(reply)),
            Ok(Message::Leave) => return member.leave(&mut machine),
            Err(RecvTimeoutError::Timeout) => (None, None),
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        };
        let report = member.follow(&mut machine, order.as_ref());
        if let Some(new) = report.problem.as_ref().filter(|_| report.problem != problem) {
            tracing::error!(problem = new, "cannot follow the ledger");
        }
        if report.facts.has_cache && !had_cache {
            tracing::warn!(remedy = CACHE_REMEDY, "the pool's disk has a volatile write cache");
        }
        had_cache = report.facts.has_cache;
        problem.clone_from(&report.problem);
        pause = if problem.is_some() { RETRY } else { INTERVAL };
        if let Err(error) = machine.check_flushes(&report.facts) {
            tracing::error!(%error, "cannot check the flushes");
        }
        if machine.has_refused_cache(&report.facts) {
            tracing::error!("the disk's cache has come on, so this server leaves the pair until it is off");
            if let Err(error) = member.restart(&mut machine) {
                tracing::error!(%error, "cannot leave the pair");
            }
        } else if let Err(error) = machine.guard_address(&report.facts) {
            tracing::error!(%error, "cannot give up the floating address");
        }
        let unreadable_at = machine.prove_readable(&report.facts, member.needs_reading(&report.facts));
        let checks = Checks { unreadable_at, ..watch.look(&report) };
        if let Some(Err(error)) = order.map(|order| mailbox.receive(&order.letter)) {
            tracing::debug!(%error, "cannot take the other server's letter");
        }
        if let Some(reply) = reply {
            let checks = Checks { letter: mailbox.letter(), ..checks };
            let _ = reply.send(Report { checks, ..report });
        }
    }
}

/// Also times out when a job ends: nodes wait for the step after it. The member may look at the kernel at any time.
fn receive(
    messages: &Receiver<Message>,
    pause: Duration,
    has_job: impl Fn() -> bool,
) -> Result<Message, RecvTimeoutError> {
    if !has_job() {
        return messages.recv_timeout(pause);
    }
    let begun = Instant::now();
    loop {
        match messages.recv_timeout(POLL) {
            Err(RecvTimeoutError::Timeout) if has_job() && begun.elapsed() < pause => {}
            received => return received,
        }
    }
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

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn the_end_of_a_job_ends_the_pause_and_a_job_delays_no_message() {
        let ((sender, messages), has_job) = (mpsc::channel(), Cell::new(true));
        assert!(receive(&messages, Duration::MAX, || has_job.take()).is_err());
        assert!(receive(&messages, Duration::ZERO, || true).is_err());
        sender.send(Message::Leave).unwrap();
        assert!(receive(&messages, Duration::MAX, || true).is_ok());
    }
}
