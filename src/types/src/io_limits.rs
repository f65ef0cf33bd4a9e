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
