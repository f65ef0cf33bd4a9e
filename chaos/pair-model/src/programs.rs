//! Starts the shipped programs of a server: the pair's service, and the operator's commands.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use appliance::pair::Report;
use storage_server::ServerConfig;
use storage_server::pair::{Message, Messages, PairConfig, Server, Worker, repair_on};
use tasks::{block_for, now};
use tokio::sync::oneshot;
use types::Side;

use crate::blocks::BAD_BLOCK_AT;
use crate::cluster::TICK;
use crate::machine::Machine;
use crate::network::Call;
use crate::server::PAIR_ID;

fn server_on(machine: &Arc<Machine>) -> Arc<Server> {
    let end = |at: usize| ([10, 0, 0, 2 + at as u8], 7789).into();
    let pair = PairConfig {
        id: PAIR_ID,
        side: Side::BOTH[machine.at],
        disk: "/dev/vdb".into(),
        file_system: String::new(),
        link: end(machine.at),
        peer: end(1 - machine.at),
        floating_address: [10, 0, 0, 4].into(),
        interface: "eth0".to_owned(),
        resync_mib_per_second: PairConfig::default_resync(),
        verify_every_days: PairConfig::default_verify(),
    };
    let config = ServerConfig { pair: Some(pair), ..ServerConfig::default() };
    Server::new(config, machine.clone(), machine.clone()).expect("the settings have a pair")
}

/// The pair's service, until it has left the pair.
pub(crate) fn serve(machine: Arc<Machine>) {
    let at = machine.at;
    let note = machine.server().note.clone();
    let calls = Calls { machine: machine.clone(), open: Cell::new(None) };
    let left = Worker::new(server_on(&machine), machine.clone(), note).and_then(|worker| worker.run(&calls));
    let mut world = machine.world();
    world.tell(format_args!("server {at} has left: {left:?}"));
    world.kill(at);
    if world.rng.one_in(2) {
        world.cut_power(at);
    }
}

/// An operator's.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Command {
    /// `maintenance begin`, and `maintenance end` at that tick.
    Maintain { until: u64 },
    /// Of the bad block.
    Repair { keep: Side },
}

pub(crate) fn run(machine: &Arc<Machine>, command: Command) {
    let server = server_on(machine);
    let result = match command {
        Command::Maintain { until } => server.begin_maintenance().and_then(|_| {
            machine.wait_while(|world| world.now < until);
            server.end_maintenance()
        }),
        Command::Repair { keep } => repair_on(&server, keep, &[BAD_BLOCK_AT]).map(drop),
    };
    machine.world().tell(format_args!("server {}: {command:?} ends with {result:?}", machine.at));
}

/// The controllers' calls, and the order to stop.
struct Calls {
    machine: Arc<Machine>,
    /// The one that the worker has got last.
    open: Cell<Option<(Call, oneshot::Receiver<Report>)>>,
}

impl Messages for Calls {
    fn recv_timeout(&self, limit: Duration) -> Result<Message, RecvTimeoutError> {
        let at = self.machine.at;
        if let Some((call, mut reply)) = self.open.take() {
            let report = reply.try_recv().expect("the worker answers before it takes the next message");
            let mut world = self.machine.world();
            world.notice_report(at, &report);
            world.answer(&call, Some(report));
        }
        let deadline = now() + limit;
        loop {
            if self.machine.server().must_leave {
                return Ok(Message::Leave);
            }
            let call = self.machine.world().take_call(at);
            if let Some(mut call) = call {
                let (sender, reply) = oneshot::channel();
                let order = call.order.take();
                self.open.set(Some((call, reply)));
                return Ok(Message::Follow(order, sender));
            }
            if now() >= deadline {
                return Err(RecvTimeoutError::Timeout);
            }
            block_for(TICK);
        }
    }
}
