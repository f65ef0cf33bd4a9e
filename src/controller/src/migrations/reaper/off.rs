//! Whether a node is off, so that its attachments can be released.
//!
//! The out-of-service taint and the deletion of a Node object can be mistakes of a person or a program. So
//! each counts as proof only if the node is silent too. Silence counts from when this replica became leader
//! at the earliest, so that a node has time to connect to it.

use std::time::Duration;

use state_machine::OffProof;

use super::decide::Proof;
use super::evidence::NodeStatus;
use crate::nodes::sessions::SESSION_TIMEOUT;

/// A node whose Node object was deleted counts as off after this much silence.
pub(crate) const DELETED_NODE_SILENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    /// Its state in Kubernetes.
    pub(crate) standing: NodeStatus,
    /// Kubernetes has the nodes of this ledger, or enough of them: see `NodeActivity`.
    pub(crate) is_known_cluster: bool,
    /// Time without a report or message, while this leader could have received one.
    pub(crate) silence: Duration,
    /// This leader has received a report or message from it.
    pub(crate) has_reported: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OffVerdict {
    /// Nothing indicates that it is off.
    NotOff,
    /// It may be off; not yet proven.
    Wait { why: &'static str },
    /// Kubernetes has it off, but that contradicts other facts.
    LeaveAlone { why: &'static str },
    /// It is proven off.
    Off(OffProof),
}

impl NodeFacts {
    /// Whether its attachments can be released.
    pub(crate) fn verdict(&self) -> OffVerdict {
        if planted::is(planted::Bug::LostSessionIsProof) && self.silence >= SESSION_TIMEOUT {
            return OffVerdict::Off(OffProof::OutOfService);
        }
        match self.standing {
            NodeStatus::Unknown | NodeStatus::Present => OffVerdict::NotOff,
            NodeStatus::OutOfService if self.silence >= SESSION_TIMEOUT => {
                OffVerdict::Off(OffProof::OutOfService)
            }
            NodeStatus::OutOfService if self.has_reported => OffVerdict::LeaveAlone {
                why: "it is tainted out-of-service, but its node plugin still reports: it is not off; \
                      shut it down, or remove the taint",
            },
            NodeStatus::OutOfService => OffVerdict::Wait {
                why: "it is tainted out-of-service; the new leader waits for a report from it first",
            },
            NodeStatus::Missing if !self.is_known_cluster => OffVerdict::LeaveAlone {
                why: "Kubernetes has neither it nor most of the nodes that report: this is another cluster, \
                      or the nodes have other names there, so it is no proof that the node is off",
            },
            NodeStatus::Missing if self.silence >= DELETED_NODE_SILENCE => {
                OffVerdict::Off(OffProof::NodeDeleted)
            }
            NodeStatus::Missing => OffVerdict::Wait {
                why: "it was deleted from Kubernetes; it counts as off after 60 s without a report",
            },
        }
    }

    /// The proof that this node, as one side of a migration, is off.
    pub(crate) fn proof(&self) -> Proof {
        match self.standing {
            NodeStatus::Unknown | NodeStatus::Present => Proof::None,
            NodeStatus::OutOfService => Proof::OutOfService,
            NodeStatus::Missing if self.is_known_cluster && self.silence >= DELETED_NODE_SILENCE => {
                Proof::NodeDeleted
            }
            NodeStatus::Missing => Proof::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_off_if_tainted_or_deleted_and_silent() {
        let rows = [
            (NodeStatus::Unknown, 1000, "not off"),
            (NodeStatus::Present, 1000, "not off"),
            (NodeStatus::OutOfService, 0, "leave alone"),
            (NodeStatus::OutOfService, 29, "leave alone"),
            (NodeStatus::OutOfService, 30, "off"),
            (NodeStatus::Missing, 0, "wait"),
            (NodeStatus::Missing, 59, "wait"),
            (NodeStatus::Missing, 60, "off"),
        ];
        for (standing, silence_seconds, expected) in rows {
            let silence = Duration::from_secs(silence_seconds);
            let facts = NodeFacts { standing, is_known_cluster: true, silence, has_reported: true };
            let verdict = match facts.verdict() {
                OffVerdict::NotOff => "not off",
                OffVerdict::Wait { .. } => "wait",
                OffVerdict::LeaveAlone { .. } => "leave alone",
                OffVerdict::Off(_) => "off",
            };
            assert_eq!(verdict, expected, "{facts:?}");
        }
    }

    #[test]
    fn a_node_missing_from_a_cluster_with_other_nodes_is_not_off() {
        let facts = NodeFacts {
            standing: NodeStatus::Missing,
            is_known_cluster: false,
            silence: DELETED_NODE_SILENCE,
            has_reported: true,
        };
        std::assert_matches!(facts.verdict(), OffVerdict::LeaveAlone { .. });
        assert_eq!(facts.proof(), Proof::None);
    }

    #[test]
    fn a_new_leader_waits_for_a_tainted_node_without_a_warning() {
        let facts = NodeFacts {
            standing: NodeStatus::OutOfService,
            is_known_cluster: true,
            silence: Duration::from_secs(29),
            has_reported: false,
        };
        std::assert_matches!(facts.verdict(), OffVerdict::Wait { .. });
    }
}
