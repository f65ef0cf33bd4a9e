//! What the faults of a run with a Linux server are meant to bring about. The statistics show how often they did.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Situation {
    PublishBeforeGrant,
    PermitAwaitedGrant,
    GrantOfLaterLeader,
    Cut,
    CutOfWriter,
    CutForSilence,
    CutFailed,
    StaleChangeRefused,
    WriterResumed,
    CutConnectionEnded,
    ExportsRestored,
    ExportsHeldBack,
    CutExportInPool,
    ExportEnded,
    ExportOfferedAgain,
    ExportsConfirmed,
    SecondClusterRefused,
    PodRecovered,
    RunningPodRecovered,
    SnapshotGivenUp,
    Undeleted,
    TrashExpired,
    TrashMadeRoom,
    PoolMoved,
    NodeToldOfChange,
    LedgerRestored,
    NoRoomForRecord,
    LedgerRebuilt,
    ApplianceRemoved,
}

/// All situations, with their names in reports.
pub(crate) const SITUATIONS: &[(Situation, &str)] = &[
    (Situation::PublishBeforeGrant, "publish answered before its grant was recorded"),
    (Situation::PermitAwaitedGrant, "permission to connect waited for the grant"),
    (Situation::GrantOfLaterLeader, "later leader recorded the grant of an answered publish"),
    (Situation::Cut, "export cut"),
    (Situation::CutOfWriter, "export cut while a VM wrote through it"),
    (Situation::CutForSilence, "cut decided because the node did not answer"),
    (Situation::CutFailed, "cut without confirmation"),
    (Situation::StaleChangeRefused, "late change refused by the fence"),
    (Situation::WriterResumed, "VM resumed writing when its export was back"),
    (Situation::CutConnectionEnded, "node ended a connection that was cut"),
    (Situation::ExportsRestored, "reboot restored exports"),
    (Situation::ExportsHeldBack, "reboot held exports back"),
    (Situation::CutExportInPool, "rollback brought back the record of a cut export"),
    (Situation::ExportEnded, "comparison ended an export"),
    (Situation::ExportOfferedAgain, "comparison offered an export again"),
    (Situation::ExportsConfirmed, "comparison confirmed the exports"),
    (Situation::SecondClusterRefused, "second cluster refused"),
    (Situation::PodRecovered, "pod of a dead node deleted"),
    (Situation::RunningPodRecovered, "pod deleted on a node that still ran"),
    (Situation::SnapshotGivenUp, "guard gave up a snapshot"),
    (Situation::Undeleted, "volume undeleted"),
    (Situation::TrashExpired, "deleted volume expired"),
    (Situation::TrashMadeRoom, "deleted volume made room"),
    (Situation::PoolMoved, "pool moved to the other server of a pair"),
    (Situation::NodeToldOfChange, "node learned that a pair changes its primary"),
    (Situation::LedgerRestored, "ledger restored from a backup in a pool"),
    (Situation::NoRoomForRecord, "full pool refused a record during a restore"),
    (Situation::LedgerRebuilt, "ledger rebuilt"),
    (Situation::ApplianceRemoved, "appliance added, closed and removed"),
];

impl Situation {
    pub(crate) fn name(self) -> &'static str {
        SITUATIONS.iter().find(|(situation, _)| *situation == self).map_or("unknown", |(_, name)| name)
    }
}
