//! Bugs and failpoints for the chaos suite. Released programs do not contain them.
//!
//! They exist only with `--cfg planted`, which `chaos/planted-build` sets. Without it, [`is`] is a constant
//! and [`point`] is empty, so the compiler removes the code that depends on them.

/// A bug that can be planted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// A flush does not sync the file.
    NoFsync = 1,
    /// A vote is acknowledged, but never written.
    VoteNotPersisted,
    /// A leader answers reads without confirming its leadership with a quorum.
    NoLeaseCheck,
    /// Commands are stamped with the wall clock.
    WallClockReaper,
    /// A volume can be attached to any number of nodes.
    NoNodeLimit,
    /// Attachments that are being revoked do not count towards the limit of nodes for a volume.
    RevokingNotCounted,
    /// Snapshots lose the list of nodes that a volume was force-detached from.
    SnapshotWithoutTombstones,
    /// A command is answered before it is committed.
    AnswerBeforeCommit,
    /// A repeated publish is treated as a new one.
    RetryDuplicates,
    /// Scripts store their fence number on the appliance, but do not compare it.
    NoFence,
    /// A node connects without permission.
    NoPermission,
    /// A lost session counts as proof that the node is off.
    LostSessionIsProof,
    /// A migration is reaped although both sides are in use.
    ReapsInUse,
    /// The ledger's clock restarts at zero with each leader.
    ClockRestarts,
    /// A creation on the appliance is undone if its answer was lost.
    CreateUndoneByRetry,
    /// A leader accepts delayed commands, even if newer ones for the same volume were proposed.
    LateAttempts,
    /// A new boot of a node counts as proof that the old one ended, although that one still reports.
    CloneIsReboot,
    /// A replica starts with another replica's data directory.
    ForeignDirectory,
    /// A replica whose disk was rolled back keeps its ID and votes.
    RollbackUnnoticed,
    /// A second node is admitted while the state of the VM is unknown.
    UnknownAdmits,
    /// A pending migration object admits a second node.
    PendingIsMigrating,
    /// A volume or snapshot can be deleted while it is being copied.
    SourceNotHeld,
    /// A clone that has failed once is created as an empty volume.
    RetryForgetsSource,
    /// A cut that got no answer counts as confirmed.
    UnansweredCutIsProof,
    /// The exports of a pool that was rolled back are restored without ending those that were cut since.
    CutExportReturns,
    /// A cluster takes a pool that belongs to another one.
    OwnerIgnored,
    /// A dead node's pods are deleted as soon as their cuts are decided.
    PodDeletedBeforeCut,
    /// A standby that has rebooted since it last saw the primary is promoted.
    StalePromotion,
    /// A server of a pair accepts a record that is older than its fence number.
    LatePermission,
    /// A resynchronization goes on after a power cut, although the disk has lost its cache.
    ResyncTrusted,
    /// A confirmed standby keeps its copy after a power cut, although its disk has lost its cache.
    CacheTrusted,
    /// The primary of a pair connects to the standby while a flush is stuck.
    StuckFlushIgnored,
    /// A pair's copies are verified by DRBD, which holds back writes, so that a slow disk causes a takeover.
    TakeoverDuringVerification,
    /// A restored ledger undoes a creation that its backup had caught, and the server removes that volume.
    UndoAfterRestore,
    /// The leader compares a server with a ledger that is being restored, and ends the exports that it lacks.
    ComparisonDuringRestore,
    /// The space guard gives up the oldest expendable snapshot, whatever that frees.
    GuardTakesOldest,
    /// A cut waits for the deletions of other volumes.
    CutWaitsForDeletions,
    /// A deleted volume is kept for a tenth of its time.
    TrashEndsEarly,
    /// Entries of the trash that are past their hold do not give way to a request.
    TrashIsNotFree,
    /// Nothing leaves the trash before its time.
    TrashMakesNoRoom,
    /// A request takes the room of an entry of the trash that is still held.
    HeldEntryEvicted,
    /// Blocks that a snapshot or an entry of the trash shares with a volume are not counted as promised.
    SharedBlocksForgotten,
    /// A rollback begins although one of its volumes has an attachment.
    RollbackIgnoresAttachment,
    /// A volume is published while its rollback is not finished.
    PublishDuringRollback,
}

