//! The releases and their formats, which are frozen.

/// The highest numbers that a program writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Formats {
    pub(crate) cluster: u32,
    pub(crate) disk: u32,
    pub(crate) backup: u32,
    /// 0 without a Linux server.
    pub(crate) pool: u32,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: &'static str,
    /// Also the name of the directory with its files.
    pub(crate) commit: &'static str,
    pub(crate) formats: Formats,
    /// The snapshot that its recorded pool gave up for lack of space.
    pub(crate) lost_snapshot: Option<&'static str>,
}

impl Release {
    /// Since 0.4.0, a pool has a service and a trash, and each program reports its version.
    pub(crate) fn is_before_0_4(self) -> bool {
        self.formats.cluster < V0_4.formats.cluster
    }
}

pub(crate) const V0_1: Release = Release {
    version: "0.1.0",
    commit: "bf9d5ca",
    formats: Formats { cluster: 2, disk: 1, backup: 1, pool: 0 },
    lost_snapshot: None,
};
pub(crate) const V0_2: Release = Release {
    version: "0.2.0",
    commit: "fe73838",
    formats: Formats { cluster: 6, disk: 2, backup: 2, pool: 1 },
    lost_snapshot: None,
};
/// Its programs print 0.2.0.
pub(crate) const V0_3: Release = Release {
    version: "0.3.0",
    commit: "3d33e8b",
    formats: Formats { cluster: 7, disk: 3, backup: 3, pool: 1 },
    lost_snapshot: None,
};
pub(crate) const V0_4: Release = Release {
    version: "0.4.0",
    commit: "61e204e",
    formats: Formats { cluster: 8, disk: 3, backup: 3, pool: 1 },
    lost_snapshot: Some("snapshot-00000006-0000-4000-8000-000000000000"),
};

/// Oldest first.
pub(crate) const RELEASES: [Release; 4] = [V0_1, V0_2, V0_3, V0_4];
pub(crate) const LAST: Release = RELEASES[RELEASES.len() - 1];
