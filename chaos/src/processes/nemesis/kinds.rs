//! The kinds of faults.

use lab::dev::Appliance;

use crate::processes::lab::Capabilities;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::processes) enum Kind {
    LeaderKill,
    FollowerKill,
    AllKilled,
    LeaderPaused,
    RollingRestart,
    /// A controller exits at a failpoint.
    Failpoint(Failpoint),
    Appliance(ApplianceFault),
    Server(ServerFault),
    PluginKilled,
    PluginStopped,
    NodeRebooted,
    NodeCloned,
    ReplicaWiped,
    DirectoryCopied,
    DirectoriesSwapped,
    ReplicaRolledBack,
    /// A network fault between the leader and others.
    Network(Cut),
    DiskFull,
    SyncFails,
    SyncSlow,
    /// On this many controllers at the same time.
    PowerCut(usize),
    ClockJumps,
}

/// Where a controller exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::processes) enum Failpoint {
    AppendBefore,
    AppendAfter,
    VoteBefore,
    VoteAfter,
    ApplyBefore,
    ApplyAfter,
    StepBefore,
    StepAfter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::processes) enum ApplianceFault {
    Restarts,
    Hangs,
    LosesAnswers,
    /// Commands are executed late, or a second time later.
    IsLate,
    /// A disk is created, but not exported.
    StopsHalfWay,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::processes) enum Cut {
    BothWays,
    OneWay,
    /// The leader and one follower cannot reach each other, but both reach the other follower.
    Bridge,
    Loss,
    HalfOpen,
    /// The leader receives nothing from nodes, clients and the appliance.
    Outside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::processes) enum ServerFault {
    /// The pool's service.
    Killed,
    LoginKilled,
    Hangs,
    LeaderKilledInCut,
    NodeSilent,
}

impl Failpoint {
    /// The failpoint's name in the program.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::AppendBefore => "append-before",
            Self::AppendAfter => "append-after",
            Self::VoteBefore => "vote-before",
            Self::VoteAfter => "vote-after",
            Self::ApplyBefore => "apply-before",
            Self::ApplyAfter => "apply-after",
            Self::StepBefore => "step-before",
            Self::StepAfter => "step-after",
        }
    }

    /// Whether only candidates and voters reach it.
    pub(super) fn needs_election(self) -> bool {
        matches!(self, Self::VoteBefore | Self::VoteAfter)
    }
}

pub(in crate::processes) const ALL: &[Kind] = &[
    Kind::LeaderKill,
    Kind::FollowerKill,
    Kind::AllKilled,
    Kind::LeaderPaused,
    Kind::RollingRestart,
    Kind::Failpoint(Failpoint::AppendBefore),
    Kind::Failpoint(Failpoint::AppendAfter),
    Kind::Failpoint(Failpoint::VoteBefore),
    Kind::Failpoint(Failpoint::VoteAfter),
    Kind::Failpoint(Failpoint::ApplyBefore),
    Kind::Failpoint(Failpoint::ApplyAfter),
    Kind::Failpoint(Failpoint::StepBefore),
    Kind::Failpoint(Failpoint::StepAfter),
    Kind::Appliance(ApplianceFault::Restarts),
    Kind::Appliance(ApplianceFault::Hangs),
    Kind::Appliance(ApplianceFault::LosesAnswers),
    Kind::Appliance(ApplianceFault::IsLate),
    Kind::Appliance(ApplianceFault::StopsHalfWay),
    Kind::Server(ServerFault::Killed),
    Kind::Server(ServerFault::LoginKilled),
    Kind::Server(ServerFault::Hangs),
    Kind::Server(ServerFault::LeaderKilledInCut),
    Kind::Server(ServerFault::NodeSilent),
    Kind::PluginKilled,
    Kind::PluginStopped,
    Kind::NodeRebooted,
    Kind::NodeCloned,
    Kind::ReplicaWiped,
    Kind::DirectoryCopied,
    Kind::DirectoriesSwapped,
    Kind::ReplicaRolledBack,
    Kind::Network(Cut::BothWays),
    Kind::Network(Cut::OneWay),
    Kind::Network(Cut::Bridge),
    Kind::Network(Cut::Loss),
    Kind::Network(Cut::HalfOpen),
    Kind::Network(Cut::Outside),
    Kind::DiskFull,
    Kind::SyncFails,
    Kind::SyncSlow,
    Kind::PowerCut(1),
    Kind::PowerCut(2),
    Kind::PowerCut(3),
    Kind::ClockJumps,
];

