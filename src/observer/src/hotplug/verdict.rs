//! The guard's settings and its answer.

use std::fmt;
use std::time::Duration;

use crate::events::EventReason;
use crate::facts::hotplug::HoldTimes;

/// The longest time that strict mode waits for volumes to become Ready.
pub const WAITING_READY_LIMIT: Duration = Duration::from_secs(120);

/// How the guard decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Also wait until the volumes are Ready for the pod that covers them.
    pub strict: bool,
    /// The longest hold, counted from its first denial.
    pub max_hold: Duration,
    /// The longest wait of strict mode: [`WAITING_READY_LIMIT`].
    pub waiting_ready_limit: Duration,
}

/// The guard's answer to a DELETE.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub allowed: bool,
    pub reason: Reason,
    /// For the user: the pod, the volumes, and what the guard waits for.
    pub message: String,
    /// The volumes in use that would lose their last pod, or that are not Ready yet.
    pub volumes: Vec<String>,
    /// The hold that the decision belongs to. A denial writes it to the pod.
    pub hold: HoldTimes,
    /// The hold starts with this decision.
    pub is_new_hold: bool,
    /// The event to post, if any: one for each hold, not for each denial.
    pub event: Option<EventReason>,
}

/// Why the guard decided so: the rows of the table in [`decide`](super::decide()), in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// Row 1: not a DELETE of an attachment pod by KubeVirt's controller.
    NotGuarded,
    /// Row 2: the pod is terminating or does not run.
    NotRunning,
    /// Row 3: the pod only triggers provisioning.
    TriggerPod,
    /// Row 4: the namespace is terminating or deleted.
    NamespaceGone,
    /// Row 5: the virt-launcher pod is terminating, ended or deleted.
    OwnerGone,
    /// Row 6: the VMI is being deleted, ended or deleted.
    VmiFinal,
    /// Row 7: the VMI runs on another node, and no migration goes to the pod's node.
    MigratedAway,
    /// Row 8: the node is deleted, or tainted out-of-service.
    NodeGone,
    /// Row 9: the VMI uses none of this driver's volumes through the pod.
    NothingInUse,
    /// Row 10: other pods expose all volumes in use.
    Covered,
    /// Row 11, denied: in strict mode, volumes are not Ready for the pod that covers them.
    WaitingReady,
    /// Row 12: no other pod holds the volumes, but they are leaving the VM.
    Leaving,
    /// Row 13, denied: no other pod exposes a volume in use.
    LastHolder,
    /// Row 14: the longest hold is over.
    HoldExpired,
    /// A fact that a row needs is unknown.
    Unknown,
}

impl Reason {
    pub const ALL: [Self; 15] = [
        Self::NotGuarded,
        Self::NotRunning,
        Self::TriggerPod,
        Self::NamespaceGone,
        Self::OwnerGone,
        Self::VmiFinal,
        Self::MigratedAway,
        Self::NodeGone,
        Self::NothingInUse,
        Self::Covered,
        Self::WaitingReady,
        Self::Leaving,
        Self::LastHolder,
        Self::HoldExpired,
        Self::Unknown,
    ];

    /// The name in admission responses and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotGuarded => "NotGuarded",
            Self::NotRunning => "NotRunning",
            Self::TriggerPod => "TriggerPod",
            Self::NamespaceGone => "NamespaceGone",
            Self::OwnerGone => "OwnerGone",
            Self::VmiFinal => "VMIFinal",
            Self::MigratedAway => "MigratedAway",
            Self::NodeGone => "NodeGone",
            Self::NothingInUse => "NothingInUse",
            Self::Covered => "Covered",
            Self::WaitingReady => "WaitingReady",
            Self::Leaving => "Leaving",
            Self::LastHolder => "LastHolder",
            Self::HoldExpired => "HoldExpired",
            Self::Unknown => "Unknown",
        }
    }

    /// Whether the deletion is denied.
    pub fn is_denial(self) -> bool {
        matches!(self, Self::WaitingReady | Self::LastHolder)
    }

    /// Whether the user who deletes the pod gets the message as a warning, although the deletion is allowed.
    pub fn is_warning(self) -> bool {
        matches!(self, Self::HoldExpired | Self::Unknown)
    }

    /// The event that reports such a decision, if any.
    pub fn event(self) -> Option<EventReason> {
        const EVENTS: [(Reason, EventReason); 4] = [
            (Reason::WaitingReady, EventReason::HotplugVolumeHeld),
            (Reason::LastHolder, EventReason::HotplugVolumeHeld),
            (Reason::Leaving, EventReason::HotplugVolumeLeaving),
            (Reason::HoldExpired, EventReason::HotplugHoldExpired),
        ];
        EVENTS.into_iter().find_map(|(reason, event)| (reason == self).then_some(event))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
