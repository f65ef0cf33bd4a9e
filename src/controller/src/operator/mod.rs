//! The service behind `rds-csi ctl`. Every replica serves it, and the server accepts only operators.

mod detach;
mod drill;
mod finalize;
mod holds;
pub(crate) mod messages;
mod recover;
pub(crate) mod snapshots;
pub(crate) mod view;

use std::time::Duration;

use backend::pair::messages::OperatorAction;
use observer::Webhook;
use proto::operator::v1;
use proto::operator::v1::operator_server::Operator;
use replica::{
    Finalization, MemberStatus, MembershipError, PeerAddress, Replica, ReplicaRole, ReplicaStatus, Role,
};
use state_machine::{ApplianceName, IdError, LedgerTime, NodeId, State, VolumeId};
use tasks::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::config::RecoveryMode;
use crate::csi_service::ControllerService;
use crate::csi_service::status;
use crate::health;
use crate::nodes::dead_nodes::DeadNodes;
use crate::operator::messages::{add_exports, add_report, all_migrations, findings, history, volume_message};
use crate::operator::view::{View, add_written};
use crate::pair;
use crate::pools::orphans::Orphans;
use crate::restore::{BackupStream, Restorer};
pub(crate) use drill::CsiCaller;

/// The timeout of a request whose caller sets none, and the longest one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a restore or an import, which writes a log entry for each volume and keeps the ledger suspended until its end.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(3_600);
const USAGE_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Clone)]
pub(crate) struct OperatorService {
    pub(crate) replica: Replica,
    pub(crate) orphans: Orphans,
    /// `None`: the hotplug webhook is off.
    pub(crate) webhook: Option<Webhook>,
    pub(crate) restorer: Restorer,
    /// `None`: the recovery of dead nodes is off.
    pub(crate) dead_nodes: Option<DeadNodes>,
    pub(crate) csi: CsiCaller,
    pub(crate) volumes: ControllerService,
    pub(crate) view: View,
    pub(crate) started_with_order: Option<String>,
    pub(crate) finalization: Finalization,
}

impl OperatorService {
    async fn read<T, R>(&self, request: &Request<R>, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        let answer = self.replica.read(deadline(request), read).await;
        answer.map_err(|error| status::no_quorum(&error.to_string()))
    }

    /// After this error, `ctl` asks the next replica.
    fn require_sessions(&self) -> Result<(), Status> {
        self.view
            .has_sessions()
            .then_some(())
            .ok_or_else(|| Status::unavailable("this replica is not the leader"))
    }

    /// Adds what Kubernetes and the appliance know of the volumes.
    async fn complete(
        &self,
        ledger: &State,
        volumes: &mut [v1::Volume],
        only: Option<&VolumeId>,
        with_space: bool,
    ) {
        let wants_space = with_space && !volumes.is_empty();
        let written =
            async { if wants_space { self.view.written(ledger, only).await } else { Default::default() } };
        let are_attached = volumes.iter().any(|volume| !volume.attachments.is_empty());
        let exports =
            async { if are_attached { self.view.exports(ledger, only).await } else { Default::default() } };
        let (written, exports) = tokio::join!(written, exports);
        add_exports(volumes, ledger, &exports);
        add_written(volumes, &written);
        self.view.add_outages(volumes, ledger);
        self.view.add_names(volumes);
    }

    /// Adds what the nodes last reported to the leader.
    async fn add_usage(&self, id: &VolumeId, attachments: &mut [v1::Attachment]) {
        let nodes: Vec<NodeId> =
            attachments.iter().filter_map(|one| NodeId::parse(&one.node_id).ok()).collect();
        let reports =
            self.restorer.leader.connection_states(id, &nodes, false, tasks::now() + USAGE_TIMEOUT).await;
        self.view.add_limit_problems(id, attachments).await;
        for attachment in attachments {
            let report = reports.iter().flatten().find(|(node, _)| node.as_str() == attachment.node_id);
            if let Some((_, connection)) = report {
                add_report(attachment, connection);
            }
        }
    }

