//! Create, delete and expand: the operation is recorded in the ledger, and the request waits until the
//! executor has run it.

use std::time::Duration;

use backend::BackendError;
use csi::parse;
use proto::csi::v1;
use replica::Decided;
use state_machine::{
    ApplianceName, ByteSize, Command, NodeId, OperationStatus, Problem, ProblemKind, REPLACEMENT_VERSION,
    Refusal, Response, State, Subject, Tenant, Volume, VolumeId, VolumeParameters, VolumePhase,
};
use tasks::{Instant, TimedOut};
use tonic::Status;

use super::ledger_limit::{MAX_VOLUMES, check_room};
use super::placement::Class;
use super::snapshots::CANNOT_COPY;
use super::wait::accepted;
use super::{ControllerService, tenant};
use crate::csi_service::status;
use crate::nodes::sessions::{ConnectionState, Usage};
use crate::pools::Appliance;
use crate::pools::appliance;

/// How long a deletion waits until every node that may have the volume connected has reported.
const REPORTS_TIMEOUT_MS: u64 = 10_000;
const REPORTS_POLL_MS: u64 = 100;

struct Objection {
    status: Status,
    /// It is worth waiting for the next reports.
    may_pass: bool,
}

/// After a change of leader, the nodes need some time to connect to the new one. And a node is still busy with a volume for a
/// moment after its report has completed an unpublish.
fn objection_to_deletion(id: &VolumeId, reports: Vec<(NodeId, ConnectionState)>) -> Option<Objection> {
    let (mut connected, mut unknown, mut may_pass) = (Vec::new(), None, true);
    for (node, connection) in reports {
        match connection {
            ConnectionState::Connected(usage) => {
                may_pass &= usage == Usage::Busy;
                connected.push(node);
            }
            ConnectionState::Absent => {}
            ConnectionState::Unknown { why } => unknown = Some((node, why)),
        }
    }
    let status = if connected.is_empty() {
        let (node, why) = unknown?;
        Status::unavailable(format!("volume {id} is not deleted: node {node} may be connected to it; {why}"))
    } else {
        status::of_connected(id, &connected)
    };
    Some(Objection { status, may_pass })
}