pub const BUGS: &[Bug] = &[
    Bug::NoFsync,
    Bug::VoteNotPersisted,
    Bug::NoLeaseCheck,
    Bug::WallClockReaper,
    Bug::NoNodeLimit,
    Bug::RevokingNotCounted,
    Bug::SnapshotWithoutTombstones,
    Bug::AnswerBeforeCommit,
    Bug::RetryDuplicates,
    Bug::NoFence,
    Bug::NoPermission,
    Bug::LostSessionIsProof,
    Bug::ReapsInUse,
    Bug::ClockRestarts,
    Bug::CreateUndoneByRetry,
    Bug::LateAttempts,
    Bug::CloneIsReboot,
    Bug::ForeignDirectory,
    Bug::RollbackUnnoticed,
    Bug::UnknownAdmits,
    Bug::PendingIsMigrating,
    Bug::SourceNotHeld,
    Bug::RetryForgetsSource,
    Bug::UnansweredCutIsProof,
    Bug::CutExportReturns,
    Bug::OwnerIgnored,
    Bug::PodDeletedBeforeCut,
    Bug::StalePromotion,
    Bug::LatePermission,
    Bug::ResyncTrusted,
    Bug::CacheTrusted,
    Bug::StuckFlushIgnored,
    Bug::TakeoverDuringVerification,
    Bug::UndoAfterRestore,
    Bug::ComparisonDuringRestore,
    Bug::GuardTakesOldest,
    Bug::CutWaitsForDeletions,
    Bug::TrashEndsEarly,
    Bug::TrashIsNotFree,
    Bug::TrashMakesNoRoom,
    Bug::HeldEntryEvicted,
    Bug::SharedBlocksForgotten,
    Bug::RollbackIgnoresAttachment,
    Bug::PublishDuringRollback,
];

impl Bug {
    /// The name on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoFsync => "no-fsync",
            Self::VoteNotPersisted => "vote-not-persisted",
            Self::NoLeaseCheck => "no-lease-check",
            Self::WallClockReaper => "wall-clock-reaper",
            Self::NoNodeLimit => "no-node-limit",
            Self::RevokingNotCounted => "revoking-not-counted",
            Self::SnapshotWithoutTombstones => "snapshot-without-tombstones",
            Self::AnswerBeforeCommit => "answer-before-commit",
            Self::RetryDuplicates => "retry-duplicates",
            Self::NoFence => "no-fence",
            Self::NoPermission => "no-permission",
            Self::LostSessionIsProof => "lost-session-is-proof",
            Self::ReapsInUse => "reaps-in-use",
            Self::ClockRestarts => "clock-restarts",
            Self::CreateUndoneByRetry => "create-undone-by-retry",
            Self::LateAttempts => "late-attempts",
            Self::CloneIsReboot => "clone-is-reboot",
            Self::ForeignDirectory => "foreign-directory",
            Self::RollbackUnnoticed => "rollback-unnoticed",
            Self::UnknownAdmits => "unknown-admits",
            Self::PendingIsMigrating => "pending-is-migrating",
            Self::SourceNotHeld => "source-not-held",
            Self::RetryForgetsSource => "retry-forgets-source",
            Self::UnansweredCutIsProof => "unanswered-cut-is-proof",
            Self::CutExportReturns => "cut-export-returns",
            Self::OwnerIgnored => "owner-ignored",
            Self::PodDeletedBeforeCut => "pod-deleted-before-cut",
            Self::StalePromotion => "stale-promotion",
            Self::LatePermission => "late-permission",
            Self::ResyncTrusted => "resync-trusted",
            Self::CacheTrusted => "cache-trusted",
            Self::StuckFlushIgnored => "stuck-flush-ignored",
            Self::TakeoverDuringVerification => "takeover-during-verification",
            Self::UndoAfterRestore => "undo-after-restore",
            Self::ComparisonDuringRestore => "comparison-during-restore",
            Self::GuardTakesOldest => "guard-takes-oldest",
            Self::CutWaitsForDeletions => "cut-waits-for-deletions",
            Self::TrashEndsEarly => "trash-ends-early",
            Self::TrashIsNotFree => "trash-is-not-free",
            Self::TrashMakesNoRoom => "trash-makes-no-room",
            Self::HeldEntryEvicted => "held-entry-evicted",
            Self::SharedBlocksForgotten => "shared-blocks-forgotten",
            Self::RollbackIgnoresAttachment => "rollback-ignores-attachment",
            Self::PublishDuringRollback => "publish-during-rollback",
        }
    }
}

#[cfg(planted)]
mod active;
#[cfg(planted)]
pub use active::{is, lasting, once, plant, point, set_wall_clock, wall_clock};

/// Whether `bug` is planted.
#[cfg(not(planted))]
#[inline(always)]
#[must_use]
pub const fn is(_bug: Bug) -> bool {
    false
}

#[cfg(not(planted))]
#[inline(always)]
#[must_use]
pub const fn wall_clock() -> std::time::Duration {
    std::time::Duration::ZERO
}

#[cfg(not(planted))]
#[inline(always)]
pub const fn set_wall_clock(_clock: fn() -> std::time::Duration) {}

#[cfg(not(planted))]
#[inline(always)]
#[must_use]
pub const fn once(_name: &'static str) -> bool {
    false
}

#[cfg(not(planted))]
#[inline(always)]
#[must_use]
pub const fn lasting(_name: &'static str) -> bool {
    false
}

#[cfg(not(planted))]
#[inline(always)]
pub const fn point(_name: &'static str) {}