    /// The ledger's time, and whether it comes from the leader. Only the leader's clock advances without new
    /// entries.
    fn time(&self, applied: LedgerTime) -> (u64, bool) {
        let leader_time = self.replica.ledger_time();
        (leader_time.unwrap_or(applied).max(applied).0, leader_time.is_some())
    }
}

#[tonic::async_trait]
impl Operator for OperatorService {
    type BackupStream = BackupStream;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> Result<Response<BackupStream>, Status> {
        let state = self.read(&request, State::clone).await?;
        self.restorer.backup(state).map(Response::new)
    }

    type FetchBackupStream = BackupStream;

    async fn fetch_backup(
        &self,
        request: Request<v1::FetchBackupRequest>,
    ) -> Result<Response<BackupStream>, Status> {
        let pool = field("appliance", ApplianceName::parse(&request.get_ref().appliance))?;
        self.restorer.fetch_backup(&pool).await.map(Response::new)
    }

    async fn survey_pools(
        &self,
        request: Request<v1::SurveyPoolsRequest>,
    ) -> Result<Response<v1::SurveyPoolsReply>, Status> {
        Ok(Response::new(self.volumes.survey(request.get_ref().with_content, deadline(&request)).await))
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeReply>, Status> {
        self.finalize(&operator_name(&request)?, deadline(&request)).await.map(Response::new)
    }

    async fn restore(
        &self,
        request: Request<Streaming<v1::RestorePart>>,
    ) -> Result<Response<v1::RestoreReply>, Status> {
        let who = replica::caller(&request)?;
        let deadline = crate::deadline::of(request.metadata(), IMPORT_TIMEOUT);
        let _upload = self.restorer.begin_upload(deadline).await?;
        let reply = self.restorer.restore(request.into_inner(), deadline).await?;
        if reply.applied {
            let volumes = reply.volumes.len() as u64 + reply.unlisted_volumes;
            tracing::warn!(by = %who, backup = reply.sha256, volumes, "restored a backup");
        }
        Ok(Response::new(reply))
    }

    async fn take_in(
        &self,
        request: Request<Streaming<v1::TakeInPart>>,
    ) -> Result<Response<v1::TakeInReply>, Status> {
        let who = replica::caller(&request)?;
        let deadline = crate::deadline::of(request.metadata(), IMPORT_TIMEOUT);
        let _upload = self.restorer.begin_upload(deadline).await?;
        let reply = self.restorer.import(request.into_inner(), &who.to_string(), deadline).await?;
        if reply.applied {
            tracing::warn!(by = %who, rows = reply.rows.len(), "imported volumes from the pool");
        }
        Ok(Response::new(reply))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let replica = self.replica.status();
        let (applied_index, state_hash) = if request.get_ref().without_hash {
            (replica.applied_index, String::new())
        } else {
            let hashed = self.replica.state_hash().await;
            let (index, hash) = hashed.map_err(|error| status::no_quorum(&error.to_string()))?;
            (Some(index), hash.iter().map(|byte| format!("{byte:02x}")).collect())
        };
        let reply = self.replica.read_local(|state| v1::StatusReply {
            cluster_version: state.cluster_version(),
            version: proto::version::own().to_owned(),
            node_versions: self.view.node_versions(state),
            pool_id: state.appliance(&ApplianceName::default()).pool.map(String::from),
            findings: findings(&self.view.appliances, &replica, state),
            recovery_order: self.view.hold.order().unwrap_or_default(),
            started_with_order: self.started_with_order.clone().unwrap_or_default(),
            finalizes_in_ms: self.finalizes_in(state).map(|left| left.as_millis() as u64),
            ledger_time_ms: state.clock().0,
            volumes: state.volumes().len() as u64,
            attachments: state.volumes().attachment_count() as u64,
            active_migrations: state.volumes().unsettled().filter(|volume| volume.migration.is_some()).count()
                as u64,
            ..Default::default()
        });
        Ok(Response::new(v1::StatusReply {
            cluster_id: replica.cluster_id.map(|id| id.to_string()).unwrap_or_default(),
            leader_id: replica.present_leader(),
            trouble: not_ready_reason(&replica).unwrap_or_default(),
            term: replica.term,
            last_log_index: replica.last_log_index,
            committed_index: replica.committed_index,
            applied_index,
            replicas: members(&replica),
            responder_id: replica.id,
            state_hash,
            ..reply
        }))
    }

    async fn list_volumes(
        &self,
        request: Request<v1::ListVolumesRequest>,
    ) -> Result<Response<v1::ListVolumesReply>, Status> {
        let v1::ListVolumesRequest { after, limit, known_node_id, with_space } = request.get_ref();
        let after = field("after", after.as_deref().map(VolumeId::parse).transpose())?;
        let limit = if *limit == 0 { usize::MAX } else { *limit as usize };
        // A copy, so that writes do not wait for a long list.
        let state = self.read(&request, State::clone).await?;
        if let Some(node) = known_node_id {
            detach::check_node(&state, &field("node_id", NodeId::parse(node))?)?;
        }
        let page = state.volumes().after(after).take(limit);
        let mut volumes: Vec<v1::Volume> = page.map(|volume| volume_message(&state, volume)).collect();
        let next = volumes.get(limit - 1).map(|last| last.id.clone());
        self.complete(&state, &mut volumes, None, *with_space).await;
        Ok(Response::new(v1::ListVolumesReply { volumes, next }))
    }

    async fn probe(&self, request: Request<v1::ProbeRequest>) -> Result<Response<v1::ProbeReply>, Status> {
        self.csi.call(deadline(&request)).await?;
        Ok(Response::new(v1::ProbeReply { term: self.replica.term() }))
    }

    async fn end_leadership(
        &self,
        request: Request<v1::EndLeadershipRequest>,
    ) -> Result<Response<v1::EndLeadershipReply>, Status> {
        drill::end_leadership(&self.replica, &replica::caller(&request)?, request.get_ref()).await?;
        Ok(Response::new(v1::EndLeadershipReply {}))
    }

    async fn get_volume(
        &self,
        request: Request<v1::GetVolumeRequest>,
    ) -> Result<Response<v1::Volume>, Status> {
        let id = field("id", VolumeId::parse(&request.get_ref().id))?;
        let with_history = request.get_ref().with_history;
        let find = |state: &State| {
            let volume = state.volume(&id)?;
            let history = if with_history { history(volume) } else { Vec::new() };
            Some((v1::Volume { history, ..volume_message(state, volume) }, state.clock()))
        };
        let found = self.read(&request, find).await?;
        let (mut volume, clock) =
            found.ok_or_else(|| Status::not_found(format!("volume {id} does not exist")))?;
        let (ledger_time_ms, by_leader) = self.time(clock);
        let with_usage = request.get_ref().with_usage;
        self.complete(
            &self.replica.read_local(State::clone),
            std::slice::from_mut(&mut volume),
            Some(&id),
            with_usage,
        )
        .await;
        if with_usage {
            self.add_usage(&id, &mut volume.attachments).await;
        }
        Ok(Response::new(v1::Volume { ledger_time_ms, by_leader, ..volume }))
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Result<Response<v1::ListSnapshotsReply>, Status> {
        let ledger = self.read(&request, State::clone).await?;
        let all = Vec::from_iter(ledger.snapshots().values().cloned());
        let mut reply = snapshots::list(&all, &self.view.snapshots().await);
        self.view.add_snapshot_names(&mut reply.snapshots, &ledger);
        self.view.add_names(&mut reply.snapshots);
        Ok(Response::new(reply))
    }

    async fn list_nodes(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        self.require_sessions()?;
        let state = self.read(&request, State::clone).await?;
        let exports = self.view.exports(&state, None).await;
        Ok(Response::new(v1::ListNodesReply { nodes: self.view.nodes(&state, &exports) }))
    }

    async fn list_appliances(
        &self,
        request: Request<v1::ListAppliancesRequest>,
    ) -> Result<Response<v1::ListAppliancesReply>, Status> {
        let appliances = if request.get_ref().only_pairs {
            self.view.pairs()
        } else {
            self.view.appliances(&self.replica.read_local(State::clone)).await
        };
        Ok(Response::new(v1::ListAppliancesReply { appliances, by_leader: self.view.has_sessions() }))
    }

    async fn get_health(&self, _: Request<v1::GetHealthRequest>) -> Result<Response<v1::Health>, Status> {
        let appliances = self.view.appliances(&self.replica.read_local(State::clone)).await;
        let recovery = match self.view.recovery {
            None => "off",
            Some(RecoveryMode::Report) => "report",
            Some(RecoveryMode::Manual) => "manual",
            Some(RecoveryMode::Automatic) => "automatic",
        };
        Ok(Response::new(v1::Health {
            problems: health::problems(&self.view, &appliances),
            by_leader: self.view.has_sessions(),
            appliances,
            recovery: recovery.to_owned(),
        }))
    }

    async fn change_pair(
        &self,
        request: Request<v1::ChangePairRequest>,
    ) -> Result<Response<v1::ChangePairReply>, Status> {
        let (by, asked) = (operator_name(&request)?, request.get_ref());
        let name = field("appliance", ApplianceName::parse(&asked.appliance))?;
        let action = OperatorAction::parse(&asked.action);
        if action == Some(OperatorAction::Forget) {
            pair::forget(&self.replica, &self.view.appliances, name).await?;
            return Ok(Response::new(v1::ChangePairReply::default()));
        }
        if let Some(servers) = self.view.appliances.get(&name).and_then(|it| it.pair.as_ref()) {
            servers.await_late_answers(action).await;
        }
        let epoch = pair::change(&self.replica, &self.view.appliances, &name, asked).await?;
        tracing::warn!(by, appliance = %name, action = asked.action, server = asked.server, "an operator has begun a change of the pair");
        Ok(Response::new(v1::ChangePairReply { epoch }))
    }

    async fn list_io(&self, _: Request<v1::ListIoRequest>) -> Result<Response<v1::ListIoReply>, Status> {
        self.require_sessions()?;
        Ok(Response::new(self.view.io(&self.replica.read_local(State::clone)).await))
    }

    async fn detach_volume(
        &self,
        request: Request<v1::DetachVolumeRequest>,
    ) -> Result<Response<v1::DetachVolumeReply>, Status> {
        let name = operator_name(&request)?;
        let was_attached = self.detach(&name, request.get_ref(), deadline(&request)).await?;
        Ok(Response::new(v1::DetachVolumeReply { was_attached }))
    }

    async fn recover_node(
        &self,
        request: Request<v1::RecoverNodeRequest>,
    ) -> Result<Response<v1::RecoverNodeReply>, Status> {
        self.recover(operator_name(&request)?, request.get_ref()).await.map(Response::new)
    }

    async fn list_migrations(
        &self,
        request: Request<v1::ListMigrationsRequest>,
    ) -> Result<Response<v1::ListMigrationsReply>, Status> {
        let all = |state: &State| (all_migrations(state), state.clock());
        let (mut migrations, clock) = self.read(&request, all).await?;
        self.view.add_names(&mut migrations);
        let (ledger_time_ms, by_leader) = self.time(clock);
        Ok(Response::new(v1::ListMigrationsReply { migrations, ledger_time_ms, by_leader }))
    }

    async fn list_orphans(
        &self,
        request: Request<v1::ListOrphansRequest>,
    ) -> Result<Response<v1::ListOrphansReply>, Status> {
        // A replica that does not lead returns UNAVAILABLE, and `ctl` tries another one.
        let reply = self.orphans.look(deadline(&request)).await.map_err(Status::unavailable)?;
        Ok(Response::new(reply))
    }

    async fn list_trash(
        &self,
        request: Request<v1::ListTrashRequest>,
    ) -> Result<Response<v1::ListTrashReply>, Status> {
        let only = Some(request.get_ref().only_id.as_str()).filter(|id| !id.is_empty());
        let only = field("only_id", only.map(VolumeId::parse).transpose())?;
        Ok(Response::new(self.volumes.find_in_trash(only.as_ref(), deadline(&request)).await))
    }

    async fn undelete_snapshot(
        &self,
        request: Request<v1::UndeleteRequest>,
    ) -> Result<Response<v1::UndeleteSnapshotReply>, Status> {
        let by = operator_name(&request)?;
        self.volumes.undelete_snapshot(request.get_ref(), &by, deadline(&request)).await.map(Response::new)
    }

    async fn rollback(
        &self,
        request: Request<v1::RollbackRequest>,
    ) -> Result<Response<v1::RollbackReply>, Status> {
        let by = operator_name(&request)?;
        self.volumes.rollback(request.get_ref(), &by, deadline(&request)).await.map(Response::new)
    }

    async fn undelete(
        &self,
        request: Request<v1::UndeleteRequest>,
    ) -> Result<Response<v1::UndeleteReply>, Status> {
        self.volumes
            .undelete(request.get_ref(), &operator_name(&request)?, deadline(&request))
            .await
            .map(Response::new)
    }

    async fn purge(&self, request: Request<v1::PurgeRequest>) -> Result<Response<v1::PurgeReply>, Status> {
        self.volumes.purge(request.get_ref(), &operator_name(&request)?, deadline(&request)).await?;
        Ok(Response::new(v1::PurgeReply {}))
    }

    async fn list_hotplug_holds(
        &self,
        _: Request<v1::ListHotplugHoldsRequest>,
    ) -> Result<Response<v1::ListHotplugHoldsReply>, Status> {
        holds::list(self.webhook.as_ref()).map(Response::new)
    }

    async fn list_replicas(
        &self,
        _: Request<v1::ListReplicasRequest>,
    ) -> Result<Response<v1::ListReplicasReply>, Status> {
        Ok(Response::new(v1::ListReplicasReply { replicas: members(&self.replica.status()) }))
    }

    async fn add_replica(
        &self,
        request: Request<v1::AddReplicaRequest>,
    ) -> Result<Response<v1::AddReplicaReply>, Status> {
        let who = replica::caller(&request)?;
        let (deadline, wanted) = (deadline(&request), request.into_inner());
        let replica_id = self
            .replica
            .add_replica(PeerAddress { name: wanted.name.clone(), address: wanted.address }, deadline)
            .await
            .map_err(of_membership)?;
        tracing::info!(by = %who, replica = replica_id, name = wanted.name, "replica added");
        Ok(Response::new(v1::AddReplicaReply { replica_id }))
    }

    async fn remove_replica(
        &self,
        request: Request<v1::RemoveReplicaRequest>,
    ) -> Result<Response<v1::RemoveReplicaReply>, Status> {
        let who = replica::caller(&request)?;
        let (deadline, replica_id) = (deadline(&request), request.into_inner().replica_id);
        self.replica.remove_replica(replica_id, deadline).await.map_err(of_membership)?;
        tracing::info!(by = %who, replica = replica_id, "replica removed");
        Ok(Response::new(v1::RemoveReplicaReply {}))
    }

    async fn replace_replica(
        &self,
        request: Request<v1::ReplaceReplicaRequest>,
    ) -> Result<Response<v1::ReplaceReplicaReply>, Status> {
        let who = replica::caller(&request)?;
        let (deadline, dead) = (deadline(&request), request.into_inner().dead_replica_id);
        self.replica.replace_replica(dead, deadline).await.map_err(of_membership)?;
        tracing::info!(by = %who, replica = dead, "replica replaced");
        Ok(Response::new(v1::ReplaceReplicaReply {}))
    }
}

fn operator_name<T>(request: &Request<T>) -> Result<String, Status> {
    let Role::Operator(name) = replica::caller(request)? else {
        return Err(Status::permission_denied("only an operator may confirm that a node is off"));
    };
    Ok(name)
}

fn deadline<T>(request: &Request<T>) -> Instant {
    crate::deadline::of(request.metadata(), ANSWER_TIMEOUT)
}

pub(crate) fn field<T>(name: &str, parsed: Result<T, IdError>) -> Result<T, Status> {
    parsed.map_err(|error| Status::invalid_argument(format!("{name} {error}")))
}

fn of_membership(error: MembershipError) -> Status {
    match error {
        MembershipError::Refused(_) => Status::failed_precondition(error.to_string()),
        MembershipError::Deadline(_) | MembershipError::Fatal => Status::unavailable(error.to_string()),
    }
}

/// Why the replica cannot serve requests, and what to do; `None` if it can.
pub(crate) fn not_ready_reason(status: &ReplicaStatus) -> Option<String> {
    let unknown = || (!status.quorum_ok).then(|| "there is no leader with a quorum".to_owned());
    status.trouble.clone().or_else(unknown)
}

pub(crate) fn members(status: &ReplicaStatus) -> Vec<v1::ReplicaStatus> {
    let leader = status.present_leader();
    let last = status.last_log_index.filter(|_| status.leads());
    let role = |member: &MemberStatus| match member {
        _ if leader == Some(member.id) => "leader",
        MemberStatus { answering: Some(false), .. } => "unreachable",
        _ if leader.is_none() && member.id != status.id => "unknown",
        _ if member.id == status.id && status.role == ReplicaRole::Leader => "leader without quorum",
        MemberStatus { voter: false, .. } => "learner",
        MemberStatus { .. } => "follower",
    };
    let one = |member: &MemberStatus| v1::ReplicaStatus {
        id: member.id,
        name: member.name.clone(),
        address: member.address.clone(),
        role: role(member).to_owned(),
        voter: member.voter,
        matched_index: member.matched_index,
        lag: last.zip(member.matched_index).map(|(last, matched)| last.saturating_sub(matched)),
    };
    status.members.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of replica 1 of three, which has this role, while Raft reports `leader`.
    fn status(role: ReplicaRole, leader: u64, quorum_ok: bool) -> ReplicaStatus {
        let answering = |id| (role == ReplicaRole::Leader).then_some(id == 1 || quorum_ok);
        let member = |id: u64| MemberStatus {
            id,
            name: format!("controller-{id}"),
            address: format!("10.0.0.{id}:9810"),
            voter: true,
            matched_index: None,
            answering: answering(id),
        };
        ReplicaStatus {
            members_committed: true,
            id: 1,
            name: "controller-1".to_owned(),
            cluster_id: None,
            role,
            term: 7,
            leader: Some(leader),
            last_log_index: Some(9),
            committed_index: None,
            applied_index: None,
            snapshot_index: None,
            quorum_ok,
            trouble: None,
            members: [1, 2, 3].map(member).to_vec(),
        }
    }

    #[test]
    fn only_a_leader_with_a_quorum_is_reported() {
        use ReplicaRole::{Follower, Leader};
        for (role, leader, quorum_ok, roles) in [
            (Follower, 2, true, ["follower", "leader", "follower"]),
            (Follower, 2, false, ["follower", "unknown", "unknown"]),
            (Leader, 1, true, ["leader", "follower", "follower"]),
            (Leader, 1, false, ["leader without quorum", "unreachable", "unreachable"]),
        ] {
            let status = status(role, leader, quorum_ok);
            let found: Vec<String> = members(&status).into_iter().map(|member| member.role).collect();
            assert_eq!(found, roles, "{role:?}, quorum: {quorum_ok}");
            assert_eq!(status.present_leader(), quorum_ok.then_some(leader));
            assert_eq!(not_ready_reason(&status).is_some(), !quorum_ok);
        }
    }
}