impl ControllerService {
    pub(super) async fn do_create_volume(
        &self,
        mut request: v1::CreateVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::CreateVolumeResponse, Status> {
        if request.volume_content_source.is_some() && !self.can_copy() {
            return Err(Status::invalid_argument(format!(
                "volume_content_source: is not supported: {CANNOT_COPY}"
            )));
        }
        let class = self.class_of(&mut request, deadline).await?;
        let wanted = class.parse(&request, class.first)?;
        let (id, requirement) = (wanted.volume.clone(), request.accessibility_requirements.as_ref());
        let mut pools = self.candidates(&class, &wanted, requirement, deadline).await?;
        let tenant = tenant::requested_by(&request.parameters, wanted.size.required);
        pools.is_urgent = tenant.as_ref().is_some_and(|tenant| tenant.is_urgent);
        let tenant =
            tenant.filter(|_| self.replica.read_local(State::cluster_version) >= REPLACEMENT_VERSION);
        loop {
            let (appliance, choice) = self.choose(&pools, &wanted, requirement, deadline).await?;
            let wanted = class.parse(&request, appliance)?;
            let ended = self.create_on(appliance, &class, &wanted, tenant.as_deref(), deadline).await?;
            drop(choice);
            let Err(refusal) = status::of_operation(&id, &ended) else { break };
            // Only these prove that the pool has nothing of the volume.
            let OperationStatus::Abandoned(Problem {
                kind: kind @ (ProblemKind::Full | ProblemKind::Rejected),
                ..
            }) = ended
            else {
                return Err(refusal);
            };
            if pools.is_decided && class.all.len() > 1 {
                return Err(Status::aborted(format!(
                    "{}; the next attempt chooses a pool again",
                    refusal.message()
                )));
            }
            if !self.has_alternative(&mut pools, appliance, &wanted, deadline).await {
                if kind == ProblemKind::Rejected {
                    self.refuse_without_pool(appliance, &wanted, deadline).await?;
                }
                return Err(pools.explain(Some(appliance), &refusal));
            }
            tracing::warn!(volume = %id, refusal = refusal.message(), "a pool has refused a volume; trying another");
        }
        let volume = self.read_volume(&id, deadline).await?;
        let term = self.replica.term();
        let (generation, bytes) = (volume.generation.0, volume.size.bytes());
        tracing::info!(volume = %id, generation, bytes, term, appliance = %volume.appliance, "volume created");
        Ok(v1::CreateVolumeResponse { volume: Some(self.volume_message(&volume, wanted.source.as_ref())?) })
    }

    /// Waits until the creation has ended, or failed an attempt.
    async fn create_on(
        &self,
        appliance: &Appliance,
        class: &Class<'_>,
        wanted: &parse::CreateVolume,
        tenant: Option<&Tenant>,
        deadline: Instant,
    ) -> Result<OperationStatus, Status> {
        let id = &wanted.volume;
        self.replica.read_local(|state| check_room(state, &Subject::Volume(id.clone()), MAX_VOLUMES))?;
        self.refuse_lost_source(wanted, deadline).await?;
        self.check_file_system_of_source(appliance, wanted, deadline).await?;
        let (Decided { response, index, .. }, used) =
            self.propose_creation(class, &appliance.name, wanted, tenant, deadline).await?;
        let Response::Pending { generation } = response else { return Ok(OperationStatus::Succeeded) };
        let ended = self.wait_for_operation(id, generation, index, deadline).await?;
        // The request that chose that pool goes on to another one, so this refusal must not pass for a final one.
        if used != appliance.name && matches!(ended, OperationStatus::Abandoned(_)) {
            return Ok(OperationStatus::Overtaken);
        }
        let is_unstarted = |state: &State| state.volume(id).is_some_and(Volume::is_unstarted);
        if matches!(ended, OperationStatus::Abandoned(_)) || self.replica.read_local(is_unstarted) {
            appliance.monitor.doubt();
        }
        Ok(ended)
    }

    /// Proposes the creation. Parameters that the StorageClass does not set come from the settings, or from
    /// the existing volume: a default or a minimum size that has changed since must not make a repeated request fail.
    /// Also returns the appliance, which an earlier request may have chosen.
    async fn propose_creation(
        &self,
        class: &Class<'_>,
        chosen: &ApplianceName,
        wanted: &parse::CreateVolume,
        tenant: Option<&Tenant>,
        deadline: Instant,
    ) -> Result<(Decided, ApplianceName), Status> {
        let with = |required: ByteSize, parameters: VolumeParameters, appliance: ApplianceName| {
            let (id, name) = (wanted.volume.clone(), wanted.name.clone());
            let (limit_bytes, source) = (wanted.size.limit_bytes, wanted.source.clone());
            let tenant = tenant.cloned().map(Box::new);
            Command::CreateVolume { id, name, required, limit_bytes, parameters, source, appliance, tenant }
        };
        let command = with(wanted.size.required, wanted.parameters.clone(), chosen.clone());
        let decided = self.propose(command, deadline).await?;
        if !matches!(&decided.response, Response::Refused(Refusal::VolumeDiffers { .. })) {
            return Ok((accepted(decided)?, chosen.clone()));
        }
        let id = &wanted.volume;
        let Some(volume) = self.read(deadline, |state| state.volume(id).cloned()).await? else {
            return Err(Status::aborted(format!("volume {id} was deleted during this request; try again")));
        };
        if class.get(&volume.appliance).is_none() {
            return Ok((accepted(decided)?, chosen.clone()));
        }
        let parameters = as_existing(wanted, &volume).map_err(|refusal| status::of_refusal(&refusal))?;
        let required = wanted.size.required.min(volume.size).max(wanted.sufficient);
        let decided = self.propose(with(required, parameters, volume.appliance.clone()), deadline).await?;
        Ok((accepted(decided)?, volume.appliance))
    }

    /// Fails if the appliance has no pool for the volume's directory. The creation itself fails only with
    /// "invalid parameter" then.
    async fn refuse_without_pool(
        &self,
        appliance: &Appliance,
        wanted: &parse::CreateVolume,
        deadline: Instant,
    ) -> Result<(), Status> {
        let capacity = appliance.backend().volumes.capacity(&wanted.parameters.volume_path);
        match tasks::timeout_at(deadline, capacity).await {
            Ok(Err(BackendError::Rejected { message })) => {
                Err(without_pool(&appliance.about(message), wanted.given.volume_path.is_some()))
            }
            // The caller returns the original error.
            Ok(Ok(_) | Err(_)) | Err(TimedOut) => Ok(()),
        }
    }

    pub(super) async fn do_delete_volume(
        &self,
        request: v1::DeleteVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::DeleteVolumeResponse, Status> {
        let parse::DeleteVolume { volume: id } = parse::DeleteVolume::parse(&request)?;
        self.refuse_for_lost_ledger(Subject::Volume(id.clone()), deadline).await?;
        self.refuse_while_connected(&id, deadline).await?;
        let command = Command::DeleteVolume { volume: id.clone(), claim: self.former_claim(&id).await };
        let Decided { response, index, .. } = accepted(self.propose(command, deadline).await?)?;
        if let Response::Pending { generation } = response {
            let ended = self.wait_for_operation(&id, generation, index, deadline).await?;
            if ended != OperationStatus::Gone {
                status::of_operation(&id, &ended)?;
            }
            let term = self.replica.term();
            tracing::info!(volume = %id, generation = generation.0, term, "volume deleted");
        }
        Ok(v1::DeleteVolumeResponse {})
    }

    /// Fails if a node reports a connection to the volume. The ledger alone is not enough: it removes an
    /// attachment without a report if an operator or Kubernetes declares the node off.
    async fn refuse_while_connected(&self, id: &VolumeId, deadline: Instant) -> Result<(), Status> {
        let place = |state: &State| {
            let volume = state.volume(id)?;
            Some((volume.appliance.clone(), volume.phase, state.is_freed_by_cuts(id)))
        };
        let Some((name, phase, has_cuts)) = self.read(deadline, place).await? else { return Ok(()) };
        let appliance = self.appliances.require(&name)?;
        if phase == VolumePhase::Deleting {
            return Ok(());
        }
        // A node that was cut off may never report again, and without an export it cannot be connected.
        if has_cuts
            && appliance::exports(appliance.backend(), Some(id))
                .await
                .is_some_and(|exports| exports.is_empty())
        {
            return Ok(());
        }
        let wait_until = deadline.min(tasks::now() + Duration::from_millis(REPORTS_TIMEOUT_MS));
        let pause = Duration::from_millis(REPORTS_POLL_MS);
        let mut last_refusal = None;
        loop {
            let reports = match self.leader.connection_states(id, &[], true, wait_until).await {
                Ok(reports) => reports,
                // The last round may have too little time to reach the leader, which is no fault of the controllers.
                Err(reason) => return Err(last_refusal.unwrap_or_else(|| status::no_quorum(&reason))),
            };
            let Some(Objection { status, may_pass }) = objection_to_deletion(id, reports) else {
                return Ok(());
            };
            if !may_pass || tasks::now() + pause >= wait_until {
                return Err(status);
            }
            last_refusal = Some(status);
            tasks::sleep(pause).await;
        }
    }

    pub(super) async fn do_expand_volume(
        &self,
        request: v1::ControllerExpandVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::ControllerExpandVolumeResponse, Status> {
        let wanted = parse::ControllerExpand::parse(&request)?;
        let id = wanted.volume;
        self.appliance_of(&id)?;
        let command = Command::ExpandVolume {
            volume: id.clone(),
            required: wanted.size.required,
            limit_bytes: wanted.size.limit_bytes,
        };
        let Decided { response, index, .. } = accepted(self.propose(command, deadline).await?)?;
        if let Response::Pending { generation } = response {
            status::of_expansion(&id, &self.wait_for_operation(&id, generation, index, deadline).await?)?;
        }
        let volume = self.read_volume(&id, deadline).await?;
        if volume.size < wanted.size.required {
            return Err(Status::aborted(format!("volume {id} was not expanded; try again")));
        }
        let term = self.replica.term();
        let (generation, bytes) = (volume.generation.0, volume.size.bytes());
        tracing::info!(volume = %id, generation, bytes, term, "volume expanded");
        Ok(v1::ControllerExpandVolumeResponse {
            capacity_bytes: i64::try_from(volume.size.bytes()).unwrap_or(i64::MAX),
            // The node has to resize the device and its file system.
            node_expansion_required: true,
        })
    }

    /// Does not wait for the nodes: one that is away must not block the change for the others.
    pub(super) async fn do_modify_volume(
        &self,
        request: v1::ControllerModifyVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::ControllerModifyVolumeResponse, Status> {
        let parse::ControllerModify { volume, changes } = parse::ControllerModify::parse(&request)?;
        let command = Command::ChangeIoLimits { volume: volume.clone(), changes: changes.clone() };
        accepted(self.propose(command, deadline).await?)?;
        tracing::info!(%volume, ?changes, "I/O limits changed");
        Ok(v1::ControllerModifyVolumeResponse {})
    }

    /// A linearizable read of the volume; NOT_FOUND if it does not exist.
    pub(super) async fn read_volume(&self, id: &VolumeId, deadline: Instant) -> Result<Volume, Status> {
        let volume = self.read(deadline, |state| state.volume(id).cloned()).await?;
        volume.ok_or_else(|| status::of_refusal(&Refusal::VolumeNotFound { volume: id.clone() }))
    }
}

/// The parameters of the existing volume, if it matches those that the request sets.
fn as_existing(wanted: &parse::CreateVolume, volume: &Volume) -> Result<VolumeParameters, Refusal> {
    let other_mode = wanted.parameters.is_read_only != volume.parameters.is_read_only;
    let difference = wanted.given.describe_difference(&volume.parameters);
    match difference.or(other_mode.then(|| "access mode".to_owned())) {
        Some(difference) => Err(Refusal::VolumeDiffers { volume: volume.id.clone(), difference }),
        None => Ok(volume.parameters.clone()),
    }
}

/// The error if the appliance has no pool for the directory that the StorageClass or the settings name.
fn without_pool(message: &str, is_of_class: bool) -> Status {
    let problem =
        format!("{message}; the path must begin with the mount point of a pool or disk of the server");
    if is_of_class {
        return Status::invalid_argument(format!("parameters[volumePath]: {problem}"));
    }
    // Not INVALID_ARGUMENT: the provisioner would not retry before the StorageClass is changed.
    Status::failed_precondition(format!("the setting volumes.volume_path: {problem}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use csi::parse::ClassDefaults;
    use proto::csi::v1::volume_capability::access_mode::Mode;
    use proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
    use state_machine::{AppliancePath, Entry, HostAddress, LedgerTime, State};
    use tonic::Code;

    use super::*;

    /// The request of a StorageClass with `parameters`, with `nvme_address` in the settings.
    fn wanted(parameters: &[(&str, &str)], nvme_address: &str) -> parse::CreateVolume {
        let capability = v1::VolumeCapability {
            access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
            access_type: Some(AccessType::Block(BlockVolume {})),
        };
        let request = v1::CreateVolumeRequest {
            name: "data".to_owned(),
            volume_capabilities: vec![capability],
            parameters: parameters
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect::<BTreeMap<_, _>>(),
            ..Default::default()
        };
        let defaults = ClassDefaults {
            volume_path: AppliancePath::parse("/pool/volumes").unwrap(),
            nvme_address: HostAddress::parse(nvme_address).unwrap(),
            nvme_port: 4420,
            allowed_nvme_addresses: Vec::new(),
        };
        parse::CreateVolume::parse(&request, &defaults).unwrap()
    }

    #[test]
    fn only_the_parameters_of_the_request_are_compared_with_an_existing_volume() {
        let first = wanted(&[], "192.0.2.1");
        let mut state = State::default();
        let command = Command::CreateVolume {
            id: first.volume.clone(),
            name: first.name,
            required: first.size.required,
            limit_bytes: None,
            parameters: first.parameters.clone(),
            source: None,
            appliance: Default::default(),
            tenant: None,
        };
        state.apply(Entry { at: LedgerTime(0), command });
        let volume = state.volume(&first.volume).unwrap();

        let moved_default = wanted(&[("nvmePort", "4420")], "192.0.2.2");
        assert_ne!(moved_default.parameters, first.parameters);
        assert_eq!(as_existing(&moved_default, volume), Ok(first.parameters));

        let refused = as_existing(&wanted(&[("nvmeAddress", "192.0.2.2")], "192.0.2.1"), volume).unwrap_err();
        let status = status::of_refusal(&refused);
        assert_eq!(status.code(), Code::AlreadyExists);
        let both = "nvmeAddress: it has 192.0.2.1, but 192.0.2.2 was requested";
        assert!(status.message().contains(both), "{status}");
    }

    #[test]
    fn a_directory_without_pool_names_the_class_or_the_setting() {
        let of_class = without_pool("no pool is mounted at /volumes", true);
        assert_eq!(of_class.code(), Code::InvalidArgument);
        assert!(of_class.message().starts_with("parameters[volumePath]: no pool"), "{of_class}");
        let of_settings = without_pool("no pool is mounted at /volumes", false);
        assert_eq!(of_settings.code(), Code::FailedPrecondition);
        assert!(of_settings.message().contains("volumes.volume_path"), "{of_settings}");
    }

    #[test]
    fn a_deletion_waits_for_a_busy_or_silent_node_but_not_for_a_connected_one() {
        let id = VolumeId::parse("pvc-1").unwrap();
        let objection = |states: &[&ConnectionState]| {
            let reports = states.iter().map(|state| (NodeId::parse("node-a").unwrap(), (*state).clone()));
            objection_to_deletion(&id, reports.collect()).map(|it| (it.status.code(), it.may_pass))
        };
        let [busy, idle] = [Usage::Busy, Usage::Idle].map(ConnectionState::Connected);
        let silent = ConnectionState::Unknown { why: "it has no session".to_owned() };

        assert_eq!(objection(&[&ConnectionState::Absent]), None);
        assert_eq!(objection(&[&silent]), Some((tonic::Code::Unavailable, true)));
        assert_eq!(objection(&[&busy]), Some((tonic::Code::FailedPrecondition, true)));
        assert_eq!(objection(&[&idle, &busy, &silent]), Some((tonic::Code::FailedPrecondition, false)));
    }
}
