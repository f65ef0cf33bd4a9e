//! The kinds of faults, and their names.

/// Faults of all messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageFault {
    Loss,
    Delay,
    Twice,
}

/// How replicas are separated from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partition {
    Both,
    OneWay,
    Bridge,
}

/// Faults of a replica's process, clocks and data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaFault {
    Crash,
    CrashAtAwait,
    CrashAll,
    PowerCut,
    PowerCutAll,
    Wiped,
    DirectoryCopied,
    DirectoriesSwapped,
    RolledBack,
    Pause,
    WallJump,
    ClockDrift,
}

/// A point at which a replica can crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    BeforeVote,
    AfterVote,
    BeforeAppend,
    AfterAppend,
    BeforeApply,
    AfterApply,
    BeforeStep,
    AfterStep,
    /// It has answered a publish, and the ledger does not have the grant yet.
    BeforeGrant,
}

/// Faults of a replica's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    IoError,
    Full,
    Slow,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplianceFault {
    Hang,
    HalfDone,
    AnswerLost,
    Restart,
    Twice,
    Late,
    CutOff,
}

/// What happens only with a Linux server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerFault {
    /// The pool is replaced by an earlier copy, and the server boots with it.
    RolledBack,
    /// The kernel's exports are removed by hand.
    ExportsCleared,
    SecondCluster,
    ServiceKilled,
    /// `ctl detach --cut`, whatever the node does.
    OperatorCut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeFault {
    Reboot,
    PluginRestart,
    CutOff,
    Off,
    /// It reaches neither the controllers nor the server, and goes on afterwards as if nothing had happened.
    Frozen,
    DeviceHeld,
    Cloned,
}

/// Faults of a replica's watches of Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchFault {
    Stuck,
    Broken,
    BrokenInPublish,
}

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Messages(MessageFault),
    Partition(Partition),
    Replica(ReplicaFault),
    CrashAt(CrashPoint),
    Disk(DiskFault),
    Appliance(ApplianceFault),
    Server(ServerFault),
    Node(NodeFault),
    Watches(WatchFault),
}

/// All kinds, with their names in histories and reports. A seed's choice depends on the order.
pub(crate) const KINDS: &[(Kind, &str)] = &[
    (Kind::Messages(MessageFault::Loss), "message-loss"),
    (Kind::Messages(MessageFault::Delay), "message-delay"),
    (Kind::Messages(MessageFault::Twice), "message-twice"),
    (Kind::Partition(Partition::Both), "partition-both-ways"),
    (Kind::Partition(Partition::OneWay), "partition-one-way"),
    (Kind::Partition(Partition::Bridge), "partition-bridge"),
    (Kind::Replica(ReplicaFault::Crash), "crash"),
    (Kind::Replica(ReplicaFault::CrashAtAwait), "crash-at-await"),
    (Kind::Replica(ReplicaFault::CrashAll), "crash-all"),
    (Kind::Replica(ReplicaFault::PowerCut), "power-cut"),
    (Kind::Replica(ReplicaFault::PowerCutAll), "power-cut-all"),
    (Kind::Replica(ReplicaFault::Wiped), "replica-wiped"),
    (Kind::Replica(ReplicaFault::DirectoryCopied), "replica-directory-copied"),
    (Kind::Replica(ReplicaFault::DirectoriesSwapped), "replica-directories-swapped"),
    (Kind::Replica(ReplicaFault::RolledBack), "replica-rolled-back"),
    (Kind::Replica(ReplicaFault::Pause), "pause"),
    (Kind::Replica(ReplicaFault::WallJump), "wall-clock-jump"),
    (Kind::Replica(ReplicaFault::ClockDrift), "clock-drift"),
    (Kind::Disk(DiskFault::IoError), "disk-io-error"),
    (Kind::Disk(DiskFault::Full), "disk-full"),
    (Kind::Disk(DiskFault::Slow), "disk-slow"),
    (Kind::Appliance(ApplianceFault::Hang), "appliance-hangs"),
    (Kind::Appliance(ApplianceFault::HalfDone), "appliance-half-done"),
    (Kind::Appliance(ApplianceFault::AnswerLost), "appliance-answer-lost"),
    (Kind::Appliance(ApplianceFault::Restart), "appliance-restart"),
    (Kind::Appliance(ApplianceFault::Twice), "appliance-twice"),
    (Kind::Appliance(ApplianceFault::Late), "appliance-late"),
    (Kind::Appliance(ApplianceFault::CutOff), "appliance-cut-off"),
    (Kind::Node(NodeFault::Reboot), "node-reboot"),
    (Kind::Node(NodeFault::PluginRestart), "node-plugin-restart"),
    (Kind::Node(NodeFault::CutOff), "node-cut-off"),
    (Kind::Node(NodeFault::Off), "node-off"),
    (Kind::Node(NodeFault::DeviceHeld), "device-held"),
    (Kind::Node(NodeFault::Cloned), "node-cloned"),
    (Kind::Watches(WatchFault::Stuck), "watch-stuck"),
    (Kind::Watches(WatchFault::Broken), "watch-broken"),
    (Kind::Watches(WatchFault::BrokenInPublish), "watch-breaks-in-publish"),
    (Kind::CrashAt(CrashPoint::BeforeVote), "crash-before-vote"),
    (Kind::CrashAt(CrashPoint::AfterVote), "crash-after-vote"),
    (Kind::CrashAt(CrashPoint::BeforeAppend), "crash-before-append"),
    (Kind::CrashAt(CrashPoint::AfterAppend), "crash-after-append"),
    (Kind::CrashAt(CrashPoint::BeforeApply), "crash-before-apply"),
    (Kind::CrashAt(CrashPoint::AfterApply), "crash-after-apply"),
    (Kind::CrashAt(CrashPoint::BeforeStep), "crash-before-step"),
    (Kind::CrashAt(CrashPoint::AfterStep), "crash-after-step"),
    (Kind::Server(ServerFault::RolledBack), "pool-rolled-back"),
    (Kind::Server(ServerFault::ExportsCleared), "exports-cleared"),
    (Kind::Server(ServerFault::SecondCluster), "second-cluster"),
    (Kind::Server(ServerFault::OperatorCut), "operator-cut"),
    (Kind::Node(NodeFault::Frozen), "node-frozen"),
    (Kind::Server(ServerFault::ServiceKilled), "service-killed"),
    (Kind::CrashAt(CrashPoint::BeforeGrant), "crash-before-grant"),
];

impl Kind {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let found = KINDS.iter().find(|(_, name)| *name == text).map(|(kind, _)| *kind);
        found.ok_or_else(|| {
            format!("the faults are {}", Vec::from_iter(KINDS.iter().map(|(_, name)| *name)).join(", "))
        })
    }

    pub(crate) fn needs_linux(self) -> bool {
        matches!(
            self,
            Self::Server(_) | Self::Node(NodeFault::Frozen) | Self::CrashAt(CrashPoint::BeforeGrant)
        )
    }

    pub(crate) fn name(self) -> &'static str {
        KINDS.iter().find(|(kind, _)| *kind == self).map_or("unknown", |(_, name)| name)
    }
}
