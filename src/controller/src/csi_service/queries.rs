//! Validate, list, get and capacity. Reads of the ledger are linearizable.

use csi::parse;
use proto::csi::v1;
use proto::csi::v1::list_volumes_response::{Entry, VolumeStatus};
use proto::csi::v1::validate_volume_capabilities_response::Confirmed;
use state_machine::{LedgerTime, Refusal, Volume, VolumePhase};
use tasks::Instant;
use tonic::Status;

use super::{ControllerService, tenant};
use crate::csi_service::status;

/// The largest page of a list, so that it fits into one message.
const MAX_LIST_ENTRIES: usize = 1_000;

impl ControllerService {
    pub(super) async fn do_validate(
        &self,
        request: v1::ValidateVolumeCapabilitiesRequest,
        deadline: Instant,
    ) -> Result<v1::ValidateVolumeCapabilitiesResponse, Status> {
        let wanted = parse::ValidateCapabilities::parse(&request)?;
        let volume = self.read_volume(&wanted.volume, deadline).await?;
        let unconfirmed =
            |message: String| v1::ValidateVolumeCapabilitiesResponse { confirmed: None, message };
        let writes = match &wanted.capabilities {
            Ok(capabilities) => capabilities.iter().any(|one| !one.access_mode.is_reader_only()),
            Err(reason) => return Ok(unconfirmed(reason.clone())),
        };
        if writes && volume.parameters.is_read_only {
            return Ok(unconfirmed(state_machine::Refusal::ReadOnly { volume: volume.id }.to_string()));
        }
        if parse::Pools::parse(&request.parameters)? != parse::Pools::Unset
            && self.class(&request.parameters)?.get(&volume.appliance).is_none()
        {
            return Ok(unconfirmed(format!("volume {} is in another pool, {}", volume.id, volume.appliance)));
        }
        let given = [&wanted.parameters, &wanted.context.parameters];
        if let Some(key) = given.into_iter().find_map(|given| given.first_difference(&volume.parameters)) {
            return Ok(unconfirmed(format!("volume {} has another {key}", volume.id)));
        }
        let confirmed = Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
            mutable_parameters: request.mutable_parameters,
        };
        Ok(v1::ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() })
    }

    pub(super) async fn do_list_volumes(
        &self,
        request: v1::ListVolumesRequest,
        deadline: Instant,
    ) -> Result<v1::ListVolumesResponse, Status> {
        let wanted = parse::ListVolumes::parse(&request)?;
        self.read(deadline, |state| {
            let after = state.volumes().after(wanted.after);
            let (page, next_token) =
                take_page(after.filter(|volume| exists(volume)), wanted.max_entries, |last| last.id.as_str());
            let entries = page.into_iter().map(|volume| {
                let status = VolumeStatus {
                    published_node_ids: nodes_of(volume, state.clock()),
                    ..Default::default()
                };
                Ok(Entry {
                    volume: Some(self.volume_message(volume, state.source_of(&volume.id))?),
                    status: Some(status),
                })
            });
            Ok(v1::ListVolumesResponse { entries: entries.collect::<Result<_, Status>>()?, next_token })
        })
        .await?
    }

    pub(super) async fn do_get_volume(
        &self,
        request: v1::ControllerGetVolumeRequest,
        deadline: Instant,
    ) -> Result<v1::ControllerGetVolumeResponse, Status> {
        let id = parse::ControllerGet::parse(&request)?.volume;
        self.read(deadline, |state| {
            let Some(volume) = state.volume(&id).filter(|volume| exists(volume)) else {
                return Err(status::of_refusal(&Refusal::VolumeNotFound { volume: id }));
            };
            let status = v1::controller_get_volume_response::VolumeStatus {
                published_node_ids: nodes_of(volume, state.clock()),
                ..Default::default()
            };
            let volume = Some(self.volume_message(volume, state.source_of(&id))?);
            Ok(v1::ControllerGetVolumeResponse { volume, status: Some(status) })
        })
        .await?
    }

    pub(super) async fn do_capacity(
        &self,
        request: v1::GetCapacityRequest,
        deadline: Instant,
    ) -> Result<v1::GetCapacityResponse, Status> {
        let class = self.class(&request.parameters)?;
        let wanted = parse::GetCapacity::parse(&request, &class.first.defaults)?;
        let (status, place) = (self.replica.status(), request.accessible_topology.as_ref());
        let mut usable = class.all.clone();
        usable.retain(|one| {
            place.is_none_or(|place| one.topology.is_reached_from(place))
                && !one.settings.closed
                && self.check_is_listed(one, &status).is_ok()
        });
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        // The provisioner asks for one class after the other, so an appliance that hangs must not keep it waiting.
        let is_measured = class.all.len() > 1 || wanted.volume_path == class.first.defaults.volume_path;
        let rooms =
            Vec::from_iter(usable.iter().filter_map(|one| self.offered_bytes(one, wanted.is_preallocated)));
        if self.appliances.are_several() && (is_measured || rooms.is_empty()) {
            return Ok(v1::GetCapacityResponse {
                available_capacity: signed(rooms.iter().copied().fold(0, u64::saturating_add)),
                maximum_volume_size: rooms.into_iter().max().map(signed),
                ..Default::default()
            });
        }
        let Some(appliance) = usable.first() else { return Ok(v1::GetCapacityResponse::default()) };
        // The exact figure is cheap, except on a server before 0.4.0, which reads its whole pool for it.
        let is_monitored = is_measured && appliance.backend().is_thin;
        if is_monitored
            && appliance.monitor.is_slow()
            && let [bytes] = rooms[..]
        {
            return Ok(v1::GetCapacityResponse { available_capacity: signed(bytes), ..Default::default() });
        }
        let answer = if is_monitored {
            tasks::timeout_at(deadline, appliance.monitor.measure_now()).await
        } else {
            tasks::timeout_at(deadline, appliance.backend().volumes.capacity(&wanted.volume_path)).await
        };
        let capacity = answer
            .map_err(|_| Status::unavailable("the server did not respond in time; try again"))?
            .map_err(|error| appliance.status_of(error))?;
        // Less the volumes that are on their way to the pool.
        let room = self.offered_bytes(appliance, wanted.is_preallocated).filter(|_| is_monitored);
        Ok(v1::GetCapacityResponse {
            available_capacity: signed(
                room.unwrap_or(tenant::offered_bytes(capacity, wanted.is_preallocated)),
            ),
            ..Default::default()
        })
    }
}

