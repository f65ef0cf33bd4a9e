//! The values of `Problem.code`. Programs, metrics and alerts decide by them, never by a problem's text.

use crate::operator::v1::{Node, Problem};

macro_rules! codes {
    ($($variant:ident $name:literal $severity:ident,)*) => {
        /// `docs/inspect.md` says what each one means.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code {
            $($variant,)*
        }

        impl Code {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            pub fn severity(self) -> &'static str {
                match self {
                    $(Self::$variant => $severity,)*
                }
            }
        }
    };
}

const ERROR: &str = "error";
const WARNING: &str = "warning";

codes! {
    NoQuorum "no_quorum" ERROR,
    ControllerUnreachable "controller_unreachable" WARNING,
    ImportUnfinished "import_unfinished" ERROR,
    PoolUnavailable "pool_unavailable" ERROR,
    PoolFull "pool_full" ERROR,
    PoolError "pool_error" ERROR,
    PoolWarning "pool_warning" WARNING,
    NodeSilent "node_silent" ERROR,
    NodeDuplicate "node_duplicate" ERROR,
    NodeRecovery "node_recovery" WARNING,
    NodeUnfit "node_unfit" WARNING,
    StoragePortOpen "storage_port_open" WARNING,
    IoStalled "io_stalled" ERROR,
    VolumeWaits "volume_waits" WARNING,
    MigrationOverdue "migration_overdue" WARNING,
    RollbackWaits "rollback_waits" ERROR,
    TrashRemovedEarly "trash_removed_early" WARNING,
    ScheduleFailed "schedule_failed" WARNING,
}

impl Problem {
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// Also for the codes of later releases.
    pub fn is_error(&self) -> bool {
        self.severity != WARNING
    }

    /// The cause, followed by what it affects.
    pub fn line(&self) -> String {
        let cause = &self.cause;
        let effects = self.effects.join("; ");
        match self.unnamed_effects {
            0 if effects.is_empty() => cause.clone(),
            0 => format!("{cause} ({effects})"),
            count => format!("{cause} ({effects}; and {count} more)"),
        }
    }
}

impl Node {
    /// See [`Code::NodeSilent`].
    pub fn is_lost(&self) -> bool {
        matches!(self.session.as_str(), "none" | "silent") && !self.volume_ids.is_empty()
    }
}
