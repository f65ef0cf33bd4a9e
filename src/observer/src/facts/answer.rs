//! Answers are known, absent or unknown; unknown never reads as absent.

use std::fmt;
use std::time::Instant;

/// A watched kind of object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Node,
    /// Only those of this driver.
    PersistentVolume,
    Claim,
    /// Only pods that use a claim, and virt-launcher pods.
    Pod,
    Vmi,
    Vmim,
    /// The KubeVirt object has the cluster's migration settings.
    KubeVirt,
    Namespace,
    Vm,
    Snapshot,
    /// Only those of this driver.
    SnapshotContent,
    VmSnapshot,
    /// The CronJobs of the chart's schedules.
    Schedule,
}

impl Kind {
    pub const ALL: [Self; 13] = [
        Self::Node,
        Self::PersistentVolume,
        Self::Claim,
        Self::Pod,
        Self::Vmi,
        Self::Vmim,
        Self::KubeVirt,
        Self::Namespace,
        Self::Vm,
        Self::Snapshot,
        Self::SnapshotContent,
        Self::VmSnapshot,
        Self::Schedule,
    ];

    /// The resource name in the API.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Node => "nodes",
            Self::PersistentVolume => "persistentvolumes",
            Self::Claim => "persistentvolumeclaims",
            Self::Pod => "pods",
            Self::Vmi => "virtualmachineinstances",
            Self::Vmim => "virtualmachineinstancemigrations",
            Self::KubeVirt => "kubevirts",
            Self::Namespace => "namespaces",
            Self::Vm => "virtualmachines",
            Self::Snapshot => "volumesnapshots",
            Self::SnapshotContent => "volumesnapshotcontents",
            Self::VmSnapshot => "virtualmachinesnapshots",
            Self::Schedule => "cronjobs",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.plural())
    }
}

/// Why an answer is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnknownReason {
    #[error("the driver runs without Kubernetes")]
    NoKubernetes,
    /// The first listing is not complete.
    #[error("{0} are not listed yet")]
    NotListed(Kind),
    #[error("the watch of {kind} is broken: {reason}")]
    Broken {
        kind: Kind,
        since: Instant,
        /// The error of the API server or of the connection.
        reason: String,
    },
    #[error("the API server has no {0}")]
    NotInstalled(Kind),
    /// The caller needs facts from a newer listing.
    #[error("the last listing of {0} is too old")]
    TooOld(Kind),
    /// An object that the answer depends on, with its name.
    #[error("{1} ({0}) is too large to read; make it smaller, or delete it")]
    TooLarge(Kind, String),
    /// The facts are incomplete or contradict each other.
    #[error("{0}")]
    Unclear(String),
}

/// What is observed of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Answer<T> {
    Known(T),
    /// The object is known not to exist.
    Absent,
    Unknown(UnknownReason),
}

impl<T> Answer<T> {
    /// The value, if it is known.
    pub fn known(self) -> Option<T> {
        match self {
            Self::Known(value) => Some(value),
            Self::Absent | Self::Unknown(_) => None,
        }
    }

    /// The value, `None` if it is absent; an unknown answer is an error.
    pub(crate) fn as_known(&self) -> Result<Option<&T>, UnknownReason> {
        match self {
            Self::Known(value) => Ok(Some(value)),
            Self::Absent => Ok(None),
            Self::Unknown(why) => Err(why.clone()),
        }
    }

    pub(crate) fn of(found: Result<Option<T>, UnknownReason>) -> Self {
        match found {
            Ok(Some(value)) => Self::Known(value),
            Ok(None) => Self::Absent,
            Err(why) => Self::Unknown(why),
        }
    }
}

/// An existing Node object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSeen {
    /// A node that is deleted and registers again gets another UID.
    pub uid: String,
    /// An administrator has tainted the node `node.kubernetes.io/out-of-service`, and so confirmed that it is
    /// off.
    pub out_of_service: bool,
    /// It has a deletion timestamp.
    pub deleting: bool,
}
