//! The controller's part of `ctl drill leader`.

use std::time::Duration;

use csi::SocketPath;
use proto::csi::v1::ControllerUnpublishVolumeRequest;
use proto::csi::v1::controller_client::ControllerClient;
use proto::operator::v1;
use replica::{Replica, ReplicaStatus, Role};
use state_machine::Command;
use tasks::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

/// The volume and the node of a drill's calls. No Kubernetes node has an underscore in its name.
const UNUSED_ID: &str = "rds_csi_drill";

/// How long the voters may take to store a new entry, which proves that they run.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
/// What a shell reports for SIGKILL, which the first process of a container cannot send to itself.
const KILLED: i32 = 137;

/// Calls this controller through its CSI socket, as a sidecar does.
#[derive(Clone)]
pub(crate) struct CsiCaller(ControllerClient<Channel>);

impl CsiCaller {
    /// Connects at the first call.
    pub(crate) fn new(socket: &SocketPath) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.as_path().display()))?;
        Ok(Self(ControllerClient::new(endpoint.connect_lazy())))
    }

    /// Unpublishes a volume that does not exist: the leader commits that like any other unpublish.
    pub(super) async fn call(&self, deadline: Instant) -> Result<(), Status> {
        let mut request = Request::new(ControllerUnpublishVolumeRequest {
            volume_id: UNUSED_ID.to_owned(),
            node_id: UNUSED_ID.to_owned(),
            ..Default::default()
        });
        request.set_timeout(tasks::until(deadline));
        self.0.clone().controller_unpublish_volume(request).await.map(drop)
    }
}

pub(super) async fn end_leadership(
    replica: &Replica,
    by: &Role,
    request: &v1::EndLeadershipRequest,
) -> Result<(), Status> {
    let deadline = tasks::now() + CHECK_TIMEOUT;
    let entry = replica.decide(Command::Tick, deadline).await;
    let entry =
        entry.map_err(|error| Status::failed_precondition(format!("a drill needs a quorum: {error}")))?;
    while let Err(reason) = check(&replica.status(), request.term, entry.index) {
        if tasks::now() >= deadline {
            return Err(Status::failed_precondition(reason));
        }
        tasks::sleep(CHECK_INTERVAL).await;
    }
    if request.kill {
        tracing::warn!(%by, term = request.term, "drill: exiting without a transfer of leadership");
        std::process::exit(KILLED);
    }
    tracing::warn!(%by, term = request.term, "drill: transferring leadership");
    replica.hand_over(HAND_OVER_TIMEOUT).await.map_err(Status::aborted)
}

/// A drill must leave a quorum, and a repeated request must not end the next leader too.
fn check(status: &ReplicaStatus, term: u64, index: u64) -> Result<(), String> {
    if !status.leads() || status.term != term {
        return Err(format!("this replica is not the leader of term {term}; run the drill again"));
    }
    let mut voters = status.members.iter().filter(|member| member.voter);
    if voters.clone().count() < 3 {
        return Err("a drill needs at least three voters".to_owned());
    }
    match voters.find(|voter| voter.matched_index < Some(index)) {
        Some(voter) => {
            Err(format!("a drill needs all voters, and {} does not answer the leader", voter.name))
        }
        None => Ok(()),
    }
}