/// The first items, and the token for the others; it is empty if there are none.
pub(super) fn take_page<T>(
    mut items: impl Iterator<Item = T>,
    max_entries: Option<usize>,
    id: fn(&T) -> &str,
) -> (Vec<T>, String) {
    let page: Vec<T> =
        items.by_ref().take(max_entries.unwrap_or(MAX_LIST_ENTRIES).min(MAX_LIST_ENTRIES)).collect();
    let token = items.next().and(page.last()).map(|last| parse::list_token(&id(last)));
    (page, token.unwrap_or_default())
}

/// Whether callers may know the volume. A volume that is still being created was never returned to one.
fn exists(volume: &Volume) -> bool {
    match volume.phase {
        VolumePhase::Ready
        | VolumePhase::Expanding { .. }
        | VolumePhase::Deleting
        | VolumePhase::Replacing { .. } => true,
        VolumePhase::Creating { .. } => false,
    }
}

/// The nodes that have the volume attached, including those whose attachment is being revoked.
///
/// An imported attachment is left out until it was published once. The external-attacher then publishes it
/// again, which writes the publish context into the VolumeAttachment. Without that, the node cannot stage the
/// volume.
fn nodes_of(volume: &Volume, now: LedgerTime) -> Vec<String> {
    let published = volume.attachments.keys().filter(|node| !volume.needs_publish(node, now));
    published.map(ToString::to_string).collect()
}
