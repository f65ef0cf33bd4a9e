//! The member's thread: it follows the ledger's orders, and looks at the kernel between them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use appliance::pair::{Checks, Member, Note, Order, Report};
use tasks::now;
use tokio::sync::oneshot;

use super::background::POLL;
use super::linux::cache::CACHE_REMEDY;
use super::machine::ThisMachine;
use super::server::{PoolService, Server};
use super::verify::Mailbox;
use super::watch::Watch;

/// Time between two looks at the kernel.
const INTERVAL: Duration = Duration::from_millis(100);
/// The same while an action keeps failing.
const RETRY: Duration = Duration::from_secs(1);

pub enum Message {
    Follow(Option<Order>, oneshot::Sender<Report>),
    Leave,
}

/// Where the worker gets its messages.
pub trait Messages {
    fn recv_timeout(&self, limit: Duration) -> Result<Message, RecvTimeoutError>;
}

impl Messages for Receiver<Message> {
    fn recv_timeout(&self, limit: Duration) -> Result<Message, RecvTimeoutError> {
        Self::recv_timeout(self, limit)
    }
}

pub struct Worker {
    member: Member,
    machine: ThisMachine,
}

impl Worker {
    /// `note` is the one that was last stored.
    pub fn new(server: Arc<Server>, service: Arc<dyn PoolService>, note: Note) -> io::Result<Self> {
        let member = Member::new(server.pair.id, server.pair.side, note);
        Ok(Self { member, machine: ThisMachine::new(server, service)? })
    }

    /// Returns when the server has left the pair, or no message can come any more.
    pub fn run(self, messages: &dyn Messages) -> io::Result<()> {
        let Self { mut member, mut machine } = self;
        let mut problem = None;
        let mut pause = Duration::ZERO;
        let mut had_cache = false;
        let mut watch = Watch::new(machine.server.clone());
        let mut mailbox = Mailbox::new(machine.server.clone());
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
            if let Some(new) = &report.problem
                && report.problem != problem
            {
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
                tracing::error!(
                    "the disk's cache has come on, so this server leaves the pair until it is off"
                );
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
}

/// Also times out when a job ends: nodes wait for the step after it. The member may look at the kernel at any time.
fn receive(
    messages: &dyn Messages,
    pause: Duration,
    has_job: impl Fn() -> bool,
) -> Result<Message, RecvTimeoutError> {
    if !has_job() {
        return messages.recv_timeout(pause);
    }
    let begun = now();
    loop {
        match messages.recv_timeout(POLL) {
            Err(RecvTimeoutError::Timeout) if has_job() && now() - begun < pause => {}
            received => return received,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::mpsc;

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