impl Kind {
    pub(in crate::processes) fn named(name: &str) -> Option<Self> {
        ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// The name in tables and arguments.
    pub(in crate::processes) fn name(self) -> &'static str {
        match self {
            Self::LeaderKill => "leader killed",
            Self::FollowerKill => "follower killed",
            Self::AllKilled => "all controllers killed",
            Self::LeaderPaused => "leader stopped past its lease",
            Self::RollingRestart => "rolling restart",
            Self::Failpoint(Failpoint::AppendBefore) => "killed before append",
            Self::Failpoint(Failpoint::AppendAfter) => "killed after append",
            Self::Failpoint(Failpoint::VoteBefore) => "killed before vote",
            Self::Failpoint(Failpoint::VoteAfter) => "killed after vote",
            Self::Failpoint(Failpoint::ApplyBefore) => "killed before apply",
            Self::Failpoint(Failpoint::ApplyAfter) => "killed after apply",
            Self::Failpoint(Failpoint::StepBefore) => "killed before appliance step",
            Self::Failpoint(Failpoint::StepAfter) => "killed after appliance step",
            Self::Appliance(ApplianceFault::Restarts) => "appliance restart",
            Self::Appliance(ApplianceFault::Hangs) => "appliance hangs",
            Self::Appliance(ApplianceFault::LosesAnswers) => "appliance answers lost",
            Self::Appliance(ApplianceFault::IsLate) => "appliance commands late and twice",
            Self::Appliance(ApplianceFault::StopsHalfWay) => "appliance command half done",
            Self::Server(ServerFault::Killed) => "storage server killed",
            Self::Server(ServerFault::LoginKilled) => "leader's login killed",
            Self::Server(ServerFault::Hangs) => "storage server hangs",
            Self::Server(ServerFault::LeaderKilledInCut) => "leader killed in mid-cut",
            Self::Server(ServerFault::NodeSilent) => "node silent",
            Self::PluginKilled => "node plugin killed",
            Self::PluginStopped => "node plugin stopped",
            Self::NodeRebooted => "node rebooted",
            Self::NodeCloned => "node cloned",
            Self::ReplicaWiped => "replica wiped",
            Self::DirectoryCopied => "replica directory copied",
            Self::DirectoriesSwapped => "replica directories swapped",
            Self::ReplicaRolledBack => "replica rolled back",
            Self::Network(Cut::BothWays) => "partition both ways",
            Self::Network(Cut::OneWay) => "partition one way",
            Self::Network(Cut::Bridge) => "partition with a bridge",
            Self::Network(Cut::Loss) => "packet loss",
            Self::Network(Cut::HalfOpen) => "half-open connections",
            Self::Network(Cut::Outside) => "cut from nodes and appliance",
            Self::DiskFull => "disk full",
            Self::SyncFails => "fsync fails",
            Self::SyncSlow => "fsync slow",
            Self::PowerCut(1) => "power cut on one",
            Self::PowerCut(2) => "power cut on two",
            Self::PowerCut(_) => "power cut on three",
            Self::ClockJumps => "wall clock jumps",
        }
    }

    /// Whether it kills a controller's process.
    pub(super) fn kills(self) -> bool {
        matches!(
            self,
            Self::LeaderKill
                | Self::AllKilled
                | Self::Server(ServerFault::LeaderKilledInCut)
                | Self::Failpoint(_)
                | Self::PowerCut(_)
        )
    }

    /// Whether a controller may restart without its data.
    pub(super) fn loses_data(self) -> bool {
        matches!(
            self,
            Self::ReplicaWiped | Self::DirectoryCopied | Self::DirectoriesSwapped | Self::ReplicaRolledBack
        )
    }

    /// Whether it may cause a controller to exit by itself.
    pub(super) fn may_stop_controller(self) -> bool {
        matches!(
            self,
            Self::DiskFull
                | Self::SyncFails
                | Self::PowerCut(_)
                | Self::Failpoint(_)
                | Self::DirectoryCopied
                | Self::DirectoriesSwapped
                | Self::ReplicaRolledBack
        )
    }

    /// Fails with the reason if the fault is not possible here.
    pub(in crate::processes) fn check_support(self, capabilities: &Capabilities) -> Result<(), &'static str> {
        match self {
            Self::Failpoint(_) | Self::SyncFails | Self::SyncSlow => capabilities.failpoints,
            Self::Network(_) => capabilities.network,
            Self::DiskFull | Self::PowerCut(_) => capabilities.disks,
            Self::ClockJumps => capabilities.clocks,
            Self::Appliance(_) if capabilities.appliance != Appliance::RouterOs => {
                Err("requires --appliance routeros")
            }
            Self::Server(_) if capabilities.appliance != Appliance::Linux => {
                Err("requires --appliance linux")
            }
            Self::LeaderKill
            | Self::FollowerKill
            | Self::AllKilled
            | Self::LeaderPaused
            | Self::RollingRestart
            | Self::Appliance(_)
            | Self::Server(_)
            | Self::PluginKilled
            | Self::PluginStopped
            | Self::NodeRebooted
            | Self::NodeCloned
            | Self::ReplicaWiped
            | Self::DirectoryCopied
            | Self::DirectoriesSwapped
            | Self::ReplicaRolledBack => Ok(()),
        }
    }
}
