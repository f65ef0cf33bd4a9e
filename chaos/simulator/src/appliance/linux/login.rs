//! A leader's login on a server: it carries the shipped client's requests to the shipped service. However late a request is, it
//! ends with the process to which it was sent.

use std::sync::Arc;
use std::time::Duration;

use backend::{Backend, LinuxServer};
use proto::storage::v1::change_request::Change;
use proto::storage::v1::{ChangeReply, ChangeRequest};
use storage_server::Pool;
use tokio::sync::oneshot;
use tonic::Status;
use tonic::codegen::Service;

use super::process::OnDrop;
use crate::appliance::LATE_EXECUTION_MS;
use crate::nemesis::faults::CrashPoint;
use crate::network::Endpoint;
use crate::network::grpc::{Answer, Call, buffer, decode};
use crate::recorder::situations::Situation;
use crate::runtime::{ProcessId, has_ended, now_micros, random, sleep, sleep_ms};
use crate::world::{World, in_process, spawn_world};

/// The defaults of production. After the first, the client's pings also find a broken connection.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A cut needs a few syncs.
const CUT_LIMIT_US: u64 = 1_000_000;

#[derive(Clone)]
struct Request {
    world: Arc<World>,
    from: Endpoint,
    on: usize,
    process: ProcessId,
    pool: Arc<Pool>,
    call: Call,
}

impl World {
    /// A backend in which no term has begun.
    pub(crate) fn log_in(self: &Arc<Self>, from: Endpoint, on: usize) -> Backend {
        let pair = self.appliances[on].pair.is_some().then(|| self.pair_logins(from, on));
        Backend { pair, ..self.client_of_server(from, on).into() }
    }

    pub(in crate::appliance) fn client_of_server(self: &Arc<Self>, from: Endpoint, on: usize) -> LinuxServer {
        let (world, logins) = (self.clone(), self.server(on).logins.clone());
        let channel = proto::Channel::new(move |request| {
            let world = world.clone();
            Box::pin(async move { world.ask_server(from, on, Call::of(request).await?).await })
        });
        LinuxServer::over(channel, logins, READ_TIMEOUT, CHANGE_TIMEOUT)
    }

    fn is_address_up(&self, on: usize) -> bool {
        let server = self.server(on);
        server.is_on && !server.is_closed
    }

    async fn ask_server(self: Arc<Self>, from: Endpoint, on: usize, call: Call) -> Result<Answer, Status> {
        let is_change = call.method().starts_with("Change");
        if is_change {
            self.crash_at(from, CrashPoint::BeforeStep).await;
        }
        let service = {
            let server = self.server(on);
            server.process.zip(server.service.clone())
        };
        let Some((process, pool)) = service else {
            self.notice_loss(from, on, true).await;
            return Err(Status::unavailable("the storage server did not start"));
        };
        let (request, faults) =
            (Request { world: self.clone(), from, on, process, pool, call }, self.appliances[on].faults());
        let delay_ms =
            |per_mille| random(|rng| rng.per_mille(per_mille).then(|| rng.below(LATE_EXECUTION_MS)));
        if let Some(ms) = delay_ms(faults.twice_per_mille) {
            let request = request.clone();
            spawn_world(async move { drop(request.deliver_after(ms).await) });
        }
        let (sender, answer) = oneshot::channel();
        spawn_world(request.exchange(delay_ms(faults.late_per_mille), sender));
        let answer = answer.await.map_err(|_| Status::unavailable("the connection has ended"));
        if is_change {
            self.crash_at(from, CrashPoint::AfterStep).await;
        }
        answer
    }

    /// The end of a process closes its connections. Other losses take the client's pings.
    async fn notice_loss(&self, from: Endpoint, on: usize, has_ended: bool) {
        if !(has_ended && self.is_address_up(on) && self.transmit(Endpoint::Appliance(on), from).await) {
            sleep(READ_TIMEOUT).await;
        }
    }
}

impl Request {
    async fn exchange(self, late_ms: Option<u64>, mut caller: oneshot::Sender<Answer>) {
        let Self { world, from, on, process, .. } = self.clone();
        let answer = tokio::select! {
            biased;
            answer = self.deliver_after(late_ms.unwrap_or(0)) => answer,
            () = caller.closed(), if late_ms.is_none() => return,
        };
        let lost_per_mille = world.appliances[on].faults().answer_lost_per_mille;
        let answer =
            answer.filter(|_| world.is_address_up(on) && !random(|rng| rng.per_mille(lost_per_mille)));
        if let Some(answer) = answer
            && world.transmit(Endpoint::Appliance(on), from).await
        {
            drop(caller.send(answer));
        } else {
            world.notice_loss(from, on, has_ended(process)).await;
        }
    }

    async fn deliver_after(self, ms: u64) -> Option<Answer> {
        sleep_ms(ms).await;
        let has_arrived = self.world.transmit(self.from, Endpoint::Appliance(self.on)).await;
        if has_arrived && self.world.is_address_up(self.on) {
            in_process(self.process, self.serve()).await?
        } else {
            None
        }
    }

    /// I21: a cut does not wait for the deletion of another volume.
    async fn serve(self) -> Option<Answer> {
        let Self { world, from, on, pool, call, .. } = self;
        let (method, begun) = (call.method(), now_micros());
        let change = (method == "Change").then(|| decode::<ChangeRequest>(&call.message)?.change).flatten();
        let is_harmless = ["Get", "List"].iter().any(|read| method.starts_with(read))
            || matches!(change, Some(Change::Cut(_) | Change::Attach(_) | Change::Remove(_)));
        let _delaying = (!is_harmless).then(|| {
            world.server(on).delays += 1;
            OnDrop(|| {
                let mut server = world.server(on);
                (server.delays, server.delayed_at) = (server.delays - 1, now_micros());
            })
        });
        let Ok(answer) = storage_server::service(pool).call(call.request()).await;
        if method == "PrepareCopy" {
            return Some(answer.map(|body| world.carry(Endpoint::Appliance(on), from, body)));
        }
        let (message, answer) = buffer(answer).await.ok()?;
        if change.is_some() && decode::<ChangeReply>(&message).is_some_and(|reply| reply.refused_by.is_some())
        {
            world.count(Situation::StaleChangeRefused);
        }
        if let Some(Change::Cut(cut)) = change {
            let (server, took) = (world.server(on), now_micros() - begun);
            let excused_until = server.delayed_at.max(server.unguarded_at) + CUT_LIMIT_US;
            if took > CUT_LIMIT_US && server.delays == 0 && excused_until < begun {
                drop(server);
                world.records().add_violation(
                    "I21",
                    format!("the cut of {} has taken {} ms", cut.volume_id, took / 1_000),
                );
            }
        }
        Some(answer)
    }
}
