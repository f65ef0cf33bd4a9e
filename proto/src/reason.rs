//! The codes beside the texts of a volume and its attachments. Programs decide by them, so that a text can be reworded.

use crate::operator::v1::{Attachment, Volume};

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

reasons! {
    // Of a connection, and the first one also of a usage.
    NotConnected "not_connected",
    Permitted "permitted",
    /// Two machines with the node's name may be connected.
    Contested "contested",

    // Of a usage.
    /// The node does not report.
    Unknown "unknown",
    Idle "idle",
    /// The node is staging or unstaging the volume.
    Busy "busy",
    PossiblyInUse "possibly_in_use",
    InUse "in_use",

    // Of a problem.
    PoolFull "pool_full",
    PoolUnavailable "pool_unavailable",
    /// The pool has not completed the operation: it is unavailable, busy, or still working on it.
    Retrying "retrying",
    Conflict "conflict",
    Rejected "rejected",
    Superseded "superseded",
    Restoring "restoring",
    /// The text is that of a finding of the leader.
    Finding "finding",
    IoLimits "io_limits",

    // Only of an error that Kubernetes has recorded.
    InvalidArgument "invalid_argument",
    SeveralVms "several_vms",
}

#[derive(Clone, Copy)]
enum Field {
    Connection,
    Usage,
    Problem,
}

impl Reason {
    /// For the error of a CSI call in an event or a VolumeAttachment, of which Kubernetes keeps only the text.
    pub fn of_csi_error(text: &str) -> Option<Self> {
        by_phrase(Field::Problem, text)
    }

    /// `None` also for the code of a later release.
    fn of(field: Field, code: &str, text: &str) -> Option<Self> {
        if code.is_empty() {
            return by_phrase(field, text);
        }
        Self::ALL.iter().copied().find(|reason| reason.name() == code)
    }
}

/// For the texts that have no code: those of replicas before 0.5.0, and errors of CSI calls. It finds only the reasons that
/// change an explanation. A test in `src/controller/src/pools/problems.rs` fails if a CSI call's error loses its phrase.
fn by_phrase(field: Field, text: &str) -> Option<Reason> {
    match field {
        Field::Connection if text.contains("two machines") => Some(Reason::Contested),
        Field::Usage if text.starts_with("unknown") => Some(Reason::Unknown),
        Field::Usage if text.starts_with("in use") => Some(Reason::InUse),
        Field::Usage if text == "not connected" => Some(Reason::NotConnected),
        Field::Problem if text.contains("not enough space") => Some(Reason::PoolFull),
        Field::Problem if text.contains("appliance is unavailable") => Some(Reason::PoolUnavailable),
        Field::Problem if text.contains("InvalidArgument") => Some(Reason::InvalidArgument),
        Field::Problem if text.contains("do not all belong to one VM") => Some(Reason::SeveralVms),
        Field::Connection | Field::Usage | Field::Problem => None,
    }
}

impl Volume {
    pub fn problem_reason(&self) -> Option<Reason> {
        Reason::of(Field::Problem, &self.problem_code, &self.problem)
    }

    pub fn set_problem(&mut self, reason: Reason, text: String) {
        self.problem_code = reason.name().to_owned();
        self.problem = text;
    }

    pub fn clear_problem(&mut self) {
        self.problem_code.clear();
        self.problem.clear();
    }
}

impl Attachment {
    pub fn connection_reason(&self) -> Option<Reason> {
        Reason::of(Field::Connection, &self.connection_code, &self.connection)
    }

    pub fn usage_reason(&self) -> Option<Reason> {
        Reason::of(Field::Usage, self.usage_code(), self.usage())
    }

    pub fn problem_reason(&self) -> Option<Reason> {
        Reason::of(Field::Problem, &self.problem_code, &self.problem)
    }

    pub fn set_usage(&mut self, reason: Reason, text: String) {
        self.usage_code = Some(reason.name().to_owned());
        self.usage = Some(text);
    }

    pub fn set_problem(&mut self, reason: Reason, text: String) {
        self.problem_code = reason.name().to_owned();
        self.problem = text;
    }
}
