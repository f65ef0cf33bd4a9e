//! Limits of a volume's I/O. The ledger only stores them; each node enforces them for itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IoLimit {
    ReadIops,
    WriteIops,
    ReadBytes,
    WriteBytes,
}

impl IoLimit {
    pub const ALL: [Self; 4] = [Self::ReadIops, Self::WriteIops, Self::ReadBytes, Self::WriteBytes];

    /// Its name in classes and in the protocols.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ReadIops => "readIops",
            Self::WriteIops => "writeIops",
            Self::ReadBytes => "readBytesPerSecond",
            Self::WriteBytes => "writeBytesPerSecond",
        }
    }

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|limit| limit.name() == name)
    }
}

/// `None` removes a limit. A limit without an entry stays as it is.
pub type IoLimitChanges = BTreeMap<IoLimit, Option<u64>>;

/// The most operations or bytes in a second. What has no entry is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IoLimits(pub BTreeMap<IoLimit, u64>);

impl IoLimits {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, limit: IoLimit) -> Option<u64> {
        self.0.get(&limit).copied()
    }

    pub fn with(&self, changes: &IoLimitChanges) -> Self {
        let entry = |limit: IoLimit| Some((limit, changes.get(&limit).copied().unwrap_or(self.get(limit))?));
        Self(IoLimit::ALL.into_iter().filter_map(entry).collect())
    }

    pub fn by_name(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|(limit, rate)| (limit.name().to_owned(), *rate)).collect()
    }

    /// As a node reports them, so the format never changes.
    pub fn to_text(&self) -> String {
        Vec::from_iter(self.0.iter().map(|(limit, rate)| format!("{}={rate}", limit.name()))).join(" ")
    }

    /// Leaves out the names of later releases.
    pub fn from_names(named: &BTreeMap<String, u64>) -> Self {
        Self(named.iter().filter_map(|(name, rate)| Some((IoLimit::named(name)?, *rate))).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::IoLimit::{ReadIops, WriteBytes, WriteIops};
    use super::{IoLimit, IoLimits};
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
        assert!(matches!(ledger.apply(change(&[])).refusal(), Refusal::VolumeNotFound { .. }));
        ledger.create(V, 1);
        assert!(matches!(ledger.apply(change(&[])).refusal(), Refusal::VolumeBusy { .. }));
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
        };
        for command in [limit, adopt, restore, create] {
            assert_eq!(command.since_version(), IO_LIMITS_VERSION, "{command:?}");
        }
    }
}
