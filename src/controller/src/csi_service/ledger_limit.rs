//! The limit of the ledger's size.

use state_machine::{State, Subject};
use tonic::Status;

/// Volumes and snapshots together. Concurrent requests may exceed it a little; a Raft snapshot has room for that.
pub const MAX_VOLUMES: usize = 1_000_000;

/// Refuses a new volume or snapshot at the limit, but not a repeated request.
pub(super) fn check_room(state: &State, subject: &Subject, limit: usize) -> Result<(), Status> {
    let exists = match subject {
        Subject::Volume(id) => state.volumes().contains_key(id),
        Subject::Snapshot(id) => state.snapshots().contains_key(id),
    };
    if exists || state.volumes().len() + state.snapshots().len() < limit {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "cannot create {subject}: the driver has reached its limit of {limit} volumes and snapshots; delete some"
    )))
}

#[cfg(test)]
mod tests {
    use state_machine::{
        AppliancePath, ByteSize, Command, Entry, HostAddress, SnapshotId, VolumeId, VolumeName,
        VolumeParameters,
    };

    use super::*;

    #[test]
    fn a_full_ledger_answers_only_repeated_requests() {
        let id = |text: &str| VolumeId::parse(text).unwrap();
        let (path, address) = (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("rds").unwrap());
        let command = Command::CreateVolume {
            id: id("a"),
            name: VolumeName::parse("a").unwrap(),
            required: ByteSize::at_least(1).unwrap(),
            limit_bytes: None,
            parameters: VolumeParameters::with_defaults(path, address, 4420),
            source: None,
            appliance: Default::default(),
            tenant: None,
        };
        let mut state = State::default();
        state.apply(Entry { at: state.clock(), command });
        check_room(&state, &Subject::Volume(id("a")), 1).unwrap();
        for new in [Subject::Volume(id("b")), Subject::Snapshot(SnapshotId::parse("a").unwrap())] {
            assert_eq!(check_room(&state, &new, 1).unwrap_err().code(), tonic::Code::ResourceExhausted);
            check_room(&state, &new, 2).unwrap();
        }
    }
}
