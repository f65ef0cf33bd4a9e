//! Commands that are delayed on their way to the leader, after the caller has given up.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use replica::ProposeError;
use state_machine::{
    AppliancePath, ByteSize, Command, HostAddress, NodeId, Response, State, VolumeId, VolumeName,
    VolumeParameters,
};
use tasks::Instant;
use tokio::sync::watch;
use tonic::codegen::http::Request;
use tower::Service;

use crate::harness::{Cluster, deadline};

/// Timeout of a delayed command.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of concurrent commands through each replica.
const CONCURRENT: usize = 20;

/// Can delay the commands that replicas forward to each other. They arrive even if the caller has given up.
#[derive(Clone, Default)]
pub(crate) struct ProposalGate {
    is_closed: Arc<watch::Sender<bool>>,
    delayed: Arc<AtomicUsize>,
}

impl ProposalGate {
    fn close(&self, is_closed: bool) {
        self.is_closed.send_replace(is_closed);
    }

    /// The number of delayed commands that have not arrived.
    fn delayed(&self) -> usize {
        self.delayed.load(Ordering::SeqCst)
    }

    pub(crate) fn wrap<S>(&self, service: S) -> GatedService<S> {
        GatedService { service, gate: self.clone() }
    }
}

/// The peer service behind the gate.
#[derive(Clone)]
pub(crate) struct GatedService<S> {
    service: S,
    gate: ProposalGate,
}

type Answering<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

impl<S, B> Service<Request<B>> for GatedService<S>
where
    S: Service<Request<B>> + Clone + Send + 'static,
    S::Future: Send,
    S::Response: Send,
    S::Error: Send,
    B: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Answering<S::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let waiting = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, waiting);
        let is_delayed = request.uri().path().ends_with("/Propose") && *self.gate.is_closed.borrow();
        if !is_delayed {
            return Box::pin(service.call(request));
        }
        let gate = self.gate.clone();
        gate.delayed.fetch_add(1, Ordering::SeqCst);
        let late = tokio::spawn(async move {
            let open = gate.is_closed.subscribe().wait_for(|is_closed| !is_closed).await.map(drop);
            let answer = service.call(request).await;
            open.unwrap();
            gate.delayed.fetch_sub(1, Ordering::SeqCst);
            answer
        });
        Box::pin(async move { late.await.unwrap() })
    }
}

fn name() -> VolumeName {
    VolumeName::parse("a-volume").unwrap()
}

fn create() -> Command {
    let path = AppliancePath::parse("/volumes").unwrap();
    let address = HostAddress::parse("10.0.0.1").unwrap();
    Command::CreateVolume {
        id: VolumeId::for_name(&name()),
        name: name(),
        required: ByteSize::at_least(1).unwrap(),
        limit_bytes: None,
        parameters: VolumeParameters::with_defaults(path, address, 4420),
        source: None,
        appliance: Default::default(),
        tenant: None,
    }
}

async fn propose(
    cluster: &Cluster,
    i: usize,
    command: Command,
    until: Instant,
) -> Result<Response, ProposeError> {
    cluster.running(i).run(move |replica| async move { replica.propose(command, until).await }).await
}

/// Delays a creation that a follower forwards until its timeout, then proposes `meanwhile` through the
/// leader. Returns whether the creation is applied when it arrives in the same term.
async fn is_created_after(meanwhile: Option<Command>) -> bool {
    let cluster = Cluster::formed().await;
    loop {
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let term = cluster.replica(leader).status().term;
        cluster.gate.close(true);
        let outcome = propose(&cluster, follower, create(), Instant::now() + TIMEOUT).await;
        let is_delayed = matches!(outcome, Err(ProposeError::Deadline(_))) && cluster.gate.delayed() > 0;
        if let Some(command) = meanwhile.clone() {
            propose(&cluster, leader, command, deadline()).await.unwrap();
        }
        cluster.gate.close(false);
        cluster.until("all commands have arrived", || cluster.gate.delayed() == 0).await;
        let volumes = cluster.replica(leader).read_local(|state: &State| state.volumes().len());
        // Repeat if a busy machine caused a change of leader.
        if is_delayed && cluster.replica(leader).status().term == term {
            return volumes > 0;
        }
        assert_eq!(volumes, 0, "{outcome:?}");
    }
}

#[tokio::test]
async fn a_delayed_command_is_rejected_after_a_newer_one_for_the_same_volume() {
    assert!(
        !is_created_after(Some(Command::DeleteVolume { volume: VolumeId::for_name(&name()), claim: None }))
            .await
    );
}

/// That is correct: the caller only knows that the outcome is unknown.
#[tokio::test]
async fn a_delayed_command_is_applied_without_a_newer_one_for_the_same_volume() {
    let other = VolumeId::for_name(&VolumeName::parse("another-volume").unwrap());
    assert!(is_created_after(None).await);
    assert!(is_created_after(Some(Command::DeleteVolume { volume: other, claim: None })).await);
}

#[tokio::test]
async fn concurrent_commands_for_one_volume_succeed() {
    let cluster = Cluster::formed().await;
    let unpublish = |n: usize| {
        Command::unpublish(
            VolumeId::for_name(&name()),
            Some(NodeId::parse(&format!("node-{n}")).unwrap()),
            true,
        )
    };
    let propose_all = |i| {
        cluster.running(i).run(move |replica| async move {
            let propose = |n| {
                let replica = replica.clone();
                tokio::spawn(async move { replica.propose(unpublish(n), deadline()).await })
            };
            for proposal in (0..CONCURRENT).map(propose).collect::<Vec<_>>() {
                assert_eq!(proposal.await.unwrap().unwrap(), Response::Done);
            }
        })
    };
    tokio::join!(propose_all(0), propose_all(1), propose_all(2));
}
