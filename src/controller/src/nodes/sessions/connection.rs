//! Whether a volume is connected on a node: what the leader knows, and how it is sent to the other replicas.

use proto::leader::v1;
use proto::leader::v1::connected::Use as UseMessage;
use proto::leader::v1::node_sight::Sight as StateMessage;

/// How a connected volume is used on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Not in use.
    Idle,
    /// The node plugin is working on it: the volume is connected, or may be about to be. Counts as in use.
    Busy,
    /// The holders, described for people: processes, mounts, target paths, device mapper, loop devices.
    InUse { by: Vec<String> },
    /// The node could not find out. The volume may be in use.
    Unseen { why: String },
}

/// Whether a volume is connected on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// It may be connected or not. Never treated as absent.
    Unknown { why: String },
    /// Neither connected nor connecting when the node checked. Permissions to connect that it got later are
    /// in the ledger.
    Absent,
    /// Connected, or about to be.
    Connected(Usage),
}

/// A connection state, and how recent it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observation {
    pub(crate) connection: ConnectionState,
    /// The last order that the node had received before it checked; see
    /// [`Sessions::ask`](super::core::Sessions::ask).
    pub(crate) order: u64,
}

impl Observation {
    pub(crate) fn unknown(why: impl Into<String>) -> Self {
        Self { connection: ConnectionState::Unknown { why: why.into() }, order: 0 }
    }

    /// Whether the node checked after it had received this order. An unknown state always counts as an
    /// answer: waiting for a later report would not help.
    pub(crate) fn answers(&self, order: u64) -> bool {
        matches!(self.connection, ConnectionState::Unknown { .. }) || self.order >= order
    }
}

impl From<ConnectionState> for StateMessage {
    fn from(state: ConnectionState) -> Self {
        let used = |used| Self::Connected(v1::Connected { r#use: used });
        match state {
            ConnectionState::Unknown { why } => Self::Unknown(why),
            ConnectionState::Absent => Self::Absent(v1::Absent {}),
            ConnectionState::Connected(Usage::Idle) => used(None),
            ConnectionState::Connected(Usage::Busy) => used(Some(UseMessage::Busy(v1::Busy {}))),
            ConnectionState::Connected(Usage::InUse { by }) => {
                used(Some(UseMessage::Held(v1::Holders { by })))
            }
            ConnectionState::Connected(Usage::Unseen { why }) => used(Some(UseMessage::Unseen(why))),
        }
    }
}

impl From<Option<StateMessage>> for ConnectionState {
    fn from(message: Option<StateMessage>) -> Self {
        match message {
            None => Self::Unknown { why: "this replica cannot decode the leader's answer".to_owned() },
            Some(StateMessage::Unknown(why)) => Self::Unknown { why },
            Some(StateMessage::Absent(v1::Absent {})) => Self::Absent,
            Some(StateMessage::Connected(v1::Connected { r#use: used })) => Self::Connected(match used {
                None => Usage::Idle,
                Some(UseMessage::Busy(v1::Busy {})) => Usage::Busy,
                Some(UseMessage::Held(v1::Holders { by })) => Usage::InUse { by },
                Some(UseMessage::Unseen(why)) => Usage::Unseen { why },
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_state_survives_encoding() {
        let why = || "because".to_owned();
        for state in [
            ConnectionState::Unknown { why: why() },
            ConnectionState::Absent,
            ConnectionState::Connected(Usage::Idle),
            ConnectionState::Connected(Usage::Busy),
            ConnectionState::Connected(Usage::InUse { by: vec!["process 7 (qemu-kvm)".to_owned()] }),
            ConnectionState::Connected(Usage::Unseen { why: why() }),
        ] {
            assert_eq!(ConnectionState::from(Some(StateMessage::from(state.clone()))), state);
        }
        let undecodable = ConnectionState::from(None);
        assert!(matches!(undecodable, ConnectionState::Unknown { .. }), "it must not count as absent");
    }
}
