//! The output of `ctl status -o json`, which combines several replies. `ctl` writes it, and the kubectl plugin reads it.

use serde::{Deserialize, Serialize};

use crate::operator::v1::{Appliance, Problem, StatusReply};

/// The leader's reply if there is one, otherwise any, and a summary of each replica's reply.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub verdict: Verdict,
    pub problems: Vec<Problem>,
    /// The mode of the recovery of dead nodes; empty if it is unknown.
    pub recovery: String,
    #[serde(flatten)]
    pub reply: StatusReply,
    /// One for each endpoint, in the same order.
    pub answers: Vec<Answer>,
    /// As the replica of `reply` finds them. Absent if that replica is of release 0.2.0, or does not answer again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub appliances: Vec<Appliance>,
    /// What is left of an upgrade; otherwise empty.
    pub incomplete_upgrade: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    Warning,
    Error,
    /// Also a verdict of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Answer {
    pub endpoint: String,
    pub replica_id: Option<u64>,
    pub applied_index: Option<u64>,
    /// Equal on replicas with the same `applied_index`.
    pub state_hash: Option<String>,
    /// Of its program; empty before 0.4.0.
    pub version: Option<String>,
    /// Empty before the replica has joined a cluster.
    pub cluster_id: String,
    /// Whether its own disk says that it is a voter.
    pub is_voter: bool,
    /// As in [`StatusReply`], like the next field.
    pub recovery_order: String,
    pub started_with_order: String,
    /// Set if there was no reply.
    pub error: Option<String>,
}
