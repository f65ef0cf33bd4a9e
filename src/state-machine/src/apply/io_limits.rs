//! A volume's I/O limits. The ledger only stores them; each node enforces them for itself.

use types::{IoLimitChanges, VolumeId};

use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::VolumePhase;

impl State {
    pub(super) fn change_io_limits(
        &mut self,
        id: &VolumeId,
        changes: &IoLimitChanges,
    ) -> Result<Response, Refusal> {
        let volume =
            self.volumes.get_mut(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        match volume.phase {
            VolumePhase::Ready | VolumePhase::Expanding { .. } | VolumePhase::Replacing { .. } => {
                volume.parameters.io_limits = volume.parameters.io_limits.with(changes);
                Ok(Response::Done)
            }
            VolumePhase::Creating { .. } | VolumePhase::Deleting => Err(volume.busy()),
        }
    }
}

#[cfg(test)]
mod tests {
    use types::IoLimit::{ReadIops, WriteBytes, WriteIops};
    use types::{IoLimit, IoLimits};

    use crate::testing::*;
    use crate::version::IO_LIMITS_VERSION;
    use crate::{Command, Refusal, Response};

    fn change(changes: &[(IoLimit, Option<u64>)]) -> Command {
        Command::ChangeIoLimits { volume: volume(V), changes: changes.iter().copied().collect() }
    }

    #[test]
    fn only_the_named_limits_of_a_volume_in_use_change() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.apply(change(&[(ReadIops, Some(10)), (WriteIops, Some(20))]));
        assert_eq!(ledger.apply(change(&[(ReadIops, None), (WriteBytes, Some(30))])), Response::Done);
        assert_eq!(
            ledger.volume().parameters.io_limits,
            IoLimits([(WriteIops, 20), (WriteBytes, 30)].into())
        );
        assert!(ledger.steps().is_empty());
    }

    #[test]
    fn a_missing_or_unfinished_volume_is_refused() {
        let mut ledger = Ledger::of_new_version();
        std::assert_matches!(ledger.apply(change(&[])).refusal(), Refusal::VolumeNotFound { .. });
        ledger.create(V, 1);
        std::assert_matches!(ledger.apply(change(&[])).refusal(), Refusal::VolumeBusy { .. });
    }

    #[test]
    fn a_replica_of_a_release_meets_no_limit() {
        let (mut ledger, limit) = (Ledger::with_volume(), change(&[(ReadIops, Some(10))]));
        ledger.apply(limit.clone());
        let limited = ledger.volume().clone();
        let adopt = Command::AdoptVolume { volume: limited.clone().into(), from: String::new() };
        let restore = Command::Restore { backup: String::new(), piece: ledger.state.into(), volumes: None };
        let create = Command::CreateVolume {
            id: limited.id,
            name: limited.name,
            required: limited.size,
            limit_bytes: None,
            parameters: limited.parameters,
            source: None,
            appliance: limited.appliance,
            tenant: None,
        };
        for command in [limit, adopt, restore, create] {
            assert_eq!(command.since_version(), IO_LIMITS_VERSION, "{command:?}");
        }
    }
}
